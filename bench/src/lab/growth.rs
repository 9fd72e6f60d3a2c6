//! Finds the costs that have grown since the last release. Pure functions.

use std::collections::BTreeSet;
use std::fmt;

use super::figures::{Figures, figure};

/// A count that has grown by this factor fails.
const GROWTH_MAX: f64 = 1.2;
/// Stands for the workload in the name of a count that covers the whole run.
pub const ALL_WORKLOADS: &str = "all workloads";

#[derive(Debug, Clone, Copy)]
pub enum Cost {
    KernelRequests,
    LogEntries,
    DeviceWrites,
    DeviceKib,
    NetworkKib,
    PeakMemoryKib,
    ProcessorMs,
}

impl Cost {
    /// Each with the growth that timers and the order of events can cause in a small count. A noisy machine changes the
    /// processor time, so only a person judges that.
    const NOISES: [(Self, f64); 6] = [
        (Self::KernelRequests, 200.0),
        (Self::LogEntries, 15.0),
        (Self::DeviceWrites, 100.0),
        (Self::DeviceKib, 4096.0),
        // Also idle nodes send bursts of about 400 KiB.
        (Self::NetworkKib, 1536.0),
        (Self::PeakMemoryKib, 8192.0),
    ];

    pub fn name_for(self, workload: &str) -> String {
        let count = match self {
            Self::KernelRequests => "kernel requests",
            Self::LogEntries => "log entries",
            Self::DeviceWrites => "device writes",
            Self::DeviceKib => "KiB written",
            Self::NetworkKib => "KiB sent",
            Self::PeakMemoryKib => "KiB of peak memory",
            Self::ProcessorMs => "ms of processor time",
        };
        format!("{workload}: {count}")
    }
}

/// A count that has grown.
pub struct Growth {
    name: String,
    before: f64,
    now: f64,
}

impl fmt::Display for Growth {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let before = figure(self.before);
        let now = figure(self.now);
        write!(out, "`{}` has grown from {before} to {now}", self.name)
    }
}

/// The values of `--job` that measure these counts again. No value selects all workloads.
pub fn jobs_of(grown: &[Growth]) -> Vec<String> {
    let workloads = grown.iter().filter_map(|growth| growth.name.rsplit_once(": "));
    let workloads = BTreeSet::from_iter(workloads.map(|(workload, _)| workload));
    if workloads.contains(ALL_WORKLOADS) {
        return Vec::new();
    }
    workloads.into_iter().map(String::from).collect()
}

pub fn has_workload(figures: &Figures) -> bool {
    let ending = Cost::LogEntries.name_for("");
    figures.names().iter().any(|name| name.ends_with(&ending))
}

/// The counts of `new` that have grown, except those that the first section of the changelog names as code.
pub fn unexplained(new: &Figures, old: &Figures, changelog: &str) -> Vec<Growth> {
    let section = changelog.split("\n## ").nth(1).unwrap_or_default();
    // A name can be wrapped.
    let section = Vec::from_iter(section.split_whitespace()).join(" ");

    let mut grown = Vec::new();
    for name in new.names() {
        let noise = Cost::NOISES
            .iter()
            .find(|(cost, _)| name.ends_with(&cost.name_for("")));
        let now = new.get(name);
        let before = old.get(name);
        if let Some((_, noise)) = noise
            && now >= before * GROWTH_MAX
            && now > before + noise
            && !section.contains(&format!("`{name}`"))
        {
            let name = name.to_owned();
            grown.push(Growth { name, before, now });
        }
    }
    grown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_without_log_entries_has_no_workload() {
        let mut figures = Figures::new("");
        assert!(!has_workload(&figures));
        figures.add(&Cost::LogEntries.name_for("du"), 0.0);
        assert!(has_workload(&figures));
    }

    #[test]
    fn only_the_workloads_of_grown_counts_run_again() {
        let growth = |cost: Cost, workload| Growth {
            name: cost.name_for(workload),
            before: 1.0,
            now: 2.0,
        };
        let mut grown = vec![growth(Cost::LogEntries, "du"), growth(Cost::DeviceKib, "du")];
        assert_eq!(jobs_of(&grown), ["du"]);

        grown.push(growth(Cost::PeakMemoryKib, ALL_WORKLOADS));
        assert!(jobs_of(&grown).is_empty());
    }

    #[test]
    fn a_fifth_more_fails_unless_it_is_noise_or_the_next_release_names_it() {
        let named =
            "# Changelog\n\n## 2\n\n`du: log\n  entries` grow, because\n\n## 1\n\n`du: KiB sent` grow";
        for (cost, before, now, has_failed) in [
            (Cost::KernelRequests, 10_000.0, 11_999.0, false),
            (Cost::KernelRequests, 10_000.0, 12_000.0, true),
            (Cost::KernelRequests, 0.0, 200.0, false),
            (Cost::KernelRequests, 0.0, 201.0, true),
            (Cost::LogEntries, 100.0, 500.0, false),
            (Cost::NetworkKib, 1000.0, 5000.0, true),
            (Cost::ProcessorMs, 1000.0, 5000.0, false),
        ] {
            let [new, old] = [now, before].map(|value| {
                let mut figures = Figures::new("");
                figures.add(&Cost::LogEntries.name_for("ls"), 1.0);
                figures.add(&cost.name_for("du"), value);
                figures
            });
            assert_eq!(
                unexplained(&new, &old, named).len(),
                usize::from(has_failed),
                "{cost:?} {now}"
            );
        }
    }
}

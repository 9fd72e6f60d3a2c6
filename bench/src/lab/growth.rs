//! Finds the costs that have grown since the last release. Pure functions.

use super::figures::{Figures, figure};

/// A count that has grown by this factor fails.
const GROWTH_MAX: f64 = 1.2;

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
        (Self::NetworkKib, 512.0),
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

/// One line for each count of `new` that has grown, unless the first section of the changelog has its name as code. A
/// comparison without a workload gives a line, too.
pub fn unexplained(new: &Figures, old: &Figures, changelog: &str) -> Vec<String> {
    let section = changelog.split("\n## ").nth(1).unwrap_or_default();
    // A name can be wrapped.
    let section = Vec::from_iter(section.split_whitespace()).join(" ");

    let of_a_workload = Cost::LogEntries.name_for("");
    if !new.names().iter().any(|name| name.ends_with(&of_a_workload)) {
        return vec!["no workload has run: check --row and --job".into()];
    }

    let mut lines = Vec::new();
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
            lines.push(format!(
                "`{name}` has grown from {} to {}",
                figure(before),
                figure(now)
            ));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comparison_of_nothing_fails() {
        assert_eq!(unexplained(&Figures::new(""), &Figures::new(""), "").len(), 1);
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

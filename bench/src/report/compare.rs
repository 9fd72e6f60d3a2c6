//! Compares several reports.

use super::JobReport;
use super::html::{NamedReport, job_names};
use super::table::{self, Table};

/// A figure that is compared between reports.
#[derive(Clone, Copy)]
pub struct Figure {
    /// Name of the figure, for the table's header.
    pub name: &'static str,
    /// Gets the figure from the report of a job.
    pub value: fn(&JobReport) -> Option<f64>,
    /// Formats the figure.
    pub text: fn(f64) -> String,
}

/// Operations per second.
pub const RATE: Figure = Figure {
    name: "operations/s",
    value: JobReport::known_rate,
    text: table::number,
};

/// The median time that a caller waits for an operation and the sync after it, if there is one.
pub const WAIT_P50: Figure = Figure {
    name: "wait, p50",
    value: |job| wait(job, 50.0),
    text: table::time,
};

/// The 99th percentile of the time that a caller waits.
pub const WAIT_P99: Figure = Figure {
    name: "wait, p99",
    value: |job| wait(job, 99.0),
    text: table::time,
};

fn wait(job: &JobReport, percent: f64) -> Option<f64> {
    let latency = job.waiting();
    latency
        .at(percent)
        .filter(|_| latency.count > 0)
        .map(|ns| ns as f64)
}

impl Figure {
    /// Creates a table with one row for each job, one column for each report, and a column with the ratio a /
    /// b for each pair `(a, b)` of reports. For a repeated job, it shows medians and their ratios.
    #[must_use]
    pub fn table(&self, reports: &[NamedReport], pairs: &[(usize, usize)]) -> Table {
        let name = |index: usize| reports.get(index).map_or("", |(name, _)| name);
        let mut head = vec![self.name.to_owned()];
        head.extend(reports.iter().map(|(name, _)| (*name).to_owned()));
        head.extend(pairs.iter().map(|(a, b)| format!("{} / {}", name(*a), name(*b))));
        let mut table = Table::new(head);
        for job in job_names(reports) {
            let values: Vec<_> = reports
                .iter()
                .map(|(_, document)| Median::of(document.runs_of(job).iter().filter_map(self.value)))
                .collect();
            let value = |index: usize| values.get(index).copied().flatten();
            let mut cells = vec![job.to_owned()];
            cells.extend(
                values
                    .iter()
                    .map(|value| value.map_or("-".to_owned(), |median| median.text(self.text))),
            );
            cells.extend(pairs.iter().map(|(a, b)| ratio(value(*a), value(*b))));
            table.row(cells);
        }
        table
    }
}

/// The median of a figure over the runs of a job.
#[derive(Clone, Copy)]
struct Median {
    value: f64,
    /// Half the distance between the extremes, as a share of the median. `None` for a single run.
    spread: Option<f64>,
}

impl Median {
    fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<_> = values.collect();
        values.sort_by(f64::total_cmp);
        let range = values.last()? - values.first()?;
        let value = (values[(values.len() - 1) / 2] + values[values.len() / 2]) / 2.0;
        let spread = (values.len() > 1 && value > 0.0).then(|| range / 2.0 / value);
        Some(Self { value, spread })
    }

    fn text(self, format: fn(f64) -> String) -> String {
        match self.spread {
            Some(spread) => format!("{} ±{:.0} %", format(self.value), spread * 100.0),
            None => format(self.value),
        }
    }
}

/// Pairs that compare each report with the first one.
#[must_use]
pub fn to_first(reports: &[NamedReport]) -> Vec<(usize, usize)> {
    (1..reports.len()).map(|index| (index, 0)).collect()
}

/// Formats a ratio like `2.5 x`, or `-` if a value is missing.
fn ratio(value: Option<Median>, base: Option<Median>) -> String {
    match (value, base) {
        (Some(value), Some(base)) if base.value > 0.0 => match value.value / base.value {
            // Only repeated runs are precise enough for a second decimal.
            ratio if value.spread.is_some() && ratio < 10.0 => format!("{ratio:.2} x"),
            ratio => format!("{} x", table::number(ratio)),
        },
        _ => "-".to_owned(),
    }
}

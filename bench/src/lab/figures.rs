//! The results of a benchmark as named figures, and their table.

use std::collections::BTreeSet;

use crate::report::table::{self, Table};

/// The results of one filesystem.
pub struct Figures {
    system: &'static str,
    rows: Vec<(String, f64)>,
    /// What a figure has cost: its name, a heading and a count.
    counts: Vec<(String, &'static str, u64)>,
}

impl Figures {
    pub fn new(system: &'static str) -> Self {
        Self {
            system,
            rows: Vec::new(),
            counts: Vec::new(),
        }
    }

    /// Also prints the figure, so that an interrupted run keeps it.
    pub fn add(&mut self, name: &str, value: f64) {
        eprintln!("{}: {name}: {}", self.system, figure(value));
        self.rows.push((name.to_owned(), value));
    }

    pub fn add_count(&mut self, name: &str, heading: &'static str, count: u64) {
        eprintln!("{}: {name}: {count} {heading}", self.system);
        self.counts.push((name.to_owned(), heading, count));
    }

    fn count(&self, name: &str, heading: &str) -> f64 {
        let counts = self.counts.iter().filter(|row| row.0 == name && row.1 == heading);
        percentile(counts.map(|row| row.2 as f64), 50)
    }

    pub fn names(&self) -> BTreeSet<&str> {
        self.rows.iter().map(|row| row.0.as_str()).collect()
    }

    /// The median, if several runs have added the figure.
    pub fn get(&self, name: &str) -> f64 {
        percentile(self.rows.iter().filter(|row| row.0 == name).map(|row| row.1), 50)
    }
}

/// A column for each filesystem, the ratios of the first one to the others, and its counts.
pub fn side_by_side(columns: &[Figures]) -> Table {
    let others = || columns.iter().skip(1);
    let mut head = vec![String::new()];
    head.extend(columns.iter().map(|column| column.system.to_owned()));
    head.extend(others().map(|column| format!("x {}", column.system)));
    let counts = columns.iter().take(1).flat_map(|first| &first.counts);
    let headings = BTreeSet::from_iter(counts.map(|row| row.1));
    head.extend(headings.iter().map(ToString::to_string));
    let mut table = Table::new(head);
    for (name, _) in columns.iter().flat_map(|column| &column.rows) {
        if table.rows().iter().all(|row| row[0] != *name) {
            let values = columns.iter().map(|column| column.get(name));
            let ratios = others().map(|column| columns[0].get(name) / column.get(name));
            let counts = headings.iter().map(|heading| columns[0].count(name, heading));
            let cells = values.chain(ratios).chain(counts).map(figure);
            table.row([name.clone()].into_iter().chain(cells));
        }
    }
    table
}

pub fn figure(value: f64) -> String {
    match value {
        _ if !value.is_finite() => "-".to_owned(),
        _ if value.fract() == 0.0 => table::grouped(value as u64),
        ..10.0 => format!("{value:.2}"),
        _ => table::number(value),
    }
}

/// NaN without values.
pub fn percentile(values: impl IntoIterator<Item = f64>, percent: usize) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values
        .get((values.len() * percent).div_ceil(100).saturating_sub(1))
        .copied()
        .unwrap_or(f64::NAN)
}

pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_medians_the_ratio_and_the_counts_of_the_first_filesystem() {
        let (mut first, mut other) = (Figures::new("first"), Figures::new("other"));
        for (time, requests) in [(9.0, 70), (1.0, 50), (4.0, 60)] {
            first.add("du", time);
            first.add_count("du", "requests", requests);
        }
        other.add("du", 8.0);
        other.add_count("du", "requests", 5);
        other.add("ls", 3.0);
        let table = side_by_side(&[first, other]);
        assert_eq!(table.rows()[1], ["du", "4", "8", "0.50", "60"]);
        assert_eq!(table.rows()[2], ["ls", "-", "3", "-", "-"]);
    }
}

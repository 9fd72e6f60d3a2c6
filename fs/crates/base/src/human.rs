//! Formats sizes, durations, tables and lists for people, in the same way for every command.
//!
//! The submodules read the values that people type ([`parse`]), handle dates ([`calendar`]), choose a
//! snapshot or a backup by its time ([`moment`]), and show the progress of a copy ([`progress`]).

pub mod calendar;
pub mod moment;
pub mod parse;
pub mod progress;

use std::ffi::OsStr;
use std::fmt::Write as _;

pub const HOUR_S: u64 = 3600;
pub const DAY_S: u64 = 24 * HOUR_S;

/// Formats a size in binary units, with one decimal below ten, as `df -h` does: `1.5 GiB`, `58 GiB`.
#[must_use]
pub fn human_bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

    let mut value = bytes as f64;
    let mut unit = 0;
    // Rounding must not print `1024 KiB`: that is `1.0 MiB`.
    while value >= 1023.5 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }

    // From 9.95 on, one decimal would round to `10.0`.
    let decimals = usize::from(unit > 0 && value < 9.95);
    format!("{value:.decimals$} {}", UNITS[unit])
}

/// Formats a duration in the largest unit that gives at least two, rounded down, as `docker ps` does: `90
/// seconds`, `12 minutes`, `3 days`.
#[must_use]
pub fn human_time(seconds: u64) -> String {
    let (number, unit) = match seconds {
        0..120 => (seconds, "second"),
        120..7200 => (seconds / 60, "minute"),
        7200..172_800 => (seconds / 3600, "hour"),
        _ => (seconds / DAY_S, "day"),
    };
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {unit}{plural}")
}

/// Formats a short time: `18.5 ms`.
#[must_use]
pub fn human_millis(time_us: u64) -> String {
    format!("{:.1} ms", time_us as f64 / 1000.0)
}

/// Formats one line for each row. Cells are aligned to the left, with `gap` between the columns.
#[must_use]
pub fn human_table<const COLUMNS: usize>(rows: &[[String; COLUMNS]], gap: &str) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: [usize; COLUMNS] = std::array::from_fn(|column| width(column).unwrap_or(0));

    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().map(printable).zip(widths) {
            let _ = write!(line, "{cell:<width$}{gap}");
        }
        let _ = writeln!(text, "{}", line.trim_end());
    }
    text
}

/// Makes a name or an untrusted text safe for a terminal. Any user can put escape codes and line ends into a name.
#[must_use]
pub fn printable(text: impl AsRef<OsStr>) -> String {
    text.as_ref().to_string_lossy().replace(char::is_control, "?")
}

/// Joins names for a sentence: `a, b and c`.
#[must_use]
pub fn human_list(names: impl IntoIterator<Item = impl ToString>) -> String {
    let names: Vec<_> = names
        .into_iter()
        .map(|name| printable(name.to_string()))
        .collect();
    match names.as_slice() {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_count_characters_and_lines_end_without_spaces() {
        let rows = [["größe", "1", ""], ["a", "22", "b"]].map(|row| row.map(String::from));
        assert_eq!(human_table(&rows, "  "), "größe  1\na      22  b\n");
    }

    #[test]
    fn sizes_have_one_decimal_below_ten() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1536, "1.5 KiB"),
            (10 << 20, "10 MiB"),
            ((1 << 30) - 1, "1.0 GiB"),
            (58 << 30, "58 GiB"),
            (u64::MAX, "16 EiB"),
        ] {
            assert_eq!(human_bytes(bytes), text);
        }
    }

    #[test]
    fn times_have_one_unit() {
        for (seconds, text) in [
            (1, "1 second"),
            (119, "119 seconds"),
            (720, "12 minutes"),
            (7300, "2 hours"),
            (259_200, "3 days"),
        ] {
            assert_eq!(human_time(seconds), text);
        }
    }
}

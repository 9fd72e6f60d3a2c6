//! Prints the results of a test in the form that `scripts/performance` copies into the documents.

use std::fmt::Display;
use std::time::Duration;

pub fn value(name: impl Display, value: impl Display) {
    eprintln!("figure: {name} | {value}");
}

pub fn time(name: impl Display, time: Duration) {
    let text = match time.as_secs_f64() {
        seconds @ ..0.01 => format!("{:.1} ms", seconds * 1e3),
        seconds @ ..1.0 => format!("{:.0} ms", seconds * 1e3),
        seconds => format!("{seconds:.1} s"),
    };
    value(name, text);
}

pub fn memory(name: impl Display, bytes: u64) {
    value(name, format!("{} MB", bytes / 1_000_000));
}

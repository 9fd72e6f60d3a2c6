//! Replaces the printing macros of the standard library in this crate, because those panic if a write fails.
//!
//! A command whose reader has gone, as with `| head -1`, finishes its work and keeps its exit status.

use std::fmt::Arguments;
use std::io::{self, Write as _};
use std::sync::OnceLock;

use anyhow::{Result, anyhow};

static FIRST_ERROR: OnceLock<io::Error> = OnceLock::new();

macro_rules! print {
    ($($text:tt)+) => { $crate::output::to_stdout(format_args!($($text)+)) };
}

macro_rules! println {
    () => { print!("\n") };
    ($($text:tt)+) => { print!("{}\n", format_args!($($text)+)) };
}

macro_rules! eprint {
    ($($text:tt)+) => { $crate::output::to_stderr(format_args!($($text)+)) };
}

macro_rules! eprintln {
    ($($text:tt)+) => { eprint!("{}\n", format_args!($($text)+)) };
}

/// Catches the names that lack [`bramble_base::human::printable`]. JSON has none of these characters, so it stays as it is.
pub(crate) fn without_codes(text: impl ToString) -> String {
    text.to_string()
        .replace(|found| found < ' ' && !matches!(found, '\n' | '\t'), "?")
}

pub(crate) fn to_stdout(text: Arguments<'_>) {
    if cfg!(test) {
        // The test harness captures only this macro.
        std::print!("{text}");
    } else if !is_closed()
        && let Err(error) = io::stdout().write_all(without_codes(text).as_bytes())
    {
        let _ = FIRST_ERROR.set(error);
    }
}

pub(crate) fn to_stderr(text: Arguments<'_>) {
    let _ = io::stderr().write_all(without_codes(text).as_bytes());
}

pub(crate) fn is_closed() -> bool {
    FIRST_ERROR.get().is_some()
}

/// Fails if output was lost that somebody wanted, such as a key that goes to a file on a full disk.
pub(crate) fn check() -> Result<()> {
    match FIRST_ERROR.get() {
        Some(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(anyhow!("cannot write the output: {error}"))
        }
        _ => Ok(()),
    }
}

//! Replaces `print!`, `println!`, `eprint!` and `eprintln!` in this crate.
//!
//! The macros of the standard library panic if a write fails. With `| head -1`, that would end a command in
//! the middle of its work. These macros never panic: after the first failed write to the standard output,
//! they discard all further output to it, and the command goes on. When it has finished, `main` calls
//! `check`. A closed pipe leaves the exit status as it is. Any other error, such as a full disk, fails the
//! command.
//!
//! The macros also replace control characters, because a file's name could otherwise send escape sequences to
//! the administrator's terminal.

use std::fmt::Arguments;
use std::io::{self, Write as _};
use std::sync::OnceLock;

use anyhow::{Result, anyhow};

/// The error of the first write to the standard output that has failed.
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

/// Replaces each character below the space, except newline and tab, with `?`.
///
/// Callers should pass foreign names through [`bramble_base::human::printable`]. This function is the safety
/// net for those that do not. JSON escapes these characters, so it passes unchanged.
pub(crate) fn without_codes(text: impl ToString) -> String {
    text.to_string()
        .replace(|found| found < ' ' && !matches!(found, '\n' | '\t'), "?")
}

pub(crate) fn to_stdout(text: Arguments<'_>) {
    if cfg!(test) {
        // The test harness captures only what the standard library's macros print.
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

/// Whether a write to the standard output has failed, so that all further output is discarded.
pub(crate) fn is_closed() -> bool {
    FIRST_ERROR.get().is_some()
}

/// Fails if output was lost that somebody wanted, such as a key that goes to a file on a full disk. A closed
/// pipe is no such loss: its reader has chosen to stop.
pub(crate) fn check() -> Result<()> {
    match FIRST_ERROR.get() {
        Some(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(anyhow!("cannot write the output: {error}"))
        }
        _ => Ok(()),
    }
}

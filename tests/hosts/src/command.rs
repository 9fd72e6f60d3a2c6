//! Runs other programs.

use std::process::{Command, Output, Stdio};

use crate::{HostError, Result};

/// Runs a program, and returns its standard output. Fails if the program fails; the error has the end of its
/// output.
pub fn run(command: &mut Command) -> Result<String> {
    let output = output(command)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    let lines: Vec<_> = text.lines().collect();
    let tail = lines[lines.len().saturating_sub(20)..].join("\n");
    Err(HostError::Command {
        command: describe(command),
        what: format!("{}\n{tail}", output.status),
    })
}

/// Runs a program until it ends, and returns its output and exit status.
pub fn output(command: &mut Command) -> Result<Output> {
    command
        .stdin(Stdio::null())
        .output()
        .map_err(|e| HostError::Command {
            command: describe(command),
            what: e.to_string(),
        })
}

/// Runs a command line as [`run`] does. Spaces separate its words; there is no quoting.
pub fn run_line(line: &str) -> Result<String> {
    let mut words = line.split_whitespace();
    run(Command::new(words.next().unwrap_or_default()).args(words))
}

fn describe(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words
        .map(|word| word.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}

//! Tests that the binary accepts every command in documents, units and messages.

use std::fs;
use std::path::Path;

use clap::Parser as _;
use clap::error::ErrorKind;

use super::args::Cli;

const BINARY: &str = "bramble";
/// Replaces placeholders: it is both a valid name and a valid address.
const ANY_VALUE: &str = "pi-1:7400";
/// What may precede a command on a separate line.
const LINE_PREFIXES: [&str; 4] = ["sudo ", "ExecStart=", "ExecStartPre=", "/usr/bin/"];

/// A command from a file, and whether it must be complete.
struct Documented {
    command: String,
    file: String,
    complete: bool,
}

impl Documented {
    fn last_word(&self) -> &str {
        self.command.split_whitespace().last().unwrap_or_default()
    }
}

/// Joins all lines, and removes the marks of comments and of continued strings.
fn unwrapped(text: &str) -> String {
    let lines = text.lines().map(|line| {
        let line = line.trim().trim_start_matches(['/', '!', '#']);
        line.trim_end_matches('\\').trim()
    });
    lines.collect::<Vec<_>>().join(" ")
}

/// Commands between backticks, which may leave out arguments.
fn mentioned(text: &str) -> Vec<String> {
    let begin = format!("`{BINARY} ");
    let text = unwrapped(text);
    let after = text.split(begin.as_str()).skip(1);
    let arguments = after.filter_map(|rest| rest.split('`').next());
    arguments
        .map(|arguments| format!("{BINARY} {arguments}"))
        .collect()
}

/// Commands on separate lines, as users and systemd run them.
fn written_out(text: &str) -> Vec<String> {
    let command = |line: &str| {
        let mut line = line.trim();
        for prefix in LINE_PREFIXES {
            line = line.strip_prefix(prefix).unwrap_or(line);
        }
        let line = line.split(" #").next().unwrap_or_default();
        line.starts_with(&format!("{BINARY} ")).then(|| line.to_owned())
    };
    // Prose is not indented.
    let is_code = |line: &&str| line.starts_with("    ") || line.starts_with("Exec");
    text.lines().filter(is_code).filter_map(command).collect()
}

fn collect(path: &Path, found: &mut Vec<Documented>) {
    if path.is_dir() {
        let mut entries: Vec<_> = fs::read_dir(path)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        entries.sort();
        entries.iter().for_each(|entry| collect(entry, found));
        return;
    }
    let Ok(text) = fs::read_to_string(path) else {
        return;
    };
    let is_code = path.extension().is_some_and(|extension| extension == "rs");
    let commands = mentioned(&text).into_iter().map(|command| (command, false));
    // The usage lines of the generated reference are not commands.
    let lines = if is_code || path.ends_with("COMMANDS.md") {
        Vec::new()
    } else {
        written_out(&text)
    };
    for (command, complete) in commands.chain(lines.into_iter().map(|line| (line, true))) {
        found.push(Documented {
            command,
            file: path.display().to_string(),
            complete,
        });
    }
}

fn refused(documented: &Documented) -> Option<String> {
    let value = |word: &str| match word.split_once('{') {
        Some(("", _)) => ANY_VALUE.to_owned(),
        // The placeholder may be empty or begin with a space, as for an optional option.
        Some((word, _)) => word.to_owned(),
        None if ["ADDRESS", "IP:PORT", "NAME:PORT"].contains(&word) => ANY_VALUE.to_owned(),
        None => word.to_owned(),
    };
    let words = documented.command.split_whitespace().map(value);
    let error = Cli::try_parse_from(words).err()?;
    let accepted = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        // Text may name an option without its value.
        ErrorKind::InvalidValue => !documented.complete && documented.last_word().starts_with("--"),
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => !documented.complete,
        _ => false,
    };
    let Documented { command, file, .. } = documented;
    (!accepted).then(|| format!("{file}: `{command}`: {error}"))
}

#[test]
fn documented_commands_are_accepted() {
    let root = Path::new("..");
    let mut found = Vec::new();
    for part in [
        "README.md",
        "ARCHITECTURE.md",
        "docs",
        "scripts",
        "fs/src",
        "fs/crates",
    ] {
        collect(&root.join(part), &mut found);
    }
    assert!(found.iter().filter(|command| command.complete).count() > 10);
    assert!(found.len() > 50, "only {} commands were found", found.len());
    let refused: Vec<_> = found.iter().filter_map(refused).collect();
    assert!(refused.is_empty(), "{}", refused.join("\n"));
}

#[test]
fn unknown_commands_and_incomplete_lines_are_refused() {
    let refuses = |command: &str, complete| {
        let file = String::new();
        let command = format!("{BINARY} {command}");
        refused(&Documented {
            command,
            file,
            complete,
        })
        .is_some()
    };
    assert!(refuses("quota", false) && refuses("status --colour", false));
    assert!(refuses("bootstrap --vip here", false) && !refuses("bootstrap --vip", false));
    assert!(refuses("node rm", true) && !refuses("node rm", false));
    assert!(!refuses("node address pi-1 IP:PORT", true));
}

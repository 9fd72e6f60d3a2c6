//! Most log statements of the daemon stand in rare branches. So those that never ran show what the runs have not tested.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The code that the simulation should cover.
const CORE: [&str; 9] = [
    "raftstore/src/journal",
    "raftstore/src/meta",
    "raftstore/src/state_machine",
    "fs/crates/backend/src",
    "fs/crates/chunk/src",
    "fs/crates/cluster/src",
    "fs/crates/daemon/src/upkeep",
    "fs/crates/posix/src",
    "fs/crates/write-behind/src",
];
const LEVELS: [&str; 4] = ["debug", "info", "warn", "error"];

/// The place of each log statement in the sources, as `FILE:LINE`, with its message.
fn log_statements() -> std::io::Result<Vec<(String, String)>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let (mut statements, mut unread) = (Vec::new(), Vec::from(CORE.map(PathBuf::from)));
    while let Some(path) = unread.pop() {
        if path.file_stem().is_some_and(|name| name == "tests") {
            continue;
        }
        if let Ok(entries) = root.join(&path).read_dir() {
            unread.extend(entries.flatten().map(|entry| path.join(entry.file_name())));
            continue;
        }
        let source = std::fs::read_to_string(root.join(&path))?;
        for level in LEVELS {
            for (at, _) in source.match_indices(&format!("tracing::{level}!(")) {
                let (line, message) = (source[..at].split('\n').count(), source[at..].split('"').nth(1));
                let message = message
                    .and_then(|message| message.lines().next())
                    .unwrap_or_default();
                statements.push((format!("{}:{line}", path.display()), message.to_owned()));
            }
        }
    }
    statements.sort();
    Ok(statements)
}

pub fn print_unreached(reached: &BTreeSet<String>) {
    let Ok(mut statements) = log_statements() else {
        return println!("without the sources, the unreached log statements are unknown");
    };
    let count = statements.len();
    statements.retain(|(place, _)| !reached.contains(place));
    println!(
        "{} of the core's {count} log statements have not run:",
        statements.len()
    );
    for (place, message) in statements {
        println!("  {place:56} {message:.80}");
    }
}

//! The simulation finds a defect at a limit only if its programs pass that limit. So each count and size between a call
//! and its commit is small there, or has a reason not to be.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// The code between a call and its commit.
const SOURCES: [&str; 5] = [
    "fs/crates/fuse/src/write_queue.rs",
    "fs/crates/write-behind/src",
    "fs/crates/backend/src/mount_log",
    "raftstore/src/meta/batch.rs",
    "raftstore/src/meta/apply/batch.rs",
];
const OPTIONS: &str = "fs/crates/write-behind/src/options.rs";
const SCALED: &str = include_str!("../simulation/src/limits.rs");
const UNSCALED: &str = include_str!("../simulation/unscaled-limits.txt");

/// The name, if the line defines a constant or an option that is no time and no text.
fn limit_in(line: &str, has_options: bool) -> Option<&str> {
    let (head, kind) = line.split_once(": ")?;
    let words = Vec::from_iter(head.split_whitespace());
    let name = match words[..] {
        ["const", name] => name,
        [visibility, "const", name] if visibility.starts_with("pub") => name,
        ["pub", name] if has_options => name,
        _ => return None,
    };
    let is_other = ["Duration", "Bytes", "Record", "&", "[", "()"].map(|other| kind.starts_with(other));
    (!is_other.contains(&true)).then_some(name)
}

fn limits() -> io::Result<BTreeSet<(PathBuf, String)>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let (mut limits, mut unread) = (BTreeSet::new(), Vec::from(SOURCES.map(PathBuf::from)));
    while let Some(path) = unread.pop() {
        if root.join(&path).is_dir() {
            for entry in root.join(&path).read_dir()? {
                unread.push(path.join(entry?.file_name()));
            }
        } else if !path.ends_with("tests.rs") {
            let source = std::fs::read_to_string(root.join(&path))?;
            let lines = source.lines().take_while(|line| *line != "mod tests {");
            let names = lines.filter_map(|line| limit_in(line, path == Path::new(OPTIONS)));
            limits.extend(names.map(|name| (path.clone(), name.to_owned())));
        }
    }
    Ok(limits)
}

#[test]
fn each_limit_is_scaled_or_has_a_reason() {
    let all = limits().unwrap();
    let mut unexplained = all.clone();
    unexplained.retain(|(_, name)| !SCALED.contains(&format!("options.{name}")));
    for line in UNSCALED
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let (limits, _reason) = line.split_once(": ").expect(line);
        let (file, names) = limits.split_once(' ').expect(line);
        for listed in names.split(' ') {
            let is_meant =
                |(path, name): &(PathBuf, String)| path.ends_with(file) && (listed == "*" || name == listed);
            assert!(all.iter().any(is_meant), "{file} has no {listed}");
            unexplained.retain(|limit| !is_meant(limit));
        }
    }
    assert!(
        unexplained.is_empty(),
        "scale these in tests/simulation/src/limits.rs, or explain them in unscaled-limits.txt: {unexplained:?}"
    );
}

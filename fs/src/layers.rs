//! Tests which folder imports which: imports point one way.

use std::collections::BTreeSet;
use std::path::Path;

/// Small tools that every folder may import.
const TOOLS: [&str; 2] = ["human", "task"];

/// Each folder, with all others that its production code may import. `cli` may import everything.
const MAY_IMPORT: [(&str, &[&str]); 16] = [
    ("backend", &["mount_log"]),
    ("backup", &["cluster", "data_dir", "fuse", "volumes"]),
    ("chunk", &["backend", "device"]),
    (
        "cluster",
        &["backend", "chunk", "data_dir", "lease", "mount_log", "swarm"],
    ),
    (
        "daemon",
        &[
            "backend",
            "backup",
            "chunk",
            "cluster",
            "data_dir",
            "device",
            "docker",
            "fuse",
            "lease",
            "mount_log",
            "posix",
            "status",
            "swarm",
            "volumes",
            "write_behind",
        ],
    ),
    ("data_dir", &["device"]),
    ("device", &[]),
    ("docker", &["backend", "fuse", "posix", "swarm", "volumes"]),
    ("fuse", &["backend", "mount_log", "posix"]),
    ("lease", &["backend", "mount_log"]),
    ("mount_log", &[]),
    ("posix", &["backend", "mount_log"]),
    (
        "status",
        &[
            "backup", "chunk", "cluster", "data_dir", "device", "fuse", "lease",
        ],
    ),
    ("swarm", &[]),
    ("volumes", &["backend", "posix"]),
    ("write_behind", &["backend", "device", "lease", "mount_log"]),
];

/// The folders that a file's production code imports.
fn imports(path: &Path) -> BTreeSet<String> {
    let text = std::fs::read_to_string(path).unwrap();
    let production = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    let code = production
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    let named = code.flat_map(|line| {
        line.split("crate::")
            .skip(1)
            .map(str::to_owned)
            .collect::<Vec<_>>()
    });
    named
        .map(|rest| {
            rest.chars()
                .take_while(|c| c.is_alphanumeric() || *c == '_')
                .collect()
        })
        .collect()
}

fn is_test(path: &Path) -> bool {
    let name = path.file_stem().and_then(|name| name.to_str());
    matches!(name, Some("tests" | "testing" | "fuzz" | "layers"))
        || path.components().any(|part| part.as_os_str() == "tests")
}

fn check(path: &Path, folder: &str, allowed: &[&str], wrong: &mut Vec<String>) {
    if is_test(path) {
        return;
    }
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            check(&entry.unwrap().path(), folder, allowed, wrong);
        }
        return;
    }
    let foreign = imports(path).into_iter().filter(|name| {
        name != folder && !allowed.contains(&name.as_str()) && !TOOLS.contains(&name.as_str())
    });
    wrong.extend(foreign.map(|name| format!("{} imports {name}", path.display())));
}

#[test]
fn imports_point_one_way() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut wrong = Vec::new();
    for (folder, allowed) in MAY_IMPORT {
        for path in [source.join(folder), source.join(format!("{folder}.rs"))] {
            if path.exists() {
                check(&path, folder, allowed, &mut wrong);
            }
        }
    }
    assert!(wrong.is_empty(), "see MAY_IMPORT: {wrong:#?}");
}

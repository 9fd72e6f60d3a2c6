//! Random changes of a tree.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::fs::RenameFlags;
use serde::{Deserialize, Serialize};

use super::is_pin;
use super::tree::read_tree;
use crate::sys::rename_with;

/// Other programs on the machine use directories with two of these names.
const TREE_NAMES: [&str; 4] = ["a", "b", "bin", "usr"];

/// The seed of a change.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct TreeCall(pub(super) u64);

impl TreeCall {
    /// Returns what it has done, or `None` if the names do not suit the call.
    pub(super) fn make(self, top: &Path) -> Option<String> {
        let rng = &mut StdRng::seed_from_u64(self.0);
        let [one, other] = [(); 2].map(|()| random_path(top, rng));
        let names = format!("{} {}", one.display(), other.display());
        let (one, other, text) = (&top.join(one), &top.join(other), format!("{:x} ", self.0 >> 52));
        let beside = &one.with_file_name(other.file_name().unwrap());
        let (what, outcome) = match rng.random_range(0..22) {
            0..3 => ("mkdir", fs::create_dir(one)),
            3..5 => (
                "nest",
                fs::create_dir_all(one.join("a/bin")).and_then(|()| append(&one.join("a/b"), &text)),
            ),
            5..8 => ("append", append(one, &text)),
            8..11 => ("move", move_between(one, other, RenameFlags::empty())),
            11..13 => ("swap", move_between(one, other, RenameFlags::EXCHANGE)),
            13..15 => (
                "rotate",
                append(one, &text)
                    .and_then(|()| fs::rename(one, beside))
                    .and_then(|()| append(one, "")),
            ),
            15 => (
                "renew",
                fs::rename(one, beside).and_then(|()| fs::create_dir(one)),
            ),
            16 => ("link", fs::hard_link(one, other)),
            17 => ("symlink", symlink(format!("/missing/{text}"), one)),
            18 => (
                "script",
                append(one, "#!").and_then(|()| fs::set_permissions(one, Permissions::from_mode(0o755))),
            ),
            19 => (
                "replace",
                remove(one).and_then(|()| move_between(other, one, RenameFlags::empty())),
            ),
            _ => ("remove", remove(one)),
        };
        let unsuitable = [
            libc::ENOENT,
            libc::EEXIST,
            libc::ENOTDIR,
            libc::EISDIR,
            libc::ENOTEMPTY,
            libc::EINVAL,
            libc::EXDEV,
            libc::EPERM,
        ];
        if let Err(error) = &outcome {
            assert!(
                error
                    .raw_os_error()
                    .is_none_or(|errno| unsuitable.contains(&errno)),
                "{what} {names}: {error}"
            );
        }
        outcome.ok().map(|()| format!("{what} {names}"))
    }
}

fn random_path(top: &Path, rng: &mut StdRng) -> PathBuf {
    let mut path = PathBuf::from(["in", "in", "in", "out", "in/v"].choose(rng).unwrap());
    if !top.join(&path).is_dir() {
        path.pop();
    }
    loop {
        path.push(TREE_NAMES.choose(rng).unwrap());
        if rng.random_ratio(1, 3) || !top.join(&path).is_dir() {
            return path;
        }
    }
}

/// Known defect: the rename of a directory that another node has just moved can fail with ESTALE, because the kernel still
/// knows it under its old parent. SEMANTICS.md promises that a stat helps, so this repeats the rename once after a stat.
fn move_between(one: &Path, other: &Path, flags: RenameFlags) -> io::Result<()> {
    rename_with(one, other, flags).or_else(|error| {
        if error.raw_os_error() == Some(libc::ESTALE) && [one, other].map(Path::is_dir).contains(&true) {
            rename_with(one, other, flags)
        } else {
            Err(error)
        }
    })
}

fn append(path: &Path, text: &str) -> io::Result<()> {
    // No filesystem has an event for a file's other names.
    if path.symlink_metadata().is_ok_and(|found| found.nlink() > 1) {
        return Err(io::Error::other("several names"));
    }
    File::options()
        .create(true)
        .append(true)
        .open(path)?
        .write_all(text.as_bytes())
}

fn remove(path: &Path) -> io::Result<()> {
    if !path.symlink_metadata()?.is_dir() {
        return fs::remove_file(path);
    }
    if read_tree(path).keys().any(|below| is_pin(&path.join(below))) {
        return Err(io::Error::other("in use"));
    }
    fs::remove_dir_all(path)
}

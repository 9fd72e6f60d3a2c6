//! Tells a file that an application has removed from one that cannot be read, for the listings of `bramble
//! import`.
//!
//! A network filesystem reports both with the same errors, such as `ESTALE` or `ENOENT`. But the import
//! removes the copy of each name that its listing of the source lacks, and must not lose a file that is only
//! unreadable. So if a name stays in its directory and stays unreadable for 3 seconds, the import fails.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_base::tree::OpenTree;
use rustix::fs::{Dir, OFlags, Statx};

use super::error::{ImportError, ImportResult, unless_vanished};
use super::listing::{FileStamp, present_stat};

/// One check is not enough: an application can create and remove a name again and again, and a client of
/// GlusterFS caches directories for a second.
const CHECKS_MAX: u32 = 30;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Checks the paths that a listing could not read. Each must leave its directory, or become readable.
/// Returns the readable ones, which the listing must add. Fails if a path does neither.
pub(super) fn confirm(tree: &OpenTree, mut missed: Vec<PathBuf>) -> ImportResult<Vec<(PathBuf, Statx)>> {
    let mut readable = Vec::new();
    let mut checks = 0;
    loop {
        let mut listed = BTreeSet::new();
        for dir in missed
            .iter()
            .filter_map(|path| path.parent())
            .collect::<BTreeSet<_>>()
        {
            listed.extend(unless_vanished(paths_in(tree, dir))?.unwrap_or_default());
        }

        missed.retain(|path| listed.contains(path));
        for path in std::mem::take(&mut missed) {
            match stat_if_readable(tree, &path) {
                Some(stat) => readable.push((path, stat)),
                None => missed.push(path),
            }
        }

        checks += 1;
        match missed.first() {
            None => return Ok(readable),
            Some(path) if checks == CHECKS_MAX => return Err(ImportError::Unreadable(tree.show(path))),
            Some(_) => std::thread::sleep(CHECK_INTERVAL),
        }
    }
}

fn stat_if_readable(tree: &OpenTree, path: &Path) -> Option<Statx> {
    present_stat(tree, path).filter(|stat| !FileStamp::of(stat).is_dir() || paths_in(tree, path).is_ok())
}

/// The paths of all entries of `dir`, without a stat of any.
fn paths_in(tree: &OpenTree, dir: &Path) -> ImportResult<Vec<PathBuf>> {
    let entries = tree
        .open(dir, OFlags::DIRECTORY | OFlags::NOATIME)
        .and_then(Dir::new);
    let paths = entries.and_then(|entries| {
        entries
            .map(|entry| Ok(dir.join(OsStr::from_bytes(entry?.file_name().to_bytes()))))
            .collect()
    });
    paths.map_err(|error| ImportError::reading(&tree.show(dir), error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_is_readable_again_returns_to_the_listing() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("back")).unwrap();
        let tree = OpenTree::at(dir.path()).unwrap();

        let readable = confirm(&tree, vec!["back".into(), "gone".into()]).unwrap();
        let paths: Vec<PathBuf> = readable.into_iter().map(|(path, _)| path).collect();
        assert_eq!(paths, [PathBuf::from("back")]);
    }
}

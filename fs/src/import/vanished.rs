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
use rustix::fs::{Dir, OFlags};

use super::error::{ImportError, ImportResult, unless_vanished};
use super::listing::present_stamp;

/// One check is not enough: an application can create and remove a name again and again, and a client of
/// GlusterFS caches directories for a second.
const CHECKS_MAX: u32 = 30;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Checks the paths that a listing could not read. Each must leave its directory, or become readable, in
/// which case the next listing has it. Fails if one does neither.
pub(super) fn confirm(tree: &OpenTree, mut missed: Vec<PathBuf>) -> ImportResult<()> {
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

        missed.retain(|path| listed.contains(path) && !is_readable(tree, path));

        checks += 1;
        match missed.first() {
            None => return Ok(()),
            Some(path) if checks == CHECKS_MAX => return Err(ImportError::Unreadable(tree.show(path))),
            Some(_) => std::thread::sleep(CHECK_INTERVAL),
        }
    }
}

fn is_readable(tree: &OpenTree, path: &Path) -> bool {
    present_stamp(tree, path).is_some_and(|stamp| !stamp.is_dir() || paths_in(tree, path).is_ok())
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

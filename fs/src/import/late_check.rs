//! The last step of `bramble import`: checks the source once more, while the applications (the stack) already
//! start on the copy.
//!
//! Two things are left for this step, so that they do not prolong the downtime:
//!
//! - `copy_xattrs` finds changed ACLs and extended attributes, which GlusterFS hides from a listing.
//! - `check_unchanged` finds the writes of an application that the import could not see, for example on
//!   another machine. It only reports them, because the copies are in use by now.
//!
//! Both compare a new listing of the source with the import's record of each original (`copies`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::attributes::{copied_xattrs, xattrs_digest};
use super::error::{ImportError, ImportResult};
use super::listing::FileStamp;
use super::parallel;
use super::record::CopyStates;
use super::source::SourceView;
use super::target::ImportTarget;

/// Few threads, because the starting stack needs the same processors and devices as GlusterFS's servers.
const XATTR_THREADS_MAX: usize = 2;

/// Fails if an application has changed the source after the last pass.
pub(super) fn check_unchanged(
    view: &SourceView,
    target: &ImportTarget,
    copies: &CopyStates,
) -> ImportResult<()> {
    // Each server of GlusterFS can have its own times for a file, and two hard links can be listed by
    // different servers. The record has the stamp of only one link. So a file counts as unchanged if any of
    // its links matches. The set has pairs of the recorded and the present inode number.
    let mut unchanged_links = BTreeSet::new();
    for (path, stamp) in view.listing.iter().filter(|(_, stamp)| stamp.links > 1) {
        if let Some(state) = copies.get(path).filter(|state| state.source.looks_like(stamp)) {
            unchanged_links.insert((state.source.ino, stamp.ino));
        }
    }

    let differs = |(path, stamp): &(&PathBuf, &FileStamp)| match copies.get(*path) {
        Some(state) if stamp.links > 1 => !unchanged_links.contains(&(state.source.ino, stamp.ino)),
        Some(state) => {
            !state.source.looks_like(stamp) || (stamp.is_file() && state.source.ctime != stamp.ctime)
        }
        // A name without a copy is new, except for the directories that the import shares and never records.
        None => !target.is_shared(path),
    };

    let changed = view.listing.iter().filter(differs).map(|(path, _)| path);
    let removed = copies.keys().filter(|path| !view.listing.contains_key(*path));
    let late: Vec<_> = changed.chain(removed).collect();

    // The last name is the best example: a directory precedes its files, and a file tells the administrator
    // more.
    match late.last() {
        Some(example) => Err(ImportError::LateChanges {
            count: late.len(),
            example: view.tree.show(example),
        }),
        None => Ok(()),
    }
}

/// Copies the ACLs and extended attributes that have changed since their file was copied, and returns the number of
/// these files. GlusterFS changes no time for them, so only a request for each file finds them. That would take
/// longer than all else that happens while the stack is stopped.
pub(super) fn copy_xattrs(
    view: &SourceView,
    target: &ImportTarget,
    copies: &CopyStates,
) -> ImportResult<usize> {
    let copy_one = |path: &Path, recorded: u64| {
        let original = view.tree.open(path, OFlags::PATH).and_then(copied_xattrs);
        let wanted = original.map_err(|error| ImportError::io("read", &view.tree.show(path), error))?;
        if xattrs_digest(&wanted) == recorded {
            return Ok(false);
        }

        // The stack may have removed the copy, or changed its attributes. That is newer, so write only if the
        // copy still has the recorded attributes.
        let Ok(copy) = target.tree.open(path, OFlags::PATH) else {
            return Ok(false);
        };
        let failed = |error| ImportError::io("write", &target.tree.show(path), error);
        Ok(xattrs_digest(&copied_xattrs(&copy).map_err(failed)?) == recorded
            && wanted.write(&copy).map_err(failed)?)
    };

    let names: Vec<_> = copies
        .iter()
        .filter(|(path, _)| view.listing.contains_key(*path))
        .collect();
    let copied = parallel::map_on(XATTR_THREADS_MAX, &names, |(path, state)| {
        copy_one(path, state.xattrs_digest)
    })?;
    target.sync()?;
    Ok(copied.into_iter().filter(|was_copied| *was_copied).count())
}

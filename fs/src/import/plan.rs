//! Decides what one pass of `bramble import` does. Does no I/O.
//!
//! The planner has three inputs: a listing of the source, a listing of the target, and the record of earlier
//! passes. A listing has the *stamp* (the result of stat) of each name. The record has the names that the
//! import has made in the target, each with the stamp of its original and whether the copy was completed.
//!
//! A file needs a job unless its copy exists, is complete, and was made from an original with the present
//! stamp. All hard links of a file share one job. A copy is removed if the source has lost its name, or has
//! another file under that name.
//!
//! The plan never harms files of others. It fails with a `TargetConflict` instead:
//!
//! - It removes or overwrites only names that the record has. An existing directory is taken over only if it
//!   is empty.
//! - A complete copy must still have the recorded size, mtime, owner and mode. Otherwise another application
//!   has changed it.
//! - An incomplete copy need only be of the recorded kind. So an interrupted import owns the names of its
//!   last batch, whoever writes to them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::error::ImportError;
use super::listing::{FileStamp, TreeListing};
use super::record::{CopyState, CopyStates};

/// Which files a pass reads although their stamps are the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reread {
    Nothing,
    /// The files that may have changed without a new stamp, because they were read just after a write or were
    /// mapped.
    Unsettled,
    All,
}

/// The work for one file of the source, with all its hard links.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CopyJob<'a> {
    /// The original's stamp in the listing.
    pub(super) stamp: FileStamp,
    /// The name that gets the contents.
    pub(super) path: &'a Path,
    /// Whether the target has `path`.
    pub(super) exists: bool,
    /// The other names that the target has as links to `path`.
    pub(super) linked: Vec<&'a Path>,
    /// The other names that must become links to `path`.
    pub(super) unlinked: Vec<&'a Path>,
}

impl<'a> CopyJob<'a> {
    /// All names of the file.
    pub(super) fn names(&self) -> impl Iterator<Item = &'a Path> {
        let others = self.linked.iter().chain(&self.unlinked).copied();
        std::iter::once(self.path).chain(others)
    }
}

/// What a pass does. All paths are relative to the roots of the source and the target.
#[derive(Debug, Default)]
pub(super) struct PassPlan<'a> {
    /// Names to remove from the target.
    pub(super) removals: BTreeSet<&'a Path>,
    /// Names of the record that neither tree has.
    pub(super) forgotten: Vec<PathBuf>,
    pub(super) new_directories: BTreeSet<&'a Path>,
    /// The files to copy or to compare. None of them is a directory.
    pub(super) jobs: Vec<CopyJob<'a>>,
    /// Directories that get their attributes at the end of the pass.
    pub(super) directories: BTreeSet<&'a Path>,
    /// How much the jobs add to the target. The removals are not subtracted.
    pub(super) growth_bytes: u64,
}

/// A file in the target that the import may not change.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TargetConflict<'a> {
    /// A directory that the import did not make has contents.
    NotEmpty(&'a Path),
    /// A name that the import did not make is needed for a copy, or lies in a directory that must go.
    InTheWay(&'a Path),
    /// Another application has changed a copy.
    Altered(&'a Path),
}

impl TargetConflict<'_> {
    /// `show` turns a relative path into the one that the administrator sees.
    pub(super) fn into_error(self, show: impl Fn(&Path) -> PathBuf) -> ImportError {
        match self {
            Self::NotEmpty(path) => ImportError::NotEmpty(show(path)),
            Self::InTheWay(path) => ImportError::InTheWay(show(path)),
            Self::Altered(path) => ImportError::Altered(show(path)),
        }
    }
}

pub(super) struct Planner<'a, 'r> {
    pub(super) source: &'a TreeListing,
    pub(super) target: &'a TreeListing,
    pub(super) copies: &'r CopyStates,
    pub(super) reread: Reread,
    /// True for the directories of the target that also serve others, such as the filesystem's root. They may
    /// have other files, and keep their attributes.
    pub(super) is_shared: &'r dyn Fn(&Path) -> bool,
}

impl<'a> Planner<'a, '_> {
    pub(super) fn plan(&self) -> Result<PassPlan<'a>, TargetConflict<'a>> {
        let is_gone = |path: &&PathBuf| !self.source.contains_key(*path) && !self.target.contains_key(*path);
        let mut plan = PassPlan {
            removals: self.removals()?,
            forgotten: self.copies.keys().filter(is_gone).cloned().collect(),
            ..PassPlan::default()
        };

        let mut hard_links = BTreeMap::<_, Vec<&Path>>::new();
        for (path, stamp) in self.source {
            if stamp.is_dir() {
                match self.remaining(&plan, path) {
                    None => {
                        plan.new_directories.insert(path);
                    }
                    Some(found) if found.looks_like(stamp) && self.is_current(path, stamp) => continue,
                    Some(_) => {}
                }
                plan.directories.insert(path);
            } else if stamp.links > 1 {
                let file = (stamp.ino, stamp.mode & libc::S_IFMT);
                hard_links.entry(file).or_default().push(path);
            } else {
                self.add_job(&mut plan, &[path]);
            }
        }
        for names in hard_links.values() {
            self.add_job(&mut plan, names);
        }

        // A new or removed name changes the mtime of its directory, so that directory needs its attributes
        // again.
        let named = plan.jobs.iter().flat_map(CopyJob::names);
        let touched = named.chain(plan.removals.iter().chain(&plan.new_directories).copied());
        let is_directory = |path: &&Path| self.source.get(*path).is_some_and(FileStamp::is_dir);
        plan.directories
            .extend(touched.filter_map(Path::parent).filter(is_directory));
        plan.directories.retain(|path| !(self.is_shared)(path));
        Ok(plan)
    }

    /// Checks each name of the target for conflicts, and returns the copies that must go.
    fn removals(&self) -> Result<BTreeSet<&'a Path>, TargetConflict<'a>> {
        let mut removals = BTreeSet::new();
        for (path, found) in self.target {
            let wanted = self.source.get(path);
            let Some(state) = self.copies.get(path) else {
                self.check_not_imported(path, found, &removals)?;
                continue;
            };

            // A copy that is not complete can be in any state.
            let has_contents = state.is_complete && !found.is_dir();
            if found.kind() != state.source.kind() || (has_contents && !found.looks_like(&state.source)) {
                return Err(TargetConflict::Altered(path));
            }
            if !wanted.is_some_and(|wanted| can_become(state, wanted)) {
                removals.insert(path.as_path());
            }
        }
        Ok(removals)
    }

    /// Checks a name of the target that the import did not make.
    fn check_not_imported(
        &self,
        path: &'a Path,
        found: &FileStamp,
        removals: &BTreeSet<&Path>,
    ) -> Result<(), TargetConflict<'a>> {
        if let Some(parent) = path.parent() {
            // The import takes an existing directory over only if it is empty.
            if !self.copies.contains_key(parent) && !(self.is_shared)(parent) {
                return Err(TargetConflict::NotEmpty(parent));
            }
            if removals.contains(parent) {
                return Err(TargetConflict::InTheWay(path));
            }
        }
        match self.source.get(path) {
            Some(wanted) if !wanted.is_dir() || !found.is_dir() => Err(TargetConflict::InTheWay(path)),
            _ => Ok(()),
        }
    }

    /// What the target has at `path` after the removals.
    fn remaining(&self, plan: &PassPlan, path: &Path) -> Option<&'a FileStamp> {
        if plan.removals.contains(path) {
            return None;
        }
        self.target.get(path)
    }

    /// Whether the record has a complete copy of an original with this stamp, which this pass need not read
    /// again.
    fn is_current(&self, path: &Path, stamp: &FileStamp) -> bool {
        self.copies.get(path).is_some_and(|state| {
            let is_trusted = match self.reread {
                Reread::Nothing => true,
                Reread::Unsettled => !state.is_unsettled,
                Reread::All => false,
            };
            is_trusted && state.is_complete && state.source == *stamp
        })
    }

    /// Adds a job for the file with these `names`, unless its copy and all its links are up to date.
    fn add_job(&self, plan: &mut PassPlan<'a>, names: &[&'a Path]) {
        // Prefer a name that the target has, so that its bytes need not be copied again.
        let existing = names.iter().find(|name| self.remaining(plan, name).is_some());
        let Some(&path) = existing.or(names.first()) else {
            return;
        };
        let Some(&stamp) = self.source.get(path) else {
            return;
        };

        let copy = self.remaining(plan, path);
        let is_linked = |name: &&Path| {
            let other = self.remaining(plan, name);
            copy.zip(other).is_some_and(|(copy, other)| copy.ino == other.ino)
        };
        let others = names.iter().copied().filter(|name| *name != path);
        let (linked, unlinked): (Vec<_>, Vec<_>) = others.partition(is_linked);
        if copy.is_some() && unlinked.is_empty() && names.iter().all(|name| self.is_current(name, &stamp)) {
            return;
        }

        let stored_bytes = |stamp: &FileStamp| stamp.stored_bytes.min(stamp.size_bytes);
        // For a complete copy, count what its original had. The copy can be smaller, because zeros become
        // holes, and would then seem to grow in each pass.
        let had_bytes = match (copy, self.copies.get(path)) {
            (Some(_), Some(state)) if state.is_complete => stored_bytes(&state.source),
            (copy, _) => copy.map_or(0, stored_bytes),
        };
        plan.growth_bytes += stored_bytes(&stamp).saturating_sub(had_bytes);

        plan.jobs.push(CopyJob {
            stamp,
            path,
            exists: copy.is_some(),
            linked,
            unlinked,
        });
    }
}

/// Whether a pass can update a copy in place, so that it equals the original `wanted`. Otherwise the pass
/// removes it first.
fn can_become(state: &CopyState, wanted: &FileStamp) -> bool {
    if state.source.kind() != wanted.kind() {
        false
    } else if wanted.is_file() {
        // The copy of a replaced file may have hard links that must keep the old contents.
        state.source.ino == wanted.ino
    } else {
        // A symbolic link or a special file is never updated. It stays only if nothing has changed.
        wanted.is_dir() || (state.is_complete && state.source == *wanted)
    }
}

#[cfg(test)]
mod tests;

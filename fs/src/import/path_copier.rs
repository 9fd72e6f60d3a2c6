//! Copies one file or directory to a new path, where it appears at once and complete.
//!
//! `bramble undelete` and the restore of a site use this to bring files back, for example from a snapshot.
//! Unlike the source of an import, the original does not change, so one pass is enough, and no record is
//! needed.
//!
//! The copy is made in a hidden directory beside its target (a *draft*), and then renamed. So applications
//! never see half a copy. A failed copy removes its draft, and the next copy into that directory removes the
//! draft of a killed one. Within one filesystem, the copy shares the bytes of its original, and needs no
//! space for them.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::path::{Path, PathBuf};

use bramble_base::human::progress::ProgressMeter;
use bramble_base::tree::{OpenTree, path_of, stat_of};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, OFlags, RenameFlags};
use rustix::io::Errno;

use super::copier::FileCopier;
use super::error::{ImportError, ImportResult};
use super::listing::{FileStamp, TreeListing, list_tree};
use super::parallel;
use super::plan::CopyJob;

/// The directory for an unfinished copy. It is beside the target, because a rename cannot enter a volume.
const DRAFT_NAME: &str = ".bramble-unfinished-copy";

/// Threads for a copy that shares bytes. Each such file waits for its own commit, and one flush of the
/// devices serves all that wait, so many threads are faster. A thread has three open files, and a process
/// usually may have 1,024.
const THREADS_MAX: usize = 192;

/// A complete copy in the hidden directory. Dropping this value removes the directory, with whatever the
/// caller has not renamed out of it.
pub(crate) struct DraftCopy {
    /// The directory that has the hidden one.
    parent: OpenTree,
    /// The absolute path of the copy.
    pub(crate) path: PathBuf,
}

impl DraftCopy {
    fn remove(&self) {
        let _ = std::fs::remove_dir_all(Path::new(&path_of(&self.parent.root)).join(DRAFT_NAME));
    }
}

impl Drop for DraftCopy {
    fn drop(&mut self) {
        self.remove();
    }
}

/// What [`PathCopier::copy`] does if its target exists.
#[derive(Debug, Clone, Copy)]
pub(crate) enum IfExists {
    Replace,
    Fail,
}

/// Takes absolute paths, and follows no symbolic link in them. Only one copier may work in a directory at a time.
pub(crate) struct PathCopier(OpenTree);

impl PathCopier {
    pub(crate) fn new() -> ImportResult<Self> {
        let root = Path::new("/");
        Ok(Self(
            OpenTree::at(root)
                .map_err(|error| ImportError::io("open", root, error))?
                .entering_mounts(),
        ))
    }

    /// `None` if the path does not exist, or leads through a symbolic link.
    pub(crate) fn metadata(&self, path: &Path) -> ImportResult<Option<Metadata>> {
        let found = match self.0.open(relative(path), OFlags::PATH) {
            Ok(file) => File::from(file).metadata().map(Some),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            Err(error) => Err(error.into()),
        };
        found.map_err(|error| ImportError::io("read", path, error))
    }

    /// If `top` contains nothing but directories, returns them all, the deepest first and `top` last.
    /// Otherwise `None`. Docker creates such bare directories for the missing sources of bind mounts.
    pub(crate) fn bare_directories(&self, top: &Path) -> ImportResult<Option<Vec<PathBuf>>> {
        let mut found = vec![top.to_owned()];
        let mut next = 0;
        while let Some(path) = found.get(next).cloned() {
            let failed = |error| ImportError::io("read", &path, error);
            let directory = subtree(&self.0, &path)?;
            for entry in std::fs::read_dir(path_of(&directory.root)).map_err(failed)? {
                let entry = entry.map_err(failed)?;
                if !entry.file_type().map_err(failed)?.is_dir() {
                    return Ok(None);
                }
                found.push(path.join(entry.file_name()));
            }
            next += 1;
        }

        found.reverse();
        Ok(Some(found))
    }

    /// Removes the directories below `top`, if `top` contains nothing else. `top` itself stays.
    pub(crate) fn remove_bare_below(&self, top: &Path) -> ImportResult<()> {
        if self.metadata(top)?.is_none() {
            return Ok(());
        }
        for path in self
            .bare_directories(top)?
            .iter()
            .flatten()
            .filter(|path| *path != top)
        {
            let removed = self.0.remove(relative(path), AtFlags::REMOVEDIR);
            removed.map_err(|error| ImportError::io("remove", path, error))?;
        }
        Ok(())
    }

    /// Creates the missing directories above `to`. Each gets the attributes of the directory that is as many
    /// levels above `from`.
    pub(crate) fn copy_parents(&self, from: &Path, to: &Path) -> ImportResult<()> {
        let pairs: Vec<_> = from.ancestors().zip(to.ancestors()).skip(1).collect();
        for (from, to) in pairs.into_iter().rev() {
            if self.metadata(to)?.is_none() {
                self.0
                    .make_directory(relative(to))
                    .map_err(|error| ImportError::io("write", to, error))?;
                copy_attributes((&self.0, relative(from)), (&self.0, relative(to)))?;
            }
        }
        Ok(())
    }

    /// Copies `from` to `to`, and syncs.
    pub(crate) fn copy(
        &self,
        from: &Path,
        to: &Path,
        if_exists: IfExists,
        meter: ProgressMeter,
    ) -> ImportResult<()> {
        let draft = self.draft(from, to, meter)?;
        let (directory, name) = self.split(&draft.path)?;
        let (parent, new_name) = self.split(to)?;
        let flags = match if_exists {
            IfExists::Replace => RenameFlags::empty(),
            IfExists::Fail => RenameFlags::NOREPLACE,
        };

        let failed = |error| ImportError::io("write", to, error);
        rustix::fs::renameat_with(&directory.root, name, &parent.root, new_name, flags).map_err(failed)?;
        drop(draft);
        parent.sync().map_err(failed)
    }

    /// Makes a copy that a rename can bring to `to`.
    pub(crate) fn draft(&self, from: &Path, to: &Path, meter: ProgressMeter) -> ImportResult<DraftCopy> {
        let (source, name) = self.split(from)?;
        let listing = list(&source, name)?;
        let draft = DraftCopy {
            parent: self.split(to)?.0,
            path: to.with_file_name(DRAFT_NAME).join(name),
        };

        // A killed command can have left its draft behind.
        draft.remove();
        let made = draft.parent.make_directory(Path::new(DRAFT_NAME));
        made.map_err(|error| ImportError::io("write", to, error))?;
        let copier = FileCopier {
            source: &source,
            target: &subtree(&draft.parent, Path::new(DRAFT_NAME))?,
            space: None,
            shares_bytes: true,
        };
        copy_all(&copier, &listing, meter)?;
        Ok(draft)
    }

    /// Returns the directory of `path`, and the name in it.
    fn split<'a>(&self, path: &'a Path) -> ImportResult<(OpenTree, &'a Path)> {
        let parts = path.parent().zip(path.file_name());
        let (parent, name) = parts.ok_or_else(|| ImportError::io("open", path, Errno::INVAL))?;
        Ok((subtree(&self.0, parent)?, Path::new(name)))
    }
}

fn relative(path: &Path) -> &Path {
    path.strip_prefix("/").unwrap_or(path)
}

fn subtree(tree: &OpenTree, path: &Path) -> ImportResult<OpenTree> {
    tree.subtree(relative(path))
        .map_err(|error| ImportError::io("open", &tree.show(path), error))
}

/// Lists `name` with all that is below it. The paths are relative to `tree`, so each begins with `name`.
fn list(tree: &OpenTree, name: &Path) -> ImportResult<TreeListing> {
    let stat = tree.open(name, OFlags::PATH).and_then(stat_of);
    let stamp = FileStamp::of(&stat.map_err(|error| ImportError::io("read", &tree.show(name), error))?);
    if !stamp.is_dir() {
        return Ok([(name.to_owned(), stamp)].into());
    }
    let below = list_tree(&subtree(tree, name)?, |_| true)?.into_iter();
    Ok(below
        .map(|(path, stamp)| (name.iter().chain(&path).collect(), stamp))
        .collect())
}

/// Copies all names of `listing` into the copier's empty target.
fn copy_all(copier: &FileCopier<'_>, listing: &TreeListing, meter: ProgressMeter) -> ImportResult<()> {
    // One job for each inode number. Further names of an inode become hard links.
    let mut jobs = BTreeMap::<u64, CopyJob>::new();
    for (path, &stamp) in listing {
        if stamp.is_dir() {
            copier.make_directory(path)?;
        } else if let Some(job) = jobs.get_mut(&stamp.ino) {
            job.unlinked.push(path);
        } else {
            jobs.insert(
                stamp.ino,
                CopyJob {
                    stamp,
                    path,
                    exists: false,
                    linked: Vec::new(),
                    unlinked: Vec::new(),
                },
            );
        }
    }

    let jobs: Vec<CopyJob> = jobs.into_values().collect();
    let total_bytes = jobs.iter().map(|job| job.stamp.stored_bytes).sum();
    let progress = Mutex::new((meter, 0));
    let device_of = |tree: &OpenTree| rustix::fs::fstat(&tree.root).map(|stat| stat.st_dev);
    let shares_bytes = device_of(copier.source) == device_of(copier.target);
    let threads = if shares_bytes { THREADS_MAX } else { 1 };

    parallel::map_on(threads, &jobs, |job| {
        copier.copy(job)?;
        let (meter, done_bytes) = &mut *progress.lock();
        *done_bytes += job.stamp.stored_bytes;
        meter.update(*done_bytes, total_bytes);
        Ok(())
    })?;

    // Directories get their attributes last, because each new entry changes their times.
    for (path, _) in listing.iter().filter(|(_, stamp)| stamp.is_dir()) {
        copy_attributes((copier.source, path), (copier.target, path))?;
    }
    Ok(())
}

fn copy_attributes((source, from): (&OpenTree, &Path), (target, to): (&OpenTree, &Path)) -> ImportResult<()> {
    source
        .attributes(from)
        .and_then(|attributes| target.set_attributes(to, &attributes))
        .map_err(|error| ImportError::io("set the attributes of", &target.show(to), error))
}

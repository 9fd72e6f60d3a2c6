//! Copies one file or directory that does not change to a new place, where it appears at once.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::path::{Path, PathBuf};

use bramble_base::human::progress::ProgressMeter;
use rustix::fs::{Mode, OFlags, RenameFlags};
use rustix::io::Errno;

use super::attributes::{FileAttributes, XattrSet};
use super::copier::FileCopier;
use super::error::{ImportError, ImportResult};
use super::listing::{FileStamp, OpenTree, TreeListing, path_of, stat_of};
use super::plan::CopyJob;

/// The directory for an unfinished copy. It is beside the target, because a rename cannot enter a volume.
const DRAFT_NAME: &str = ".bramble-unfinished-copy";

/// Takes absolute paths, and follows no symbolic link in them. Only one copier may work in a directory at a time.
pub(crate) struct PathCopier(OpenTree);

impl PathCopier {
    pub(crate) fn new() -> ImportResult<Self> {
        let name = PathBuf::from("/");
        let root = rustix::fs::open(&name, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        let root = root.map_err(|error| ImportError::io("open", &name, error))?;
        Ok(Self(OpenTree { root, name }))
    }

    /// `None` if the path does not exist.
    pub(crate) fn metadata(&self, path: &Path) -> ImportResult<Option<Metadata>> {
        let found = match self.0.open(relative(path), OFlags::PATH) {
            Ok(file) => File::from(file).metadata().map(Some),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            Err(error) => Err(error.into()),
        };
        found.map_err(|error| ImportError::io("read", path, error))
    }

    /// Creates the missing directories above `to`. Each gets the attributes of the one as far above `from`.
    pub(crate) fn copy_parents(&self, from: &Path, to: &Path) -> ImportResult<()> {
        let pairs: Vec<_> = from.ancestors().zip(to.ancestors()).skip(1).collect();
        for (from, to) in pairs.into_iter().rev() {
            if self.metadata(to)?.is_none() {
                FileCopier {
                    source: &self.0,
                    target: &self.0,
                }
                .make_directory(relative(to))?;
                copy_attributes(&subtree(&self.0, from)?, &subtree(&self.0, to)?)?;
            }
        }
        Ok(())
    }

    pub(crate) fn copy(
        &self,
        from: &Path,
        to: &Path,
        may_replace: bool,
        meter: ProgressMeter,
    ) -> ImportResult<()> {
        let ((source, name), (parent, new_name)) = (self.split(from)?, self.split(to)?);
        let failed = |error| ImportError::io("write", to, error);
        let remove_draft = || {
            drop(std::fs::remove_dir_all(
                Path::new(&path_of(&parent.root)).join(DRAFT_NAME),
            ))
        };
        // An interrupted command can have left one.
        remove_draft();
        rustix::fs::mkdirat(&parent.root, DRAFT_NAME, Mode::RWXU).map_err(failed)?;
        let copied = subtree(&parent, Path::new(DRAFT_NAME)).and_then(|draft| {
            copy_all(
                &FileCopier {
                    source: &source,
                    target: &draft,
                },
                &list(&source, name)?,
                meter,
            )?;
            let flags = if may_replace {
                RenameFlags::empty()
            } else {
                RenameFlags::NOREPLACE
            };
            rustix::fs::renameat_with(&draft.root, name, &parent.root, new_name, flags).map_err(failed)
        });
        remove_draft();
        copied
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
    let (name, root) = (tree.show(path), tree.open(relative(path), OFlags::DIRECTORY));
    let root = root.map_err(|error| ImportError::io("open", &name, error))?;
    Ok(OpenTree { root, name })
}

/// Lists `name` with all that is below it.
fn list(tree: &OpenTree, name: &Path) -> ImportResult<TreeListing> {
    let stat = tree.open(name, OFlags::PATH).and_then(stat_of);
    let stamp = FileStamp::of(&stat.map_err(|error| ImportError::io("read", &tree.show(name), error))?);
    if !stamp.is_dir() {
        return Ok([(name.to_owned(), stamp)].into());
    }
    let below = subtree(tree, name)?.list(|_| true)?.into_iter();
    Ok(below
        .map(|(path, stamp)| (name.iter().chain(&path).collect(), stamp))
        .collect())
}

fn copy_all(copier: &FileCopier<'_>, listing: &TreeListing, mut meter: ProgressMeter) -> ImportResult<()> {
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
    let (mut done_bytes, total_bytes) = (0, jobs.values().map(|job| job.stamp.stored_bytes).sum());
    for job in jobs.values() {
        meter.update(done_bytes, total_bytes);
        copier.copy(job)?;
        done_bytes += job.stamp.stored_bytes;
    }
    // New entries would change the times of a directory.
    for (path, _) in listing.iter().filter(|(_, stamp)| stamp.is_dir()) {
        copy_attributes(&subtree(copier.source, path)?, &subtree(copier.target, path)?)?;
    }
    Ok(())
}

fn copy_attributes(from: &OpenTree, to: &OpenTree) -> ImportResult<()> {
    let copied = stat_of(&from.root).and_then(|stat| {
        let (stamp, atime, xattrs) = (FileStamp::of(&stat), stat.stx_atime, XattrSet::read(&from.root)?);
        FileAttributes { stamp, atime, xattrs }.write(&to.root)
    });
    copied
        .map(drop)
        .map_err(|error| ImportError::io("set the attributes of", &to.name, error))
}

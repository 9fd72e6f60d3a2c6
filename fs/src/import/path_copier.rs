//! Copies one file or directory that does not change to a new place, where it appears at once.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::path::Path;

use bramble_base::human::progress::ProgressMeter;
use bramble_base::tree::{OpenTree, path_of, stat_of};
use rustix::fs::{OFlags, RenameFlags};
use rustix::io::Errno;

use super::copier::FileCopier;
use super::error::{ImportError, ImportResult};
use super::listing::{FileStamp, TreeListing, list_tree};
use super::plan::CopyJob;

/// The directory for an unfinished copy. It is beside the target, because a rename cannot enter a volume.
const DRAFT_NAME: &str = ".bramble-unfinished-copy";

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
                self.0
                    .make_directory(relative(to))
                    .map_err(|error| ImportError::io("write", to, error))?;
                copy_attributes((&self.0, relative(from)), (&self.0, relative(to)))?;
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
        let (listing, failed) = (list(&source, name)?, |error| ImportError::io("write", to, error));
        let remove_draft = || {
            drop(std::fs::remove_dir_all(
                Path::new(&path_of(&parent.root)).join(DRAFT_NAME),
            ))
        };
        // An interrupted command can have left one.
        remove_draft();
        parent.make_directory(Path::new(DRAFT_NAME)).map_err(failed)?;
        let copied = subtree(&parent, Path::new(DRAFT_NAME)).and_then(|draft| {
            copy_all(
                &FileCopier {
                    source: &source,
                    target: &draft,
                    room: None,
                    shares_bytes: true,
                },
                &listing,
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
        copied.and_then(|()| parent.sync().map_err(failed))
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

/// Lists `name` with all that is below it.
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

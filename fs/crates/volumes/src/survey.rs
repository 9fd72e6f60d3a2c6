//! Walks directories outside of volumes ("plain" ones), for two commands: `bramble volume adopt` asks whether
//! a path can become a volume, and `bramble df` asks how large the top directories are.
//!
//! A volume is a *project*, a tree whose use is always counted. A plain directory has no such count, so it
//! must be walked. The walk reads this node's committed metadata and not the mount, so it takes no lease from
//! an application. It yields after every few hundred names, because a tree can be large. Files that change
//! meanwhile can make the figures inexact.

use std::collections::BTreeMap;
use std::path::Path;

use raftstore::kv::KvError;
use raftstore::meta::{
    FileKind, Ino, Inode, NO_PROJECT, ProjectKind, ProjectLimits, ROOT_INO, Reader, VOLUMES_DIRECTORY,
};
use serde::{Deserialize, Serialize};

use super::service::{Volumes, VolumesError};

/// Restores rename files out of this directory, so it must not become a volume.
const OWN_DIRECTORY: &str = ".bramble";
/// Names that one step reads.
const STEP_ENTRIES_MAX: usize = 256;
/// Names that an incomplete listing reads in all top directories together.
const QUICK_ENTRIES_MAX: u64 = 8192;
const TOP_DIRECTORIES_MAX: usize = 1024;
/// Limit for the files with hard links whose other names a walk still looks for. Each further one counts as
/// having a name outside of the tree.
const OPEN_LINKS_MAX: usize = 250_000;

/// The files of a directory, without the volumes in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DirectoryUse {
    /// Relative to the mount point.
    pub path: String,
    pub bytes: u64,
    /// Files and directories.
    pub inodes: u64,
    /// If not, the figures are lower bounds.
    pub is_complete: bool,
}

/// Whether a path can become a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathSurvey {
    /// It can. `root` is the directory's inode, and `quota` has the limits that it has already.
    Plain {
        used: DirectoryUse,
        root: Ino,
        quota: ProjectLimits,
    },
    /// The name of the volume that has the path.
    InVolume(String),
    /// The path does not exist, or lies in a snapshot or in Bramble's own directory.
    Missing,
    NoDirectory,
    /// A directory above the path has a quota.
    InsideQuota,
    /// A volume or a quota lies below the path.
    ContainsProject,
    /// Some files also have a hard link outside of the path.
    SharesLinks,
}

/// A walk in progress. It does not enter volumes.
#[derive(Default)]
struct TreeWalk {
    used: DirectoryUse,
    /// The directories that are left to read, each with the cookie of the last name that was read, or 0.
    unread: Vec<(Ino, u64)>,
    /// The kind of each project, by its directory.
    projects: BTreeMap<Ino, ProjectKind>,
    /// For each file with hard links, how many of its names the walk has not found yet. A file that is left
    /// at the end has a name outside of the tree.
    open_links: BTreeMap<Ino, u32>,
    /// `open_links` was full when a further such file was found.
    has_untracked_links: bool,
    /// A volume or a quota lies below the top.
    has_project: bool,
    /// The tree has more than directories.
    has_files: bool,
}

impl TreeWalk {
    /// Reads up to [`STEP_ENTRIES_MAX`] names, but only until the walk has counted `inodes_max`.
    fn step(&mut self, reader: &Reader, inodes_max: u64) -> Result<(), KvError> {
        let mut left =
            STEP_ENTRIES_MAX.min(usize::try_from(inodes_max - self.used.inodes).unwrap_or(usize::MAX));
        while left > 0
            && let Some((directory, cookie)) = self.unread.pop()
        {
            let items = reader.list(directory, cookie, left)?;
            // A full answer means that the directory may have more names.
            if let Some(last) = items.get(left - 1) {
                self.unread.push((directory, last.entry.cookie));
            }
            // An empty directory is work, too.
            left -= items.len().max(1);
            for item in items {
                if let Some(inode) = reader.inode(item.entry.ino)? {
                    self.count(&inode);
                }
            }
        }
        Ok(())
    }

    fn count(&mut self, inode: &Inode) {
        if inode.kind == FileKind::Directory {
            self.has_project |= self.projects.contains_key(&inode.ino);
            if !is_plain(&self.projects, inode.ino) {
                return;
            }
            self.unread.push((inode.ino, 0));
        } else if let Some(missing) = self.open_links.remove(&inode.ino) {
            // A further name of a file that is counted already.
            if missing > 1 {
                self.open_links.insert(inode.ino, missing - 1);
            }
            return;
        } else if inode.nlink > 1 && self.open_links.len() < OPEN_LINKS_MAX {
            self.open_links.insert(inode.ino, inode.nlink - 1);
        } else {
            self.has_untracked_links |= inode.nlink > 1;
        }

        self.has_files |= inode.kind != FileKind::Directory;
        self.used.inodes += 1;
        self.used.bytes = self.used.bytes.saturating_add(inode.allocated_bytes);
    }
}

/// False for the directory of a volume. One that only has a quota (`ProjectKind::Directory`) is plain.
fn is_plain(projects: &BTreeMap<Ino, ProjectKind>, directory: Ino) -> bool {
    matches!(projects.get(&directory), None | Some(ProjectKind::Directory))
}

fn project_roots(reader: &Reader) -> Result<BTreeMap<Ino, ProjectKind>, KvError> {
    Ok(reader
        .projects()?
        .iter()
        .map(|project| (project.root, project.kind))
        .collect())
}

impl Volumes {
    /// Counts the tree below `root`, until it has found `inodes_max`. `path` only names the result.
    async fn walk(
        &self,
        path: String,
        root: Ino,
        projects: BTreeMap<Ino, ProjectKind>,
        inodes_max: u64,
    ) -> Result<TreeWalk, KvError> {
        let mut walk = TreeWalk {
            unread: vec![(root, 0)],
            projects,
            ..TreeWalk::default()
        };
        while !walk.unread.is_empty() && walk.used.inodes < inodes_max {
            raftstore::blocking::in_place(|| walk.step(&self.parts.cluster.reader(), inodes_max))?;
            self.count_step();
            tokio::task::yield_now().await;
        }

        walk.used.path = path;
        walk.used.is_complete = walk.unread.is_empty();
        Ok(walk)
    }

    /// Finds out whether `path`, which is relative to the mount point, can become a volume.
    pub async fn survey(&self, path: &str) -> Result<PathSurvey, VolumesError> {
        if Path::new(path).starts_with(OWN_DIRECTORY) {
            return Ok(PathSurvey::Missing);
        }

        // The walk must see this node's changes, and no project that is only half dissolved.
        self.flush().await?;
        self.finish_dissolutions().await?;

        let reader = self.reader().await?;
        let mut root = ROOT_INO;
        for name in Path::new(path) {
            let Some(entry) = reader.lookup(root, name.as_encoded_bytes())? else {
                return Ok(PathSurvey::Missing);
            };
            root = entry.ino;
        }
        let Some(inode) = reader.inode(root)? else {
            return Ok(PathSurvey::Missing);
        };
        if inode.kind != FileKind::Directory {
            return Ok(PathSurvey::NoDirectory);
        }

        let quota = match reader.project(inode.project)? {
            None => ProjectLimits::default(),
            Some(_) if inode.project == NO_PROJECT => ProjectLimits::default(),
            Some(project) if project.kind != ProjectKind::Directory => {
                let volume = reader
                    .volumes()?
                    .into_iter()
                    .find(|volume| volume.project == project.id);
                return Ok(volume.map_or(PathSurvey::Missing, |volume| PathSurvey::InVolume(volume.name)));
            }
            Some(project) if project.root == root => project.limits,
            Some(_) => return Ok(PathSurvey::InsideQuota),
        };

        let walk = self
            .walk(path.into(), root, project_roots(&reader)?, u64::MAX)
            .await?;
        // The directory `volumes` is refused even while it is empty, because Docker's plugin creates its
        // volumes there.
        Ok(if walk.has_project || path == VOLUMES_DIRECTORY {
            PathSurvey::ContainsProject
        } else if walk.has_untracked_links || !walk.open_links.is_empty() {
            PathSurvey::SharesLinks
        } else {
            PathSurvey::Plain {
                used: walk.used,
                root,
                quota,
            }
        })
    }

    /// The top directories with files outside of volumes, the largest first. Needs no quorum. Unless the
    /// caller wants `complete` figures, the directories share a budget of [`QUICK_ENTRIES_MAX`] names.
    pub async fn top_directories(&self, complete: bool) -> Result<Vec<DirectoryUse>, VolumesError> {
        let reader = self.parts.cluster.reader();
        let projects = project_roots(&reader)?;
        let mut items =
            raftstore::blocking::in_place(|| reader.list(ROOT_INO, 0, QUICK_ENTRIES_MAX as usize))?;
        items.retain(|item| {
            item.entry.kind == FileKind::Directory
                && is_plain(&projects, item.entry.ino)
                && item.name != OWN_DIRECTORY
        });
        items.truncate(TOP_DIRECTORIES_MAX);

        let mut found = Vec::new();
        for item in &items {
            let inodes_max = if complete {
                u64::MAX
            } else {
                QUICK_ENTRIES_MAX / items.len() as u64
            };
            let name = String::from_utf8_lossy(&item.name).into_owned();
            let walk = self
                .walk(name, item.entry.ino, projects.clone(), inodes_max)
                .await?;
            // Leave out a directory that has nothing but the way to volumes.
            let leads_to_volumes = walk.has_project || item.name == VOLUMES_DIRECTORY;
            if walk.has_files || !walk.used.is_complete || !leads_to_volumes {
                found.push(walk.used);
            }
        }
        found.sort_by_key(|used| std::cmp::Reverse(used.bytes));
        Ok(found)
    }
}

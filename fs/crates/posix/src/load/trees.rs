//! Finds the *tree* for which a call on an inode counts in `bramble top`: its volume, or else the directory
//! directly below the root that contains it.
//!
//! An inode names its *project*: the directory tree, such as a volume, in which its space is counted. That
//! gives the volume. Outside of volumes, the finder climbs from parent to parent. Only directories store
//! their parent, so it remembers in which directory a lookup has found each file. A file without such a
//! lookup is *unlocated*: it counts for the root until a search in the background finds it. Answers are
//! cached for some seconds. All of this reads this node's copy of the metadata without waiting for other
//! nodes, because an old answer only miscounts a call.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bramble_backend::Backend;
use parking_lot::Mutex;
use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{FileKind, Ino, Inode, NO_PROJECT, ProjectId, ProjectKind, ROOT_INO, Reader};

use super::OTHER_TREES;
use super::recent::RecentInodes;

/// Cached answers expire after this time, because directories can move, or become volumes.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(10);
/// A climb ends after this many directories, and the call then counts for the root.
const DEPTH_MAX: usize = 64;
const UNLOCATED_FILES_MAX: usize = 1024;
/// Entries in one page of a listing. Only the top directories in the root's first page are shown by name.
const LISTED_ENTRIES_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tree {
    Volume(ProjectId),
    /// A directory directly below the root. `ROOT_INO` stands for the root itself, and for inodes outside of
    /// volumes whose top directory is unknown.
    Directory(Ino),
    /// All snapshots together.
    Snapshots,
    /// A tree that is being removed or is an unfinished copy, or an inode that cannot be read.
    #[default]
    Other,
}

#[derive(Default)]
pub(crate) struct TreeFinder {
    /// The directory of each recently used file. The metadata has no parent for a file.
    parents: Mutex<RecentInodes<Ino>>,
    answers: Mutex<TreeAnswers>,
}

#[derive(Default)]
struct TreeAnswers {
    since: Moment,
    trees: RecentInodes<Tree>,
    names: BTreeMap<Tree, String>,
    unlocated: BTreeSet<Ino>,
}

impl TreeFinder {
    pub(crate) fn note_parent(&self, ino: Ino, kind: FileKind, parent: Ino) {
        // `ino == parent` occurs when an application opens a file by its handle: the kernel looks up `.` in
        // the file.
        if kind != FileKind::Directory && ino != parent {
            self.parents.lock().insert(ino, parent);
        }
    }

    /// The directory in which a lookup has last found this file.
    pub(super) fn parent_of(&self, ino: Ino) -> Option<Ino> {
        self.parents.lock().get(ino)
    }

    pub(super) fn expire(&self, now: Moment) {
        let mut answers = self.answers.lock();
        if now.since(answers.since) >= ANSWER_AGE_MAX {
            *answers = TreeAnswers {
                since: now,
                ..TreeAnswers::default()
            };
        }
    }

    pub(super) fn tree_of(&self, ino: Ino, backend: &dyn Backend) -> Tree {
        self.climb(self.parent_of(ino).unwrap_or(ino), backend, DEPTH_MAX)
    }

    /// The tree of `ino`, from the cache, its project or its parent. Caches the answer for each inode on the
    /// way.
    fn climb(&self, ino: Ino, backend: &dyn Backend, steps_left: usize) -> Tree {
        if ino == ROOT_INO || steps_left == 0 {
            return Tree::Directory(ROOT_INO);
        }
        if let Some(tree) = self.answers.lock().trees.get(ino) {
            return tree;
        }

        let reader = backend.reader();
        let Ok(Some(inode)) = reader.inode(ino) else {
            return Tree::Other;
        };
        let tree = project_tree(&inode, &reader).unwrap_or_else(|| match inode.parent {
            ROOT_INO => Tree::Directory(ino),
            // No parent is stored: this is a file that no lookup has found, or a removed directory.
            0 => {
                let unlocated = &mut self.answers.lock().unlocated;
                if inode.nlink > 0 && unlocated.len() < UNLOCATED_FILES_MAX {
                    unlocated.insert(ino);
                }
                Tree::Directory(ROOT_INO)
            }
            parent => self.climb(parent, backend, steps_left - 1),
        });
        self.answers.lock().trees.insert(ino, tree);
        tree
    }

    /// The name under which `top` shows the tree. One listing finds the names of all volumes, or of all top
    /// directories, and all are cached.
    pub(super) fn name(&self, tree: Tree, reader: &Reader) -> String {
        if let Some(name) = self.answers.lock().names.get(&tree) {
            return name.clone();
        }

        let (found, fallback): (Vec<_>, _) = match tree {
            Tree::Other => (Vec::new(), OTHER_TREES),
            Tree::Snapshots => (Vec::new(), "(snapshots)"),
            Tree::Directory(ROOT_INO) => (Vec::new(), "/"),
            Tree::Directory(_) => {
                let items = reader.list(ROOT_INO, 0, LISTED_ENTRIES_MAX).into_iter().flatten();
                let path = |name: &[u8]| format!("/{}", String::from_utf8_lossy(name));
                (
                    items
                        .map(|item| (Tree::Directory(item.entry.ino), path(&item.name)))
                        .collect(),
                    "/",
                )
            }
            Tree::Volume(_) => {
                let volumes = reader.volumes().into_iter().flatten();
                let names = volumes.map(|volume| (Tree::Volume(volume.project), volume.name));
                (names.collect(), OTHER_TREES)
            }
        };

        let names = &mut self.answers.lock().names;
        names.extend(found);
        names.entry(tree).or_insert_with(|| fallback.into()).clone()
    }

    /// Reads the directories outside of volumes, from the top down, until it has met all unlocated files or
    /// has read `entries_left` entries. Files that it has not met become unlocated again at their first call
    /// after the cached answers have expired.
    pub(super) fn search(&self, reader: &Reader, mut entries_left: usize) -> Result<(), KvError> {
        let mut wanted = std::mem::take(&mut self.answers.lock().unlocated);
        let mut pages = VecDeque::from([(ROOT_INO, 0)]);
        while !wanted.is_empty()
            && entries_left > 0
            && let Some((parent, cookie)) = pages.pop_front()
        {
            let page = reader.list(parent, cookie, LISTED_ENTRIES_MAX)?;
            entries_left = entries_left.saturating_sub(page.len());
            for entry in page.iter().map(|item| item.entry) {
                if wanted.remove(&entry.ino) {
                    self.note_parent(entry.ino, entry.kind, parent);
                } else if entry.kind == FileKind::Directory
                    && let Some(directory) = reader.inode(entry.ino)?
                    && project_tree(&directory, reader).is_none()
                {
                    pages.push_back((entry.ino, 0));
                }
            }
            // At the back, so that one large directory does not use up the search.
            pages.extend(page.last().map(|item| (parent, item.entry.cookie)));
        }
        Ok(())
    }
}

/// The tree that the inode's project gives. `None` if the caller must climb instead: outside of volumes and
/// snapshots, or if the project cannot be read.
fn project_tree(inode: &Inode, reader: &Reader) -> Option<Tree> {
    if inode.project == NO_PROJECT {
        return None;
    }
    match reader.project(inode.project).ok()??.kind {
        // A directory with a quota, or a project that is becoming an ordinary directory again.
        ProjectKind::Directory | ProjectKind::Dissolving => None,
        ProjectKind::Volume => Some(Tree::Volume(inode.project)),
        // One snapshot, or a directory that contains snapshots.
        ProjectKind::Snapshot | ProjectKind::Snapshots => Some(Tree::Snapshots),
        // Removed, replaced by a restore, or an unfinished copy: none of these has a name.
        ProjectKind::Removed | ProjectKind::Replaced | ProjectKind::Copy => Some(Tree::Other),
    }
}

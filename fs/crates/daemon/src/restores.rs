//! Finds the applications on this machine that still use files which a restore has replaced.
//!
//! A restore of a snapshot puts new inodes in the place of a volume, a directory or a file. Open files and
//! bind mounts still refer to the old inodes. An application that goes on could mix both: SQLite would write
//! to its old database, but create its journal by an absolute path among the restored files. The removal of a
//! directory leaves bind mounts behind in a similar way.
//!
//! [`RestoreWatch`] observes the log entries that this node applies, wherever the restore was started:
//!
//! 1. Just before a restore becomes visible, it pauses all changes through this node's mount.
//! 2. It then starts a *pass*: the crate `processes` scans the machine's processes, ends those with replaced
//!    files, and starts them again. That crate learns the *fate* of each inode from here ([`FileFates`]).
//! 3. The pause ends once no application with an old file can write, or after [`PAUSE_TIME_MAX`].
//!
//! Passes repeat each second for a while after a restore. Otherwise they are rare, and run only after the
//! removal of a directory, or while some application still has an old file.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_backend::Backend;
use bramble_base::task;
use bramble_processes::{ApplicationRescue, FileFate, FileFates, ReplacedFileSearch};
use bramble_volumes::{Volumes, contains_any};
use parking_lot::Mutex;
use raftstore::clock::{Clock as _, Moment, SystemClock};
use raftstore::kv::KvError;
use raftstore::meta::{COPIES_MAX, Event, FileKind, Ino, Observer, ProjectKind, ROOT_INO};
use tokio::sync::Notify;

/// Names the pause for a restore. Snapshots pause changes too, but their ids have a node's id in the upper
/// bits, so they never collide with this one.
const PAUSE_ID: u64 = 1;
/// After this time, changes go on even if an application with a replaced file has not ended yet.
const PAUSE_TIME_MAX: Duration = Duration::from_secs(5);
/// Restored trees that are remembered. The cluster copies at most [`COPIES_MAX`] trees at a time.
const RESTORED_KEPT_MAX: usize = 4 * COPIES_MAX;
/// Passes that follow a restore. A container that was starting during the restore, or that stops slowly,
/// needs more than one.
const BUSY_PASSES: u32 = 40;
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// A pass reads all processes, so the removal of directories causes only one in this time.
const CALM_INTERVAL: Duration = Duration::from_secs(20);

pub(super) struct RestoreWatch {
    backend: Arc<dyn Backend>,
    /// The top inode of each recent restore, and when this node applied it. The newest comes last.
    restored: Mutex<VecDeque<(Ino, Moment)>>,
    has_restored: Notify,
    /// A directory may have been removed since the last pass.
    has_removed: AtomicBool,
}

impl RestoreWatch {
    pub(super) fn new(backend: Arc<dyn Backend>) -> Arc<Self> {
        Arc::new(Self {
            backend,
            restored: Mutex::default(),
            has_restored: Notify::new(),
            // This causes a first pass, because the last daemon may have ended before it dealt with all
            // applications.
            has_removed: AtomicBool::new(true),
        })
    }

    /// Runs the passes until it is dropped.
    pub(super) async fn run(self: Arc<Self>, rescue: Arc<ApplicationRescue>, volumes: Arc<Volumes>) {
        let mut search = ReplacedFileSearch::new(rescue, Arc::clone(&self) as Arc<dyn FileFates>);
        let mut busy_passes = 0_u32;
        // The worst fate of any application's file in the last pass.
        let mut worst = FileFate::Present;
        loop {
            let is_restore = tokio::select! {
                biased;
                () = self.has_restored.notified() => true,
                () = task::next_round(if busy_passes > 0 { BUSY_INTERVAL } else { CALM_INTERVAL }) => false,
            };
            busy_passes = if is_restore {
                BUSY_PASSES
            } else {
                busy_passes.saturating_sub(1)
            };

            // A restored volume has a new directory, so the lock of an exclusive volume must move there.
            if is_restore && let Err(error) = volumes.move_locks_to_restored().await {
                tracing::warn!(%error, "cannot take the lock of a restored volume yet");
            }

            if self.has_removed.swap(false, Ordering::Relaxed)
                || busy_passes > 0
                || worst != FileFate::Present
            {
                let last = self.restored.lock().back().copied();
                // If another restore comes during this pass, its pause has the same id, and must last until
                // its own pass.
                let resume = || {
                    let is_newest = is_restore && self.restored.lock().back() == last.as_ref();
                    if is_newest {
                        _ = self.backend.resume_changes(PAUSE_ID);
                    }
                };
                worst = search.pass(is_restore, resume).await;
            }
        }
    }

    /// The inode of each name in `path`, up to the first name that is missing. The path begins at the tree's
    /// root.
    fn inodes_along(&self, path: &Path) -> Vec<Ino> {
        let reader = self.backend.reader();
        let inodes = path.iter().skip(1).scan(ROOT_INO, |at, name| {
            *at = reader.lookup(*at, name.as_encoded_bytes()).ok()??.ino;
            Some(*at)
        });
        inodes.collect()
    }

    /// Whether `ino` is `top`, or lies below it. Only directories know their parent. So another file counts
    /// only if `top` is the root of its project, the tree (such as a volume) in which its use is counted.
    fn is_below(&self, ino: Ino, top: Ino) -> Result<bool, KvError> {
        let reader = self.backend.reader();
        let Some(inode) = reader.inode(ino)? else {
            return Ok(false);
        };
        if inode.kind == FileKind::Directory {
            return contains_any(&reader, top, &[ino]);
        }

        let project = reader.project(inode.project)?;
        Ok(ino == top || project.is_some_and(|project| project.root == top))
    }

    /// What has become of an inode that an application uses. A restore or a removal of a whole tree does not
    /// touch each inode: it changes the kind of the tree's project.
    fn fate(&self, ino: Ino) -> Result<FileFate, KvError> {
        let reader = self.backend.reader();
        let Some(inode) = reader.inode(ino)? else {
            return Ok(FileFate::Removed);
        };
        Ok(match reader.project(inode.project)?.map(|project| project.kind) {
            // A hard link outside of the tree may still name the file.
            _ if inode.nlink > 0 && inode.may_have_outside_name() => FileFate::Present,
            Some(ProjectKind::Replaced) => FileFate::Replaced,
            Some(ProjectKind::Removed) => FileFate::Removed,
            // Only a directory counts as removed. Editors replace single files all the time, also those that
            // a container has bound.
            _ if inode.nlink == 0 && inode.kind == FileKind::Directory => FileFate::Removed,
            _ => FileFate::Present,
        })
    }
}

impl FileFates for RestoreWatch {
    fn of_inode(&self, inode: u64) -> FileFate {
        self.fate(inode).unwrap_or(FileFate::Present)
    }

    fn restored_at(&self, path: &Path) -> Option<Moment> {
        let restored = self.restored.lock().clone();
        self.inodes_along(path)
            .into_iter()
            .filter_map(|ino| Some(restored.iter().find(|(top, _)| *top == ino)?.1))
            .max()
    }

    fn path_of_volume(&self, name: &str) -> Option<PathBuf> {
        let volume = self.backend.reader().volume(name).ok()??;
        Some(Path::new("/").join(volume.options.path_for(name)))
    }

    fn lies_in(&self, inode: u64, path: &Path) -> bool {
        let along = self.inodes_along(path);
        // `path` has one more component than names: the leading `/`.
        let path_exists = along.len() + 1 == path.iter().count();
        path_exists
            && along
                .last()
                .is_some_and(|top| self.is_below(inode, *top).unwrap_or(false))
    }
}

impl Observer for RestoreWatch {
    /// Pauses changes before the restored files become visible, so that no application with an old file can
    /// write among them.
    fn applying(&self, events: &[Event]) {
        if events.iter().any(|event| matches!(event, Event::Restored { .. })) {
            self.backend.pause_changes(PAUSE_ID, PAUSE_TIME_MAX);
        }
    }

    fn applied(&self, _index: u64, events: &[Event]) {
        for event in events {
            match event {
                Event::Restored { ino } => {
                    let mut restored = self.restored.lock();
                    restored.push_back((*ino, SystemClock.monotonic()));
                    if restored.len() > RESTORED_KEPT_MAX {
                        restored.pop_front();
                    }
                    self.has_restored.notify_one();
                }
                Event::Entry {
                    entry,
                    is_removed: true,
                    ..
                } if entry.kind == FileKind::Directory => {
                    self.has_removed.store(true, Ordering::Relaxed);
                }
                // A Raft snapshot has replaced the whole state, and may have removed any directory.
                Event::Reset => self.has_removed.store(true, Ordering::Relaxed),
                _ => {}
            }
        }
    }
}

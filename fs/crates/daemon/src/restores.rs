//! Tells the applications' rescue which files a restore has replaced, and when to look for their users.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_backend::Backend;
use bramble_base::task;
use bramble_processes::{ApplicationRescue, FileFate, FileFates, ReplacedSearch};
use bramble_volumes::{Volumes, contains_any};
use parking_lot::Mutex;
use raftstore::clock::{Clock as _, Moment, SystemClock};
use raftstore::kv::KvError;
use raftstore::meta::{COPIES_MAX, Event, FileKind, Ino, Observer, ProjectKind, ROOT_INO};
use tokio::sync::Notify;

/// The ids of the pauses for snapshots begin with the id of a node.
const PAUSE_ID: u64 = 1;
/// Applications wait at most so long for the end of those that still write to replaced files.
const PAUSE_TIME_MAX: Duration = Duration::from_secs(5);
const RESTORED_KEPT_MAX: usize = 4 * COPIES_MAX;
/// A container that was starting during the restore, or that stops slowly, needs further passes.
const BUSY_PASSES: u32 = 40;
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// A pass reads all processes, so the removal of directories causes only one in this time.
const CALM_INTERVAL: Duration = Duration::from_secs(20);

pub(super) struct RestoreWatch {
    backend: Arc<dyn Backend>,
    /// The top inodes of the last restores.
    restored: Mutex<VecDeque<(Ino, Moment)>>,
    has_restored: Notify,
    has_removed: AtomicBool,
}

impl RestoreWatch {
    pub(super) fn new(backend: Arc<dyn Backend>) -> Arc<Self> {
        Arc::new(Self {
            backend,
            restored: Mutex::default(),
            has_restored: Notify::new(),
            // The last daemon may have left applications behind.
            has_removed: AtomicBool::new(true),
        })
    }

    pub(super) async fn run(self: Arc<Self>, rescue: Arc<ApplicationRescue>, volumes: Arc<Volumes>) {
        let mut search = ReplacedSearch::new(rescue, Arc::clone(&self) as Arc<dyn FileFates>);
        let (mut busy_passes, mut worst) = (0_u32, FileFate::Present);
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
            if is_restore && let Err(error) = volumes.move_locks_to_restored().await {
                tracing::warn!(%error, "cannot take the lock of a restored volume yet");
            }
            if self.has_removed.swap(false, Ordering::Relaxed)
                || busy_passes > 0
                || worst != FileFate::Present
            {
                let last = self.restored.lock().back().copied();
                // The pause of a later restore must last until its own pass.
                let resume = || {
                    _ = (is_restore && self.restored.lock().back() == last.as_ref())
                        && self.backend.resume_changes(PAUSE_ID)
                };
                worst = search.pass(is_restore, resume).await;
            }
        }
    }

    /// Ends at the first name that is missing. The path begins at the tree's root.
    fn inodes_along(&self, path: &Path) -> Vec<Ino> {
        let reader = self.backend.reader();
        let inodes = path.iter().skip(1).scan(ROOT_INO, |at, name| {
            *at = reader.lookup(*at, name.as_encoded_bytes()).ok()??.ino;
            Some(*at)
        });
        inodes.collect()
    }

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

    fn fate(&self, ino: Ino) -> Result<FileFate, KvError> {
        let reader = self.backend.reader();
        let Some(inode) = reader.inode(ino)? else {
            return Ok(FileFate::Removed);
        };
        Ok(match reader.project(inode.project)?.map(|project| project.kind) {
            _ if inode.nlink > 0 && inode.may_have_outside_name() => FileFate::Present,
            Some(ProjectKind::Replaced) => FileFate::Replaced,
            Some(ProjectKind::Removed) => FileFate::Removed,
            // Editors replace a file that a container has bound all the time.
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
        let top = along.last().filter(|_| along.len() + 1 == path.iter().count());
        top.is_some_and(|top| self.is_below(inode, *top).unwrap_or(false))
    }
}

impl Observer for RestoreWatch {
    /// An application with an old file could write beside it through an absolute path, as SQLite does with its journal.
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
                Event::Reset => self.has_removed.store(true, Ordering::Relaxed),
                _ => {}
            }
        }
    }
}

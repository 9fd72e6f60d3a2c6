//! Makes the events for one change. If a replay is not safe, watchers get the nearest event that is.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use libc::{
    IN_ATTRIB, IN_CLOSE_WRITE, IN_CREATE, IN_DELETE, IN_MODIFY, IN_MOVE_SELF, IN_MOVED_FROM, IN_MOVED_TO,
};
use raftstore::kv::KvError;
use raftstore::meta::{Dirent, FileKind, Ino, ROOT_INO};
use tokio::runtime::Handle;

use super::changes::NameChange;
use super::index::WatchIndex;
use super::replay::{FIRST_PHANTOM, PHANTOM_FILE, ReplayStage};
use super::writers::wait_on;
use super::{EntryPath, MountHost, Replay, ReplayError, SCRATCH_NAME};
use crate::Vfs;
use crate::execution::ELF_MAGIC;

/// A program can look the name up between the check and the call, or have its file open for a moment.
const REPLAY_TRIES: u32 = 4;
const OPEN_PAUSE: Duration = Duration::from_millis(5);
/// A check for anchors counts for this long.
const UNANCHORED_TIME: Duration = Duration::from_millis(50);

pub(super) struct EventMaker {
    vfs: Arc<Vfs>,
    runtime: Handle,
    pub(super) host: Box<dyn MountHost>,
    pub(super) index: WatchIndex,
    last_phantom: Ino,
    /// A call was not possible, so watchers lack its event.
    pub(super) has_missed: bool,
}

impl EventMaker {
    pub(super) fn new(vfs: Arc<Vfs>, runtime: Handle, host: Box<dyn MountHost>) -> Self {
        Self {
            index: WatchIndex::new(vfs.backend.reader()),
            vfs,
            runtime,
            host,
            last_phantom: FIRST_PHANTOM,
            has_missed: false,
        }
    }

    pub(super) fn entry_at(&self, path: &EntryPath) -> Result<Option<Dirent>, KvError> {
        self.vfs.backend.reader().lookup(path.parent, &path.name)
    }

    /// Returns the names that have got no event.
    pub(super) fn name_change(&mut self, change: NameChange) -> Result<Vec<EntryPath>, KvError> {
        let NameChange { entry, from, to } = change;
        let is_directory = entry.kind == FileKind::Directory;
        let mut missed = Vec::new();
        if let (Some(from), Some(to)) = (&from, &to) {
            if self.moved(entry, from, to)? {
                return Ok(missed);
            }
            missed.push(to.clone());
        }
        if let Some(path) = from.filter(|path| self.index.wants(path.parent, IN_DELETE)) {
            let subject = self.phantom(entry.kind);
            let delete = Replay::Delete {
                path: path.clone(),
                is_directory,
            };
            if self.anchors_moved_inode(entry, &path)? || !self.replay(&delete, subject)? {
                missed.push(path);
            }
        }
        if let Some(path) = to.filter(|path| self.index.wants(path.parent, IN_CREATE)) {
            // The kernel puts a real directory back, with the names below it.
            let is_real = is_directory && self.is_cached_at(entry, &path)?;
            let subject = if is_real {
                entry.ino
            } else {
                self.phantom(entry.kind)
            };
            if !self.replay(
                &Replay::Create {
                    path: path.clone(),
                    is_directory,
                },
                subject,
            )? {
                missed.push(path);
            }
        }
        Ok(missed)
    }

    fn moved(&mut self, entry: Dirent, from: &EntryPath, to: &EntryPath) -> Result<bool, KvError> {
        let wanted = [
            (from.parent, IN_MOVED_FROM),
            (to.parent, IN_MOVED_TO),
            (entry.ino, IN_MOVE_SELF),
        ];
        if !wanted.iter().any(|(ino, event)| self.index.wants(*ino, *event)) {
            return Ok(true);
        }
        let (mut from, mut to) = (from.clone(), to.clone());
        if self.is_cached_at(entry, &to)?
            && self.replay(
                &Replay::Move {
                    from: from.clone(),
                    to: to.clone(),
                },
                entry.ino,
            )?
        {
            return Ok(true);
        }
        if self.anchors_moved_inode(entry, &from)? {
            return Ok(false);
        }
        // A directory that nobody watches may be gone by now.
        let unwatched = [&mut from, &mut to]
            .into_iter()
            .find(|path| !self.index.is_watched(path.parent));
        if let Some(path) = unwatched.filter(|_| !self.index.is_watched(ROOT_INO)) {
            (path.parent, path.name) = (ROOT_INO, SCRATCH_NAME.into());
        }
        let subject = self.phantom(entry.kind);
        self.replay(&Replay::Move { from, to }, subject)
    }

    fn is_cached_at(&self, entry: Dirent, path: &EntryPath) -> Result<bool, KvError> {
        Ok(self.vfs.kernel_has(entry.ino) && self.entry_at(path)?.is_some_and(|now| now.ino == entry.ino))
    }

    /// Whether programs may still use the inode through its old name, while it lives on under another.
    fn anchors_moved_inode(&mut self, entry: Dirent, old: &EntryPath) -> Result<bool, KvError> {
        Ok(self.vfs.kernel_has(entry.ino)
            && self
                .vfs
                .backend
                .reader()
                .inode(entry.ino)?
                .is_some_and(|inode| inode.nlink > 0)
            && self.host.is_anchor(&old.name))
    }

    /// Makes those of IN_MODIFY, IN_ATTRIB and IN_CLOSE_WRITE that are in `events`.
    pub(super) fn touch(
        &mut self,
        ino: Ino,
        kind: FileKind,
        path: &EntryPath,
        events: u32,
    ) -> Result<(), KvError> {
        for (event, replay) in [
            (IN_MODIFY, Replay::Modify(path.clone())),
            (IN_ATTRIB, Replay::Attrib(path.clone())),
            (IN_CLOSE_WRITE, Replay::CloseWrite(path.clone())),
        ] {
            let is_wanted =
                self.index.wants(path.parent, event & events) || self.index.wants(ino, event & events);
            if is_wanted && !(event == IN_CLOSE_WRITE && self.may_be_started(ino)?) {
                let subject = self.phantom(kind);
                self.replay(&replay, subject)?;
            }
        }
        Ok(())
    }

    /// A program cannot start while a replay has its file open for writing.
    fn may_be_started(&self, ino: Ino) -> Result<bool, KvError> {
        let inode = self.vfs.backend.reader().inode(ino)?;
        if inode.is_none_or(|inode| inode.mode & 0o111 == 0) || !self.vfs.kernel_has(ino) {
            return Ok(false);
        }
        let vfs = Arc::clone(&self.vfs);
        let head = wait_on(&self.runtime, async move { vfs.read(ino, 0, 4).await.ok() }).flatten();
        Ok(head.is_none_or(|head| head.starts_with(b"#!") || head.starts_with(ELF_MAGIC)))
    }

    /// Makes the call if the kernel has the inode.
    pub(super) fn update_cache(&mut self, ino: Ino, replay: &Replay) -> Result<(), KvError> {
        if self.vfs.kernel_has(ino) {
            self.replay(replay, ino)?;
        }
        Ok(())
    }

    fn phantom(&mut self, kind: FileKind) -> Ino {
        if kind != FileKind::Directory {
            return PHANTOM_FILE;
        }
        self.last_phantom += 1;
        self.last_phantom
    }

    /// Returns whether the kernel has made the event.
    fn replay(&mut self, replay: &Replay, subject: Ino) -> Result<bool, KvError> {
        let outcome = self.try_replay(replay, subject);
        *self.vfs.replay.stage.lock() = None;
        outcome
    }

    fn try_replay(&mut self, replay: &Replay, subject: Ino) -> Result<bool, KvError> {
        for attempt in 0..REPLAY_TRIES {
            let mut unanchored = Vec::new();
            for path in replay.changed_paths().into_iter().flatten() {
                if let Some(entry) = self
                    .entry_at(path)?
                    .filter(|entry| self.vfs.kernel_has(entry.ino))
                {
                    if self.host.is_anchor(&path.name) {
                        return Ok(false);
                    }
                    unanchored.push(entry.ino);
                }
            }
            // /proc would call an open file deleted. A program that watches its file wants to see it move.
            let is_followed = |ino: Ino| ino == subject && self.index.is_watched(ino);
            if unanchored
                .iter()
                .any(|ino| self.vfs.locks.handles_of(*ino) > 0 && !is_followed(*ino))
            {
                std::thread::sleep(OPEN_PAUSE);
                continue;
            }
            let stage = ReplayStage {
                replay: replay.clone(),
                subject,
                unanchored,
                unanchored_until: self.vfs.clock.monotonic() + UNANCHORED_TIME,
                invented: Vec::new(),
            };
            for path in replay.paths().filter(|_| attempt > 0) {
                // The next call shows whether this has helped.
                let _ = self.call(&stage, &Replay::Revalidate(path.clone()));
            }
            match self.call(&stage, replay) {
                Ok(()) => return Ok(true),
                Err(ReplayError::Failed(error)) => {
                    tracing::debug!(?replay, %error, "a replayed call has failed")
                }
                Err(ReplayError::Unavailable(_)) => break,
            }
        }
        Ok(false)
    }

    fn call(&mut self, stage: &ReplayStage, replay: &Replay) -> Result<(), ReplayError> {
        *self.vfs.replay.stage.lock() = Some(stage.clone());
        let outcome = self.host.call(replay);
        self.vfs.replay.sized.send_replace(None);
        let is_unavailable = matches!(outcome, Err(ReplayError::Unavailable(_)));
        self.has_missed |= is_unavailable;
        let was_unavailable = self
            .vfs
            .orphans
            .cannot_evict
            .swap(is_unavailable, Ordering::Relaxed);
        if let (Err(error), true, false) = (&outcome, is_unavailable, was_unavailable) {
            tracing::warn!(%error, "inotify misses the changes of other nodes, and only open files outlive their names");
        }
        outcome
    }
}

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
use super::moves::parking_name;
use super::replay::{FIRST_PHANTOM, PHANTOM_FILE, ReplayStage};
use super::writers::wait_on;
use super::{EntryPath, MountHost, RemoteChanges, Replay, ReplayError, SCRATCH_NAME};
use crate::Vfs;
use crate::execution::ELF_MAGIC;

/// An application can look the name up between the check and the call, or have its file open for a moment.
pub(super) const REPLAY_TRIES: u32 = 8;
/// After this many tries, the name counts as being in constant use.
const PATIENT_TRIES: u32 = 4;
pub(super) const REPLAY_PAUSE: Duration = Duration::from_millis(5);
/// A check for mounts counts for this long.
const UNMOUNTED_TIME: Duration = Duration::from_millis(50);

pub(super) struct EventMaker {
    pub(super) vfs: Arc<Vfs>,
    pub(super) changes: Arc<RemoteChanges>,
    runtime: Handle,
    pub(super) host: Box<dyn MountHost>,
    pub(super) index: WatchIndex,
    last_phantom: Ino,
    /// A call was not possible, so watchers lack its event.
    pub(super) has_missed: bool,
}

impl EventMaker {
    pub(super) fn new(
        vfs: Arc<Vfs>,
        changes: Arc<RemoteChanges>,
        runtime: Handle,
        host: Box<dyn MountHost>,
    ) -> Self {
        Self {
            index: WatchIndex::new(vfs.backend.reader()),
            vfs,
            changes,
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
            if self.is_mounted_file(entry, &path)? || !self.replay(&delete, subject)? {
                missed.push(path);
            }
        }
        if let Some(path) = to.filter(|path| self.index.wants(path.parent, IN_CREATE)) {
            let subject = self.phantom(entry.kind);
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
        let moves_real_inode = if entry.kind == FileKind::Directory {
            // It has its old name for a moment, where an application's lookup would drop its mounts.
            self.index.wants(entry.ino, IN_MOVE_SELF)
                && self.is_cached_at(entry.ino, &to)?
                && !self.is_mounted(&to)?
        } else {
            self.is_cached_file(entry)?
        };
        if moves_real_inode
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
        if self.is_mounted_file(entry, &from)? {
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

    pub(super) fn is_cached_at(&self, ino: Ino, path: &EntryPath) -> Result<bool, KvError> {
        Ok(self.vfs.kernel_has(ino) && self.is_at(ino, path)?)
    }

    pub(super) fn is_at(&self, ino: Ino, path: &EntryPath) -> Result<bool, KvError> {
        Ok(self.entry_at(path)?.is_some_and(|entry| entry.ino == ino))
    }

    /// Whether the kernel has this inode, which is no directory and still has a name.
    fn is_cached_file(&self, entry: Dirent) -> Result<bool, KvError> {
        Ok(entry.kind != FileKind::Directory
            && self.vfs.kernel_has(entry.ino)
            && self
                .vfs
                .backend
                .reader()
                .inode(entry.ino)?
                .is_some_and(|inode| inode.nlink > 0))
    }

    /// Whether a mount still uses the old name of a file that lives on under another.
    pub(super) fn is_mounted_file(&mut self, entry: Dirent, old: &EntryPath) -> Result<bool, KvError> {
        Ok(self.is_cached_file(entry)? && self.is_mounted(old)?)
    }

    /// Whether the name may be in the path of a mount.
    fn is_mounted(&mut self, path: &EntryPath) -> Result<bool, KvError> {
        let Some(mounts) = self.host.mounted_paths() else {
            return Ok(true);
        };
        let (reader, wanted) = (self.vfs.backend.reader(), String::from_utf8_lossy(&path.name));
        for mount in mounts.iter().filter(|mount| mount.contains(&*wanted)) {
            // `None` once the kernel's path has left the tree.
            let mut parent = Some(ROOT_INO);
            for name in mount.split('/').filter(|name| !name.is_empty()) {
                if name == wanted && parent.is_none_or(|parent| parent == path.parent) {
                    return Ok(true);
                }
                if let Some(known) = parent {
                    parent = reader.lookup(known, name.as_bytes())?.map(|entry| entry.ino);
                }
            }
        }
        Ok(false)
    }

    /// Makes those of IN_MODIFY, IN_ATTRIB and IN_CLOSE_WRITE that are in `events`. Returns false if one has failed.
    /// `ino` is [`PHANTOM_FILE`] for a name that is free.
    pub(super) fn touch(&mut self, ino: Ino, path: &EntryPath, mut events: u32) -> Result<bool, KvError> {
        let wants = |index: &WatchIndex, events| index.wants(path.parent, events) || index.wants(ino, events);
        let is_binary = wants(&self.index, events & IN_CLOSE_WRITE) && self.may_be_started(ino)?;
        if is_binary {
            // A phantom's close does not reach the file's own watchers, and is not possible while the binary runs.
            events = events & !IN_CLOSE_WRITE | IN_ATTRIB;
        }
        let mut is_done = true;
        for (event, replay) in [
            (IN_MODIFY, Replay::Modify(path.clone())),
            (IN_ATTRIB, Replay::Attrib(path.clone())),
            (IN_CLOSE_WRITE, Replay::CloseWrite(path.clone())),
        ] {
            if wants(&self.index, event & events) {
                is_done &= self.replay(&replay, ino)?;
            }
        }
        if is_binary && !path.name.is_empty() {
            is_done &= self.replay(&Replay::ClosePhantom(path.clone()), PHANTOM_FILE)?;
        }
        Ok(is_done)
    }

    /// A binary cannot start while a replay has its file open for writing.
    fn may_be_started(&self, ino: Ino) -> Result<bool, KvError> {
        if ino == PHANTOM_FILE
            || !self.vfs.kernel_has(ino)
            || self
                .vfs
                .backend
                .reader()
                .inode(ino)?
                .is_none_or(|inode| inode.mode & 0o111 == 0)
        {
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
        for path in replay.paths() {
            if self.vfs.backend.reader().is_hidden(path.parent, &path.name)? {
                return Ok(true);
            }
        }
        for attempt in 0..REPLAY_TRIES {
            self.follow_moves()?;
            if let Some(is_made) = self.try_replay(replay, subject, attempt)? {
                return Ok(is_made);
            }
        }
        Ok(false)
    }

    /// `None` if another attempt may succeed.
    fn try_replay(&mut self, replay: &Replay, subject: Ino, attempt: u32) -> Result<Option<bool>, KvError> {
        let mut stage = ReplayStage::new(replay.clone(), subject);
        let (mut directories, mut lookups) = (Vec::new(), Vec::new());
        for path in replay.changed_paths().into_iter().flatten() {
            let Some(Dirent { ino, kind, .. }) = self
                .entry_at(path)?
                .filter(|entry| self.vfs.kernel_has(entry.ino))
            else {
                continue;
            };
            if kind == FileKind::Directory {
                directories.push((ino, path.clone()));
                let name = self.vfs.backend.reader().inode(ino)?.as_ref().map(parking_name);
                lookups.extend(name.map(|name| EntryPath { name, ..*path }));
                // Applications that keep looking the name up end each parking.
                if attempt < PATIENT_TRIES || self.is_mounted(path)? {
                    continue;
                }
            } else if self.is_mounted(path)? {
                return Ok(Some(false));
            } else if self.vfs.locks.handles_of(ino) > 0 && !(ino == subject && self.index.is_watched(ino)) {
                // /proc would call an open file deleted. But an application that watches its file wants to see it move.
                std::thread::sleep(REPLAY_PAUSE);
                return Ok((attempt + 1 >= PATIENT_TRIES).then_some(false));
            }
            stage.droppable.push(ino);
        }
        stage.droppable_until = self.vfs.clock.monotonic() + UNMOUNTED_TIME;
        // The last attempt may have failed because the kernel has answered from its cache.
        lookups.extend(replay.paths().filter(|_| attempt > 0).cloned());
        let is_made = self.perform(stage, lookups);
        self.put_back(directories)?;
        Ok((is_made || self.is_unavailable()).then_some(is_made))
    }

    /// Makes the kernel ask for a name. Returns whether it has found an inode.
    pub(super) fn look_up(&mut self, path: EntryPath) -> bool {
        self.perform(
            ReplayStage::new(Replay::Revalidate(path), PHANTOM_FILE),
            Vec::new(),
        )
    }

    pub(super) fn is_unavailable(&self) -> bool {
        self.vfs.orphans.cannot_evict.load(Ordering::Relaxed)
    }

    /// Makes the call of `stage`, after the kernel has asked for the names in `lookups`.
    fn perform(&mut self, stage: ReplayStage, lookups: Vec<EntryPath>) -> bool {
        let replay = stage.replay.clone();
        *self.vfs.replay.stage.lock() = Some(stage);
        for path in lookups {
            // The last call shows whether this has helped.
            let _ = self.call(&Replay::Revalidate(path));
        }
        let outcome = self.call(&replay);
        *self.vfs.replay.stage.lock() = None;
        outcome
            .inspect_err(|error| tracing::debug!(?replay, %error, "a replayed call has failed"))
            .is_ok()
    }

    fn call(&mut self, replay: &Replay) -> Result<(), ReplayError> {
        if let Some(stage) = &mut *self.vfs.replay.stage.lock() {
            stage.invented.clear();
        }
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

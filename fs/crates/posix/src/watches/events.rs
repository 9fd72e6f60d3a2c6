//! Makes the inotify events for one change of another node.
//!
//! The kernel makes events only for calls on its own mount. So a helper process *replays* the change as a
//! system call there, and the daemon confirms the call without changing anything (`replay.rs`). The metadata
//! already shows the state after the change, so the daemon must lie to that process: for an unlink, it claims
//! that the name still exists. The inode that the call acts on, its *subject*, is mostly a *phantom* that
//! only this process sees.
//!
//! **Danger.** If a lookup contradicts a name in its cache, the kernel drops that name. That detaches all
//! mounts on or below the name, and `/proc` calls an open file with that name deleted. So before a call gets
//! an invented answer for a name whose real inode the kernel has:
//!
//! - A directory is *parked*: the kernel is made to move it to a temporary name, with its mounts, and back
//!   afterwards (`moves.rs`). If applications keep moving it back, it may be dropped, but only if it has no
//!   mounts.
//! - A file cannot be parked. Its name may be dropped only if it has no mount and is not open. The exception
//!   is an open file that has a watch of its own, and is the subject of the call.
//!
//! A replay must also not keep a binary from starting, by having it open for writing.
//!
//! The checks for mounts and open files lock nothing, so their result can become wrong. The daemon therefore
//! accepts it only for [`UNMOUNTED_TIME`], and refuses a later call. That makes the race short, but does not
//! exclude it.
//!
//! If a replay is not safe, watchers get the nearest safe substitute. A move becomes a delete and a create.
//! If those fail too, the caller (`announcer.rs`) gives the name's present inode, or its directory, other
//! events.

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

/// The most attempts of a replay. One fails if an application looks the name up between the check and the
/// call, or has its file open for a moment.
pub(super) const REPLAY_TRIES: u32 = 8;
/// After this many attempts, the name counts as being in constant use. A directory without mounts is then
/// dropped from the kernel's cache, and an open file gets no replay.
const PATIENT_TRIES: u32 = 4;
pub(super) const REPLAY_PAUSE: Duration = Duration::from_millis(5);
/// How long the result that a name has no mount stays valid. A slower call is refused, and checks again.
const UNMOUNTED_TIME: Duration = Duration::from_millis(50);

/// Chooses and makes the replayed calls. It belongs to the announcer's thread, and its methods block.
pub(super) struct EventMaker {
    pub(super) vfs: Arc<Vfs>,
    pub(super) changes: Arc<RemoteChanges>,
    runtime: Handle,
    pub(super) host: Box<dyn MountHost>,
    pub(super) index: WatchIndex,
    /// The number of the last phantom directory.
    last_phantom: Ino,
    /// The replaying process was unavailable for a call, so watchers lack its event.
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

    /// Makes the events for a creation, a removal or a rename. Returns the names that have not got their
    /// event.
    pub(super) fn name_change(&mut self, change: NameChange) -> Result<Vec<EntryPath>, KvError> {
        let NameChange { entry, from, to } = change;
        let is_directory = entry.kind == FileKind::Directory;
        let mut missed = Vec::new();
        if let (Some(from), Some(to)) = (&from, &to) {
            if self.replay_move(entry, from, to)? {
                return Ok(missed);
            }
            missed.push(to.clone());
        }

        // A move that could not be replayed becomes a delete and a create.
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

    /// Replays a rename. Returns true if watchers have got its events, or want none.
    fn replay_move(&mut self, entry: Dirent, from: &EntryPath, to: &EntryPath) -> Result<bool, KvError> {
        let wanted = [
            (from.parent, IN_MOVED_FROM),
            (to.parent, IN_MOVED_TO),
            (entry.ino, IN_MOVE_SELF),
        ];
        if !wanted.iter().any(|(ino, event)| self.index.wants(*ino, *event)) {
            return Ok(true);
        }

        // Only a move of the real inode reaches its own watchers (IN_MOVE_SELF).
        let mut from = from.clone();
        let mut to = to.clone();
        let moves_real_inode = if entry.kind == FileKind::Directory {
            // For this replay, the kernel has the directory under its old name for a moment. If an
            // application looked that name up then, the kernel would drop the directory with its mounts.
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

        // Otherwise a phantom moves, which makes the kernel drop whatever it has cached under the old name.
        if self.is_mounted_file(entry, &from)? {
            return Ok(false);
        }
        // A directory that nobody watches may be gone by now. So that side of the move uses a scratch name in
        // the root, unless a watcher of the root would see it.
        let unwatched = [&mut from, &mut to]
            .into_iter()
            .find(|path| !self.index.is_watched(path.parent));
        if let Some(path) = unwatched
            && !self.index.is_watched(ROOT_INO)
        {
            path.parent = ROOT_INO;
            path.name = SCRATCH_NAME.into();
        }
        let subject = self.phantom(entry.kind);
        self.replay(&Replay::Move { from, to }, subject)
    }

    /// Whether the kernel has the inode, under any name, and the metadata has it at `path`.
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

    /// Whether the name may be in the path of a mount, or of the source of a bind mount. True if in doubt.
    fn is_mounted(&mut self, path: &EntryPath) -> Result<bool, KvError> {
        let Some(mounts) = self.host.mounted_paths() else {
            return Ok(true);
        };
        let reader = self.vfs.backend.reader();
        let wanted = String::from_utf8_lossy(&path.name);
        for mount in mounts.iter().filter(|mount| mount.contains(&*wanted)) {
            // Walk the mount's path through the metadata. The path is from the kernel's cache, and may have a
            // name that is gone. From there on, `parent` is `None`, and an equal name in any directory
            // counts.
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

    /// Makes those of IN_MODIFY, IN_ATTRIB and IN_CLOSE_WRITE that are in `events`. Returns false if one has
    /// failed. `ino` is [`PHANTOM_FILE`] for a name that is free.
    pub(super) fn touch(&mut self, ino: Ino, path: &EntryPath, mut events: u32) -> Result<bool, KvError> {
        let wants = |index: &WatchIndex, events| index.wants(path.parent, events) || index.wants(ino, events);
        // IN_CLOSE_WRITE needs an open for writing, during which an exec of the file would fail with ETXTBSY.
        // So for an executable, a phantom under its name is closed instead.
        let may_be_started = wants(&self.index, events & IN_CLOSE_WRITE) && self.may_be_started(ino)?;
        if may_be_started {
            // A phantom's close does not reach the file's own watchers, and is not possible while the binary
            // runs and keeps its name in use. So IN_ATTRIB is made on the real file as well.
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

        if may_be_started && !path.name.is_empty() {
            is_done &= self.replay(&Replay::ClosePhantom(path.clone()), PHANTOM_FILE)?;
        }
        Ok(is_done)
    }

    /// Whether an application may be about to run the file: the kernel has it, it is executable, and it
    /// begins like a script or an ELF binary. True also if its first bytes cannot be read.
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

    /// Makes a call that only corrects the kernel's cache, if the kernel has the inode.
    pub(super) fn update_cache(&mut self, ino: Ino, replay: &Replay) -> Result<(), KvError> {
        if self.vfs.kernel_has(ino) {
            self.replay(replay, ino)?;
        }
        Ok(())
    }

    /// A phantom of this kind. All files share one. The kernel allows a directory only one name, so each
    /// directory needs its own.
    fn phantom(&mut self, kind: FileKind) -> Ino {
        if kind != FileKind::Directory {
            return PHANTOM_FILE;
        }
        self.last_phantom += 1;
        self.last_phantom
    }

    /// Replays a call on `subject`, in several attempts. Returns whether the kernel has made the event. A
    /// hidden name, that of the snapshots' directory, needs no event and counts as done.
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

    /// One attempt. Returns whether the kernel has made the event, or `None` if another attempt may succeed.
    fn try_replay(&mut self, replay: &Replay, subject: Ino, attempt: u32) -> Result<Option<bool>, KvError> {
        let mut stage = ReplayStage::new(replay.clone(), subject);
        let mut directories = Vec::new();
        let mut lookups = Vec::new();

        // Protect each real inode that the kernel has under a name for which the call gets an invented
        // answer.
        for path in replay.changed_paths().into_iter().flatten() {
            let Some(Dirent { ino, kind, .. }) = self
                .entry_at(path)?
                .filter(|entry| self.vfs.kernel_has(entry.ino))
            else {
                continue;
            };
            if kind == FileKind::Directory {
                // A lookup of the directory's parking name moves it out of the way.
                directories.push((ino, path.clone()));
                let name = self.vfs.backend.reader().inode(ino)?.as_ref().map(parking_name);
                lookups.extend(name.map(|name| EntryPath { name, ..*path }));
                // An application's lookup of the real name moves the directory back. If that keeps happening,
                // let the kernel drop the directory, unless it has mounts.
                if attempt < PATIENT_TRIES || self.is_mounted(path)? {
                    continue;
                }
            } else if self.is_mounted(path)? {
                return Ok(Some(false));
            } else if self.vfs.locks.handles_of(ino) > 0 && !(ino == subject && self.index.is_watched(ino)) {
                // The file is open, and `/proc` would call it deleted, so wait for its close. The exception
                // above is for an application that watches its own file, and wants to see it move.
                std::thread::sleep(REPLAY_PAUSE);
                return Ok((attempt + 1 >= PATIENT_TRIES).then_some(false));
            }
            stage.droppable.push(ino);
        }
        stage.droppable_until = self.vfs.clock.monotonic() + UNMOUNTED_TIME;

        if attempt > 0 {
            // The last attempt may have failed because the kernel has answered from its cache.
            lookups.extend(replay.paths().cloned());
        }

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

    /// Whether the last call has found that the replaying process cannot work at all. That process also
    /// evicts the names of removed files, so the flag is shared with `kernel_inodes.rs`.
    pub(super) fn is_unavailable(&self) -> bool {
        self.vfs.orphans.cannot_evict.load(Ordering::Relaxed)
    }

    /// Makes the call of `stage`, after the kernel has asked for the names in `lookups`. The stage tells
    /// `replay.rs` meanwhile which answers to give. Returns whether the call has succeeded.
    fn perform(&mut self, stage: ReplayStage, lookups: Vec<EntryPath>) -> bool {
        let replay = stage.replay.clone();
        *self.vfs.replay.stage.lock() = Some(stage);
        for path in lookups {
            // A failure is ignored. If it matters, the real call below fails too.
            let _ = self.call(&Replay::Revalidate(path));
        }
        let outcome = self.call(&replay);
        *self.vfs.replay.stage.lock() = None;
        outcome
            .inspect_err(|error| tracing::debug!(?replay, %error, "a replayed call has failed"))
            .is_ok()
    }

    /// Makes one system call, and notes whether the replaying process is available.
    fn call(&mut self, replay: &Replay) -> Result<(), ReplayError> {
        if let Some(stage) = &mut *self.vfs.replay.stage.lock() {
            stage.invented.clear();
        }
        let outcome = self.host.call(replay);
        // The kernel has the reply now, so answers with a newer size may follow.
        self.vfs.replay.sized.send_replace(None);

        let is_unavailable = matches!(outcome, Err(ReplayError::Unavailable(_)));
        self.has_missed |= is_unavailable;
        let was_unavailable = self
            .vfs
            .orphans
            .cannot_evict
            .swap(is_unavailable, Ordering::Relaxed);
        if let Err(error) = &outcome
            && is_unavailable
            && !was_unavailable
        {
            tracing::warn!(%error, "inotify misses the changes of other nodes, and only open files outlive their names");
        }
        outcome
    }
}

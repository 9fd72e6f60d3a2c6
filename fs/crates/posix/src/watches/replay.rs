//! Answers the kernel's requests for replayed calls. No function here changes the filesystem.
//!
//! To make an inotify event for a change of another node, a helper process repeats that change as a system
//! call on this mount: a *replay*. `fuse` recognises that process, and passes its requests here. The metadata
//! already shows the state after the change, so the lookups get *invented* answers: a name that the call
//! removes still exists, and one that it adds is missing. The inode under such a name is mostly a *phantom*,
//! which exists only in these answers. The [`ReplayStage`] says which call is in progress. The *announcer*,
//! the thread that makes the events, sets it, and runs one replay at a time.
//!
//! **Invariants.**
//!
//! - The kernel may cache none of these answers, so every other application asks again and gets the truth.
//! - An invented answer makes the kernel drop the real name, with all mounts below it. So it is given only if
//!   the kernel lacks the real inode, has *parked* it under a temporary name (`moves.rs`), or if a check has
//!   just found no mounts. Otherwise the lookup fails with `Refusal::Busy`. `fuse` turns each error into the
//!   one errno after which the kernel leaves its cache alone.
//! - A change of names is confirmed only if all its names have got invented answers.
//! - The size of a real file is current, because the kernel uses it for all applications. So this node takes
//!   the file's *lease*, which makes a writer on another node commit. Only a removed file that is not open
//!   needs none.

use std::sync::atomic::{AtomicBool, Ordering};

use bramble_backend::CachedAnswer;
use parking_lot::Mutex;
use raftstore::clock::Moment;
use raftstore::meta::{FileKind, Ino, Inode, ROOT_INO, Refusal};
use tokio::sync::watch;

use super::{EntryPath, Replay, SCRATCH_NAME, parked_directory};
use crate::vfs::present;
use crate::{FsError, Vfs};

/// A phantom is an inode that only replayed calls see. All files share this one.
pub const PHANTOM_FILE: Ino = Ino::MAX - 1;
/// The kernel allows a directory only one name, so each phantom directory gets its own number above this one.
pub(super) const FIRST_PHANTOM: Ino = 0xffff << 48;

/// The replay in progress.
#[derive(Debug)]
pub(super) struct ReplayStage {
    pub(super) replay: Replay,
    /// The inode that the call acts on: a phantom, or the real one.
    pub(super) subject: Ino,
    /// The kernel may drop its names of these inodes, because they had no mounts a moment ago.
    pub(super) droppable: Vec<Ino>,
    /// When that check for mounts becomes too old.
    pub(super) droppable_until: Moment,
    /// The kernel has these directories under their parking names.
    parked: Vec<Ino>,
    /// The names for which this call has got an invented answer.
    pub(super) invented: Vec<EntryPath>,
}

impl ReplayStage {
    pub(super) fn new(replay: Replay, subject: Ino) -> Self {
        Self {
            replay,
            subject,
            droppable: Vec::new(),
            droppable_until: Moment::START,
            parked: Vec::new(),
            invented: Vec::new(),
        }
    }
}

impl Replay {
    /// The name that the call takes from its real inode, and the name that it adds.
    pub(super) fn changed_paths(&self) -> [Option<&EntryPath>; 2] {
        match self {
            Self::Create { path, .. } => [None, Some(path)],
            Self::Delete { path, .. } | Self::ClosePhantom(path) => [Some(path), None],
            Self::Move { from, to } => [Some(from), Some(to)],
            _ => [None, None],
        }
    }

    /// The name of the file whose bytes or attributes the call pretends to change.
    fn touched_path(&self) -> Option<&EntryPath> {
        match self {
            Self::Modify(path) | Self::Attrib(path) | Self::CloseWrite(path) => Some(path),
            _ => None,
        }
    }

    /// All names for which the call makes events.
    pub(super) fn paths(&self) -> impl Iterator<Item = &EntryPath> {
        let paths = self.changed_paths().into_iter().chain([self.touched_path()]);
        paths.flatten().filter(|path| !path.name.is_empty())
    }
}

/// What the announcer's thread shares with the tasks that answer the kernel.
#[derive(Default)]
pub(crate) struct ReplayState {
    pub(super) stage: Mutex<Option<ReplayStage>>,
    /// The file whose size a replayed call is giving to the kernel.
    pub(super) sized: watch::Sender<Option<Ino>>,
    /// A removed directory whose `..` the last lookup has asked for. The kernel opens a directory only if it
    /// finds a path to it, so the next lookup finds this one under [`SCRATCH_NAME`].
    removed_directory: Mutex<Option<Ino>>,
    /// An application has resolved a path since the announcer last checked, so it may have added a watch.
    pub(super) has_path_walk: AtomicBool,
}

impl ReplayState {
    pub(crate) fn note_path_walk(&self) {
        self.has_path_walk.store(true, Ordering::Relaxed);
    }

    /// Whether the replay in progress would fail if the kernel cached this answer.
    pub(crate) fn needs_lookup(&self, answer: &CachedAnswer) -> bool {
        let stage = self.stage.lock();
        let mut paths = stage.iter().flat_map(|stage| stage.replay.paths());
        paths.any(|path| answer.is_of_name(path.parent, &path.name))
    }

    /// An application gets an answer about a directory. If that has the directory's real name, the kernel
    /// moves the directory back, so it no longer counts as parked.
    pub(crate) fn note_named(&self, ino: Ino, answer: &CachedAnswer) {
        if let Some(stage) = &mut *self.stage.lock()
            && stage
                .replay
                .paths()
                .any(|path| answer.is_of_name(path.parent, &path.name))
        {
            stage.parked.retain(|parked| *parked != ino);
        }
    }

    /// Waits while the reply to a replayed setattr of this file is on its way. The kernel takes the size from
    /// that reply even if it knows a newer one, so answers with a newer size must come after it.
    pub(crate) async fn wait_for_size(&self, ino: Ino) {
        if *self.sized.borrow() == Some(ino) {
            let _ = self.sized.subscribe().wait_for(|sized| *sized != Some(ino)).await;
        }
    }
}

impl Vfs {
    /// Answers a lookup of the replaying process. `None` says that the name is missing. After an error, the
    /// kernel must keep the name that it has cached.
    pub async fn replay_lookup(&self, path: EntryPath) -> Result<Option<Inode>, FsError> {
        match self.replayed_ino(path)? {
            Some(ino) => self.replay_getattr(ino).await.map(Some),
            None => Ok(None),
        }
    }

    /// Decides which inode the replaying process finds under a name.
    fn replayed_ino(&self, path: EntryPath) -> Result<Option<Ino>, FsError> {
        let reader = self.backend.reader();
        let removed = self.replay.removed_directory.lock().take();
        match &path.name[..] {
            b"." => return Ok(Some(path.parent)),
            b".." => {
                let parent = present(&reader, path.parent)?.parent;
                *self.replay.removed_directory.lock() = (parent == 0).then_some(path.parent);
                return Ok(Some(parent).filter(|parent| *parent != 0));
            }
            name if name == SCRATCH_NAME.as_bytes() && removed.is_some() => return Ok(removed),
            _ => {}
        }

        // `cached` is the name's real inode, if the kernel has it.
        let entry = reader.lookup(path.parent, &path.name)?;
        let cached = entry.map(|entry| entry.ino).filter(|ino| self.kernel_has(*ino));

        // The kernel may still have a renamed directory under this name. Any answer would drop it.
        if self
            .remote_changes()
            .is_some_and(|changes| changes.settled().moves.vacated.contains(&path))
        {
            return Err(Refusal::Busy.into());
        }

        let parked = parked_directory(&reader, &path.name)?;
        let mut stage = self.replay.stage.lock();
        let stage = stage.as_mut().ok_or(Refusal::Busy)?;
        // The lookup of a parking name makes the kernel move the directory there.
        if let Some(directory) = parked
            && entry.is_none()
        {
            stage.parked.push(directory.ino);
            return Ok(Some(directory.ino));
        }

        // A removed directory gets a free name for one lookup: see `Replay::Prune`.
        if matches!(stage.replay, Replay::Prune(_)) && entry.is_none() && stage.invented.is_empty() {
            stage.invented.push(path);
            return Ok(Some(stage.subject));
        }

        let [is_removed, is_added] = stage.replay.changed_paths().map(|changed| changed == Some(&path));
        if is_removed || is_added {
            // An invented answer makes the kernel drop the real name, with all mounts below it.
            let is_checked = self.clock.monotonic() <= stage.droppable_until;
            let is_safe = cached.is_none_or(|ino| {
                stage.parked.contains(&ino) || (is_checked && stage.droppable.contains(&ino))
            });
            if !is_safe {
                return Err(Refusal::Busy.into());
            }
            stage.invented.push(path);
            return Ok(is_removed.then_some(stage.subject));
        }

        // Other names get their real inode, except for a file that the kernel lacks: its attributes would
        // cost a lease, and the kernel has no name of it to lose. Such a file is reported as missing, or a
        // phantom stands in for it if the call is to touch it.
        let directory = entry.filter(|entry| entry.kind == FileKind::Directory);
        let real = cached.or(directory.map(|entry| entry.ino));
        if stage.replay.touched_path() != Some(&path) {
            return Ok(real);
        }

        // The event must not go to a name that its inode has just lost. A free name matches only if the
        // subject is the phantom.
        if entry.map_or(PHANTOM_FILE, |entry| entry.ino) != stage.subject {
            return Err(Refusal::Busy.into());
        }
        Ok(real.or(Some(PHANTOM_FILE)))
    }

    /// The attributes of a phantom or of a real inode, for the replaying process.
    pub async fn replay_getattr(&self, ino: Ino) -> Result<Inode, FsError> {
        let reader = self.backend.reader();
        if ino >= FIRST_PHANTOM {
            let kind = if ino == PHANTOM_FILE {
                FileKind::Regular
            } else {
                FileKind::Directory
            };
            return Ok(Inode {
                ino,
                kind,
                mode: 0o600,
                uid: 0,
                size: 0,
                ..present(&reader, ROOT_INO)?
            });
        }

        let mut inode = present(&reader, ino)?;
        // Take a file's lease, because an old size would cut the reads of other applications short. A removed
        // file that is not open has no readers. A directory's lease would cost its writer a commit for each
        // event.
        if inode.kind == FileKind::Regular && (inode.nlink > 0 || self.open.is_open(ino)) {
            inode = self.getattr(ino).await?;
        }
        Ok(self.for_kernel(inode).await)
    }

    /// Confirms a setattr without a change. Other answers about the file wait until the call has ended: the
    /// announcer then clears `ReplayState::sized`, also if the call has failed.
    pub async fn replay_setattr(&self, ino: Ino) -> Result<Inode, FsError> {
        let inode = self.replay_getattr(ino).await?;
        self.replay.sized.send_replace(Some(ino));
        // Read the size again, now that other answers wait. It is then at least as new as any that the kernel
        // has got.
        Ok(self.backend.reader().inode(ino)?.unwrap_or(inode))
    }

    /// Confirms a change of names, and returns its inode. Fails if one of the names has got no invented
    /// answer. The kernel has then taken that name from its cache, and after a success it would remove or
    /// move the real inode there.
    pub fn replay_name_change(&self) -> Result<Ino, FsError> {
        let stage = self.replay.stage.lock();
        let is_invented =
            |stage: &&ReplayStage| stage.replay.paths().all(|path| stage.invented.contains(path));
        Ok(stage.as_ref().filter(is_invented).ok_or(Refusal::Busy)?.subject)
    }
}

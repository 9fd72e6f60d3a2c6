//! The directory of a node's metadata, in which one key-value engine can replace another atomically.
//!
//! A node replaces all its metadata when it installs a Raft snapshot from another node, or converts to
//! another kind of engine. That takes long, and a crash must not leave a mix. So each engine is a
//! *generation* with a directory `gen-N`, and the file `CURRENT` names the one that counts. A new generation
//! is filled beside the current one and flushed. Then one rename replaces `CURRENT`. The metadata store
//! (`meta/store.rs`) is the caller.
//!
//! Invariants:
//!
//! - `CURRENT` only ever names a complete and durable generation.
//! - The files of a generation stay while `CURRENT` may name it. Those of any other generation go with its
//!   last handle, or at the next start. If `CURRENT` is damaged, the start removes no generation.
//! - Each engine has a row with its generation's number. So an engine that has lost its files, and would open
//!   as an empty one, is recognised as damaged.
//! - Damage that is found while the node runs leaves a marker file `damaged-N`. So the next start fetches
//!   another node's state as a Raft snapshot, and does not run into the same damage again. There are two
//!   exceptions: another version of the binary ignores the marker, and a node to which no other one sends its
//!   state may go on if it can read all rows (`reopen_readable`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::current::{CURRENT, CurrentFile};
use super::{Batch, Engine, EngineKind, EngineOptions, KvError, MemoryEngine, OnFailure, Read};
use crate::disk::{self, Disk, Open};

/// First byte of the keys that belong to this node's store and not to the replicated state.
pub const STORE_PREFIX: u8 = 0;
/// Key of the row with the generation's number. Its first byte is [`STORE_PREFIX`].
const GENERATION_KEY: &[u8] = b"\0generation";
/// A damage marker contains this version. Another version of the binary ignores the marker, because the
/// cause may have been a defect of this one.
const BINARY_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Approximate size of a batch when copying from one engine to another.
const COPY_BYTES_MAX: usize = 256 << 10;

/// Directory and engine of a node's metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreOptions {
    /// The directory. It must not contain anything else.
    pub root: PathBuf,
    /// The engine. If the directory contains another one, opening the store converts it.
    pub kind: EngineKind,
    /// The engine's limits.
    pub engine: EngineOptions,
}

impl StoreOptions {
    /// The default engine in `root`.
    #[must_use]
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self {
            root: root.into(),
            kind: EngineKind::default(),
            engine: EngineOptions::default(),
        }
    }
}

/// A directory of generations.
pub(crate) struct StoreDir {
    /// `None` for a store that is only in memory.
    location: Option<StoreLocation>,
    /// The next generation's number.
    next: Mutex<u64>,
    failure: watch::Sender<Option<KvError>>,
}

/// The current generation, or the [`KvError::Damaged`] that keeps it from being opened.
pub(crate) type GenerationOrDamage = Result<Arc<Generation>, KvError>;

/// Whether `CURRENT` names a generation at the time when it is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GenerationRole {
    Current,
    Inactive,
}

/// The directory on the device, and the operations on its small files.
struct StoreLocation {
    disk: Arc<dyn Disk>,
    options: StoreOptions,
}

/// An engine and its directory. If it is not the current generation, the directory is removed with the last
/// handle.
pub(crate) struct Generation {
    /// `None` only while it is dropped.
    engine: Option<Arc<dyn Engine>>,
    number: u64,
    /// Whether this is the current generation, or could be after a crash. If so, its failure is reported as
    /// the node's, and its files stay.
    may_be_current: Arc<AtomicBool>,
    dir: Arc<StoreDir>,
}

impl StoreDir {
    /// Creates a store that is only in memory.
    pub(crate) fn in_memory() -> Arc<Self> {
        Arc::new(Self {
            location: None,
            next: Mutex::new(1),
            failure: watch::Sender::new(None),
        })
    }

    /// Opens or creates `options.root`, and removes what crashes have left there. If the current generation
    /// is damaged, this still succeeds, so that the caller can receive a replacement into the directory. The
    /// outer error means that not even such a repair is possible.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        options: StoreOptions,
    ) -> Result<(Arc<Self>, GenerationOrDamage), KvError> {
        let location = StoreLocation { disk, options };
        location
            .disk
            .create_dir_all(&location.options.root)
            .map_err(|error| location.error("create", &error))?;

        let current = location.read_current();
        // Only damage can be repaired. After any other error, nothing in the directory may be removed.
        if let Err(error @ (KvError::Unsupported(_) | KvError::Io(_) | KvError::Full(_))) = current {
            return Err(error);
        }

        let next = location.clean(current.as_ref().ok().and_then(Option::as_ref))?;
        let dir = Arc::new(Self {
            location: Some(location),
            next: Mutex::new(next),
            failure: watch::Sender::new(None),
        });

        let generation = match current {
            Ok(None) => Ok(dir.create()?),
            Ok(Some(current)) => dir.reopen(&current),
            Err(damage) => Err(damage),
        };
        match generation {
            Err(KvError::Damaged(damage)) => Ok((dir, Err(KvError::Damaged(damage)))),
            Err(other) => Err(other),
            Ok(generation) => Ok((dir, Ok(generation))),
        }
    }

    /// The first failure of the current generation.
    pub(crate) fn failure(&self) -> watch::Receiver<Option<KvError>> {
        self.failure.subscribe()
    }

    /// Forgets the failure, so that a repaired store does not report it. Call this when the generation that
    /// has failed is closed, and before another one becomes the current one.
    pub(crate) fn clear_failure(&self) {
        self.failure.send_replace(None);
    }

    /// Creates an empty generation, and makes it the current one.
    pub(crate) fn create(self: &Arc<Self>) -> Result<Arc<Generation>, KvError> {
        let generation = self.create_inactive()?;
        self.switch_to(None, &generation)?;
        Ok(generation)
    }

    /// Creates an empty generation without making it the current one.
    pub(crate) fn create_inactive(self: &Arc<Self>) -> Result<Arc<Generation>, KvError> {
        let number = {
            let mut next = self.next.lock();
            *next += 1;
            *next - 1
        };

        if let Some(location) = &self.location {
            let path = location.path(number);
            location
                .disk
                .remove_dir_all(&path)
                .map_err(|error| location.error("clean", &error))?;
            location
                .disk
                .create_dir_all(&path)
                .map_err(|error| location.error("create", &error))?;
        }

        let kind = self
            .location
            .as_ref()
            .map_or(EngineKind::Memory, |location| location.options.kind);
        let generation = self.generation(kind, number, GenerationRole::Inactive)?;
        let value = Bytes::copy_from_slice(&number.to_le_bytes());
        let changes = vec![(Bytes::from_static(GENERATION_KEY), Some(value))];
        generation.engine()?.write(Batch { changes })?;
        Ok(generation)
    }

    /// Opens the engine of generation `number`, or creates it if its directory is empty. This is the lowest
    /// layer, which checks nothing. `open_generation` adds the check of the row, and `reopen` that of the
    /// marker.
    fn generation(
        self: &Arc<Self>,
        kind: EngineKind,
        number: u64,
        role: GenerationRole,
    ) -> Result<Arc<Generation>, KvError> {
        let may_be_current = Arc::new(AtomicBool::new(role == GenerationRole::Current));
        let engine: Arc<dyn Engine> = match &self.location {
            None => Arc::new(MemoryEngine::new()),
            Some(location) => {
                let path = location.path(number);
                let on_failure = self.on_failure(number, may_be_current.clone());
                super::open(kind, &location.disk, &path, &location.options.engine, on_failure)?
            }
        };
        Ok(Arc::new(Generation {
            engine: Some(engine),
            number,
            may_be_current,
            dir: self.clone(),
        }))
    }

    /// Returns a callback that reports a failure through [`StoreDir::failure`], and marks damage for the next
    /// start.
    fn on_failure(self: &Arc<Self>, number: u64, may_be_current: Arc<AtomicBool>) -> OnFailure {
        let dir = Arc::downgrade(self);
        Box::new(move |error| {
            let Some(dir) = dir.upgrade() else {
                return;
            };
            // The failure of another generation, such as a half received snapshot, does not harm the node.
            if !may_be_current.load(Ordering::Acquire) {
                return;
            }

            tracing::error!(%error, "the metadata store has failed");
            if let (Some(location), KvError::Damaged(_)) = (&dir.location, error)
                && let Err(error) = location.mark_damaged(number, &error.to_string())
            {
                tracing::error!(%error, "cannot mark the metadata store as damaged");
            }

            dir.failure.send_if_modified(|failure| {
                let first = failure.is_none();
                failure.get_or_insert_with(|| error.clone());
                first
            });
        })
    }

    /// Opens the generation that `CURRENT` names, unless it is marked as damaged. If the options ask for
    /// another kind of engine, copies it into a new generation of that kind, and switches to that.
    fn reopen(self: &Arc<Self>, current: &CurrentFile) -> Result<Arc<Generation>, KvError> {
        let Some(location) = &self.location else {
            return self.create();
        };
        location.check_not_damaged(current.generation)?;
        let generation = self.open_generation(current)?;
        if current.kind == location.options.kind {
            return Ok(generation);
        }

        tracing::info!(from = %current.kind, to = %location.options.kind, "converting the metadata store");
        let converted = self.create_inactive()?;
        copy(&**generation.engine()?, &**converted.engine()?)?;
        self.switch_to(Some(&generation), &converted)?;
        Ok(converted)
    }

    /// Opens the generation that `CURRENT` names, and checks that its engine has the row with that number.
    /// This exposes an empty engine or one of another generation, but not one of another store with the same
    /// number.
    fn open_generation(self: &Arc<Self>, current: &CurrentFile) -> Result<Arc<Generation>, KvError> {
        let generation = self.generation(current.kind, current.generation, GenerationRole::Current)?;
        let number = generation.engine()?.get(GENERATION_KEY)?;
        if number.as_deref() != Some(&current.generation.to_le_bytes()[..]) {
            return Err(KvError::Damaged(
                "its files are gone or belong to another store".into(),
            ));
        }
        Ok(generation)
    }

    /// Opens the current generation, also for writing, although it is marked as damaged. This is for a node
    /// that gets no state from another one. Reads all rows, and fails if one is unreadable. Otherwise removes
    /// the marker.
    pub(crate) fn reopen_readable(self: &Arc<Self>) -> Result<Arc<Generation>, KvError> {
        let nothing = || KvError::Damaged("there is no store to read".into());
        let location = self.location.as_ref().ok_or_else(nothing)?;
        let current = location.read_current()?.ok_or_else(nothing)?;
        let generation = self.open_generation(&current)?;

        let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
        for pair in generation.engine()?.scan(all, false) {
            pair?;
        }
        location
            .unmark_damaged(current.generation)
            .map_err(|error| location.error("clean", &error))?;
        Ok(generation)
    }

    /// Makes `new` durable, and then makes it the current generation in place of `old`.
    pub(crate) fn switch_to(&self, old: Option<&Generation>, new: &Generation) -> Result<(), KvError> {
        new.engine()?.flush()?;

        // After a crash or an error in the next step, `CURRENT` may name either generation. So both keep
        // their files until that step has succeeded.
        new.may_be_current.store(true, Ordering::Release);
        if let Some(location) = &self.location {
            let current = CurrentFile {
                kind: location.options.kind,
                generation: new.number,
            };
            location
                .write_current(&current)
                .map_err(|error| location.error("switch", &error))?;
        }

        if let Some(old) = old {
            old.may_be_current.store(false, Ordering::Release);
        }
        Ok(())
    }
}

impl StoreDir {
    /// Removes all generations except `current`. The caller must know that nobody uses the others.
    pub(crate) fn remove_others(&self, current: &Generation) -> Result<(), KvError> {
        assert!(
            current.may_be_current.load(Ordering::Acquire),
            "the current generation would be removed"
        );
        let Some(location) = &self.location else {
            return Ok(());
        };
        let current = CurrentFile {
            kind: location.options.kind,
            generation: current.number,
        };
        location.clean(Some(&current)).map(drop)
    }
}

impl Generation {
    /// Reports the generation as failed and marks it as damaged, although its files are readable. So the next
    /// start replaces the state.
    pub(crate) fn condemn(&self, why: String) {
        self.dir.on_failure(self.number, self.may_be_current.clone())(&KvError::Damaged(why));
    }

    pub(crate) fn engine(&self) -> Result<&Arc<dyn Engine>, KvError> {
        self.engine
            .as_ref()
            .ok_or_else(|| KvError::Io("it is closed".into()))
    }

    pub(crate) fn dir(&self) -> &Arc<StoreDir> {
        &self.dir
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        // Close the engine before its files are removed.
        self.engine = None;
        if let Some(location) = &self.dir.location
            && !self.may_be_current.load(Ordering::Acquire)
            && let Err(error) = location.disk.remove_dir_all(&location.path(self.number))
        {
            tracing::warn!(
                %error,
                "cannot remove an old generation of the metadata store; the next start tries again"
            );
        }
    }
}

impl StoreLocation {
    fn path(&self, generation: u64) -> PathBuf {
        self.options.root.join(format!("gen-{generation}"))
    }

    fn marker(&self, generation: u64) -> PathBuf {
        self.options.root.join(format!("damaged-{generation}"))
    }

    fn error(&self, what: &str, error: &io::Error) -> KvError {
        let text = format!("cannot {what} {}: {error}", self.options.root.display());
        if disk::is_full(error) {
            KvError::Full(text)
        } else if disk::is_unreadable(error) {
            KvError::Damaged(text)
        } else {
            KvError::Io(text)
        }
    }

    /// Reads `CURRENT` or a marker. `None` if the file does not exist.
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let file = match self.disk.open(path, Open::Existing) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        // All files that this reads are short. Anything longer is malformed.
        let mut bytes = vec![0; usize::try_from(file.len()?.min(4096)).unwrap_or(4096)];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(Some(bytes))
    }

    /// Replaces a small file atomically.
    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        crate::disk::replace_through(&*self.disk, &path.with_extension("tmp"), path, bytes, None)
    }

    fn read_current(&self) -> Result<Option<CurrentFile>, KvError> {
        let path = self.options.root.join(CURRENT);
        let bytes = self.read(&path).map_err(|error| self.error("read", &error))?;
        bytes.map(|bytes| CurrentFile::parse(&bytes)).transpose()
    }

    fn write_current(&self, current: &CurrentFile) -> io::Result<()> {
        // The names of the generation's files and of its directory must be durable before `CURRENT` is.
        self.disk.sync_dir(&self.path(current.generation))?;
        self.disk.sync_dir(&self.options.root)?;
        self.write(&self.options.root.join(CURRENT), current.to_text().as_bytes())
    }

    fn mark_damaged(&self, generation: u64, why: &str) -> io::Result<()> {
        let text = format!("{BINARY_VERSION}\n{why}");
        self.write(&self.marker(generation), text.as_bytes())
    }

    fn unmark_damaged(&self, generation: u64) -> io::Result<()> {
        match self.disk.remove(&self.marker(generation)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => self.disk.sync_dir(&self.options.root),
        }
    }

    /// Fails if this version of the binary has marked the generation as damaged, or if its directory is gone.
    fn check_not_damaged(&self, generation: u64) -> Result<(), KvError> {
        let marker = self
            .read(&self.marker(generation))
            .map_err(|error| self.error("read", &error))?;
        if let Some(marker) = marker {
            let marker = String::from_utf8_lossy(&marker);
            // Earlier versions wrote only the reason.
            let (version, why) = marker.split_once('\n').unwrap_or(("", &*marker));
            if version == BINARY_VERSION {
                return Err(KvError::Damaged(format!("as found earlier: {why}")));
            }
            tracing::warn!(
                why,
                "another version marked the metadata store as damaged; this version tries to open it"
            );
        }

        match self.disk.list(&self.path(generation)) {
            Ok(_) => Ok(()),
            Err(error) => Err(super::io_error(&error)),
        }
    }

    /// Removes temporary files, and all generations and markers except those of `current`. Returns a number
    /// for the next generation, above all that it has seen.
    ///
    /// `current` is `None` in two cases. If there is no file `CURRENT`, no generation counts, and all are
    /// removed. A crash leaves that state only before the first switch, because each later one replaces the
    /// file by a rename. This module cannot tell it from a `CURRENT` that was lost, and opens an empty store
    /// then, too. If that file is damaged, all stay, because they may help with an investigation.
    fn clean(&self, current: Option<&CurrentFile>) -> Result<u64, KvError> {
        let root = &self.options.root;
        let names = self.disk.list(root).map_err(|error| self.error("read", &error))?;
        let current_is_damaged = current.is_none() && names.iter().any(|name| name == CURRENT);
        let mut next = current.map_or(1, |current| current.generation + 1);

        for name in names {
            if name.ends_with(".tmp") {
                self.disk
                    .remove(&root.join(&name))
                    .map_err(|error| self.error("clean", &error))?;
                continue;
            }

            let number = |prefix: &str| name.strip_prefix(prefix)?.parse::<u64>().ok();
            let generation = number("gen-");
            let Some(found) = generation.or_else(|| number("damaged-")) else {
                continue;
            };
            if current.is_some_and(|current| current.generation == found) {
                continue;
            }
            next = next.max(found.saturating_add(1));
            if current_is_damaged {
                continue;
            }

            let path = root.join(&name);
            let removed = if generation.is_some() {
                self.disk.remove_dir_all(&path)
            } else {
                self.disk.remove(&path)
            };
            match removed {
                // The directory stays, and its number is not used again.
                Err(error) if disk::is_unreadable(&error) => {
                    tracing::warn!(path = %path.display(), %error, "old metadata cannot be removed");
                }
                removed => removed.map_err(|error| self.error("clean", &error))?,
            }
        }
        Ok(next)
    }
}

/// Copies all pairs except the row with the generation's number, because `to` has its own.
fn copy(from: &dyn Read, to: &dyn Engine) -> Result<(), KvError> {
    let mut batch = Batch::default();
    let mut bytes = 0;
    for pair in from.scan((std::ops::Bound::Unbounded, std::ops::Bound::Unbounded), false) {
        let (key, value) = pair?;
        if key == GENERATION_KEY {
            continue;
        }
        bytes += key.len() + value.len();
        batch.changes.push((key, Some(value)));
        if bytes >= COPY_BYTES_MAX {
            to.write(std::mem::take(&mut batch))?;
            bytes = 0;
        }
    }
    to.write(batch)
}

//! The record of `bramble import`: which names of the target the import has made, and from which state of
//! their originals.
//!
//! A pass needs it to skip unchanged files, and to tell its own copies from the files of others. The record
//! lies in the replicated filesystem, as `.bramble/import-ID`, where ID is a hash of the target's path. So
//! any node can continue an interrupted import.
//!
//! The file is a log of `RecordEvent`s: the source's name, each change of a name's state, and at last the
//! mark that the import has finished. Opening replays the log into memory, and rewrites it if it has grown
//! long. Nothing here syncs: the caller syncs the whole filesystem when an event must be durable.
//!
//! - A lock on `.bramble/import-ID.lock` excludes a second import into the same target, on all nodes.
//! - Each event has a checksum. The first torn event ends the log, and is cut off.
//! - The record counts as long as the target has one of its copies. Until then, it refuses another source,
//!   and any import after the finished one. Once the administrator has deleted the copies, a new import
//!   begins.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek as _, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::error::{ImportError, ImportResult};
use super::listing::FileStamp;
use super::target::ImportTarget;
use crate::command::tree;

/// A longer event is damage, because an event has only one path, of at most 4 KiB.
const EVENT_BYTES_MAX: u32 = 16 << 10;
/// Opening a record rewrites it if it has more events than this for each name.
const EVENTS_PER_NAME_MAX: usize = 4;

/// What an import knows about one name of the target.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CopyState {
    /// The original's stamp (the result of stat), from before the import read the file.
    pub(super) source: FileStamp,
    /// False from before the first change of the copy until the copy is durable and compared.
    pub(super) is_complete: bool,
    /// The original may have changed since, and still have the same stamp.
    pub(super) is_unsettled: bool,
    /// An application had a write lock on the original.
    pub(super) was_locked: bool,
    /// A hash of the extended attributes that were copied.
    pub(super) xattrs_digest: u64,
}

/// By the path relative to the target.
pub(super) type CopyStates = BTreeMap<PathBuf, CopyState>;

/// The file is a sequence of these, each after its length and CRC-32. postcard stores a variant by its
/// position, so new variants go at the end.
#[derive(Serialize, Deserialize)]
enum RecordEvent {
    /// `origin` identifies the source.
    Begun {
        origin: String,
    },
    /// A name has a new state. With `None`, the record forgets it.
    Changed {
        path: Vec<u8>,
        state: Option<CopyState>,
    },
    Finished,
}

pub(super) struct ImportRecord {
    pub(super) copies: CopyStates,
    /// The source's name that the replay has found. Only `open` uses it, and `is_finished`.
    origin: Option<String>,
    is_finished: bool,
    file: File,
    /// The file's path, for messages.
    name: PathBuf,
    _lock: File,
}

impl ImportRecord {
    /// Opens the record of `target`, or begins one. Fails if this import may not continue it.
    pub(super) fn open(target: &ImportTarget, origin: &str) -> ImportResult<Self> {
        let id = digest(&[target.path.as_os_str().as_bytes()]);
        let path = Path::new(tree::DIR).join(format!("import-{id:016x}"));
        let name = target.filesystem.show(&path);
        let failed = |error: io::Error| ImportError::io("use", &name, error);
        let create = |path: &Path, flags| {
            let opened = target
                .filesystem
                .open(path, OFlags::RDWR | OFlags::CREATE | flags);
            opened.map(File::from).map_err(|error| failed(error.into()))
        };

        let lock = create(&path.with_extension("lock"), OFlags::empty())?;
        match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Err(ImportError::Busy(target.tree.name.clone())),
            locked => locked.map_err(|error| failed(error.into()))?,
        }

        let mut record = Self {
            copies: CopyStates::new(),
            origin: None,
            is_finished: false,
            file: create(&path, OFlags::APPEND)?,
            name: name.clone(),
            _lock: lock,
        };
        let events = record.replay().map_err(failed)?;

        if !record.has_copies_in(target) {
            record.copies.clear();
        } else if record.is_finished {
            return Err(ImportError::Finished(target.tree.name.clone()));
        } else if let Some(origin) = record.origin.take().filter(|earlier| earlier != origin) {
            let target = target.tree.name.clone();
            return Err(ImportError::OtherOrigin { target, origin });
        }

        // Begin a new log, or compact a long one: write the present states to a new file, and rename it.
        if record.copies.is_empty() || events > record.copies.len() * EVENTS_PER_NAME_MAX {
            let new = path.with_extension("new");
            record.file = create(&new, OFlags::APPEND | OFlags::TRUNC)?;
            let origin = origin.to_owned();
            record.append([RecordEvent::Begun { origin }])?;
            record.append(
                record
                    .copies
                    .iter()
                    .map(|(path, state)| changed(path, Some(*state))),
            )?;
            let root = &target.filesystem.root;
            rustix::fs::renameat(root, &new, root, &path).map_err(|error| failed(error.into()))?;
        }
        Ok(record)
    }

    /// Whether the target still has one of the topmost copies. False for a new target, and after the
    /// administrator has deleted the copies. Directories that the import shares with others prove nothing, so
    /// the names directly in them count instead.
    fn has_copies_in(&self, target: &ImportTarget) -> bool {
        let mut own = self.copies.keys().filter(|path| {
            let is_on_top = |dir: &Path| dir.as_os_str().is_empty() || target.is_shared(dir);
            path.parent().is_some_and(is_on_top) && !target.is_shared(path)
        });
        own.any(|path| !matches!(target.tree.open(path, OFlags::PATH), Err(Errno::NOENT)))
    }

    /// Reads all events, and returns their number.
    fn replay(&mut self) -> io::Result<usize> {
        let mut reader = BufReader::new(self.file.try_clone()?);
        reader.rewind()?;
        let mut events = 0;
        let mut valid_bytes = 0;
        while let Some(body) = read_frame(&mut reader)? {
            let event = postcard::from_bytes(&body);
            match event.map_err(|_| io::Error::other("a newer version of Bramble has written it"))? {
                RecordEvent::Begun { origin } => self.origin = Some(origin),
                RecordEvent::Changed { path, state } => self.apply(OsString::from_vec(path).into(), state),
                RecordEvent::Finished => self.is_finished = true,
            }
            events += 1;
            // The length and the checksum take four bytes each.
            valid_bytes += 8 + body.len() as u64;
        }

        // A killed import can leave a part of an event, which would hide all later ones.
        self.file.set_len(valid_bytes)?;
        Ok(events)
    }

    fn apply(&mut self, path: PathBuf, state: Option<CopyState>) {
        match state {
            Some(state) => self.copies.insert(path, state),
            None => self.copies.remove(&path),
        };
    }

    /// Sets the state of names, or forgets them. The next sync of the target makes this durable.
    pub(super) fn update(&mut self, changes: Vec<(PathBuf, Option<CopyState>)>) -> ImportResult<()> {
        self.append(changes.iter().map(|(path, state)| changed(path, *state)))?;
        for (path, state) in changes {
            self.apply(path, state);
        }
        Ok(())
    }

    /// Marks the import as finished. From now on, no import changes the copies.
    pub(super) fn finish(&self) -> ImportResult<()> {
        self.append([RecordEvent::Finished])
    }

    fn append(&self, events: impl IntoIterator<Item = RecordEvent>) -> ImportResult<()> {
        let mut writer = BufWriter::with_capacity(128 << 10, &self.file);
        let written = events.into_iter().try_for_each(|event| {
            let body = postcard::to_vec(&event).map_err(io::Error::other)?;
            writer.write_all(&frame(&body))
        });
        written
            .and_then(|()| writer.flush())
            .map_err(|error| ImportError::io("write", &self.name, error))
    }
}

/// The first 64 bits of a SHA-256 of several byte strings. Their lengths count too, so their borders matter.
pub(super) fn digest(parts: &[&[u8]]) -> u64 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let hash = hasher.finalize();
    hash.iter()
        .take(8)
        .fold(0, |value, byte| (value << 8) | u64::from(*byte))
}

fn changed(path: &Path, state: Option<CopyState>) -> RecordEvent {
    let path = path.as_os_str().as_bytes().to_vec();
    RecordEvent::Changed { path, state }
}

/// Puts the length and the CRC-32 in front of an encoded event.
fn frame(body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    [&length.to_le_bytes(), &crc32fast::hash(body).to_le_bytes(), body].concat()
}

/// Returns `None` at the end of the file, and at a frame that is not whole.
fn read_frame(reader: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut read = |buffer: &mut [u8]| match reader.read_exact(buffer) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        result => result.map(|()| true),
    };
    let mut length = [0; 4];
    let mut checksum = [0; 4];
    if !read(&mut length)? || !read(&mut checksum)? {
        return Ok(None);
    }

    let length = u32::from_le_bytes(length);
    if !(1..=EVENT_BYTES_MAX).contains(&length) {
        return Ok(None);
    }

    let mut body = vec![0; length as usize];
    let is_whole = read(&mut body)? && crc32fast::hash(&body) == u32::from_le_bytes(checksum);
    Ok(is_whole.then_some(body))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_or_damaged_frame_ends_the_record() {
        let whole = frame(b"an event");
        let read = |mut bytes: &[u8]| read_frame(&mut bytes).unwrap();
        assert_eq!(read(&whole).unwrap(), b"an event");
        assert_eq!(read(&[0; 64]), None);
        for at in 0..whole.len() {
            assert_eq!(read(&whole[..at]), None);
            let mut damaged = whole.clone();
            damaged[at] ^= 0x80;
            assert_eq!(read(&damaged), None);
        }
    }
}

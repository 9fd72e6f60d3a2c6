//! Reports how recent a store is, and which data it lacks.
//!
//! `bramble recover` and `bramble export` show this first, so that the administrator can choose the best of
//! the stores that are left. A store has all metadata, but may lack file data: not every node stores every
//! chunk.
//!
//! The survey goes through all data that files use: the chunks, and the *payload* of small writes in the log.
//! It looks each one up in the store's indexes, and sums the missing bytes by inode. A file does not know its
//! names, so a last walk through the directories finds paths for the first of those files.

use std::collections::BTreeMap;
use std::path::PathBuf;

use openraft::EntryPayload;
use raftstore::clock::Timestamp;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, FileKind, Ino, ROOT_INO, Usage};
use raftstore::raft::Entry;

use super::{ClosedStore, RecoveryError, path_of_name};

/// Rows that are read at a time.
const ROWS: usize = 1024;
/// Files that are listed by name. All are counted.
const FILES_NAMED_MAX: usize = 100;
/// How far back from the log's end an entry with a time is searched.
const TIMED_ENTRIES: u64 = 1024;

/// What a store holds, and what it lacks.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Survey {
    /// The last entry of its log.
    pub last_index: u64,
    /// When that entry was proposed, or the last one before it that has a time. This is the wall clock of the
    /// node that proposed it.
    pub last_time: Option<Timestamp>,
    /// The last entry that its metadata contained on the device.
    pub applied_index: u64,
    pub usage: Usage,
    /// Chunks and payloads that files need, and that have no good copy here.
    pub missing_chunks: u64,
    /// Number of files that need those chunks.
    pub missing_files: u64,
    /// The first of those files.
    pub missing: Vec<MissingFile>,
}

/// A file of which this store lacks some data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingFile {
    /// Its path; `None` if it has no name any more.
    pub path: Option<PathBuf>,
    /// Number of its bytes that this store lacks.
    pub bytes: u64,
}

impl ClosedStore {
    /// Reads the whole metadata, but no chunk. So the result does not include damage that nobody has found
    /// yet.
    pub async fn survey(&self) -> Result<Survey, RecoveryError> {
        let last = self.journal.as_ref().and_then(|journal| journal.ends().1);
        let last_index = last.map(|id| id.index).or(self.salvage.last_index());
        let last_index = last_index.unwrap_or(self.applied_before);

        let mut missing = BTreeMap::new();
        let missing_chunks = self.missing_chunks(&mut missing)? + self.missing_payloads(&mut missing)?;
        let missing_files = missing.len() as u64;

        Ok(Survey {
            last_index,
            last_time: self.last_time(last_index).await?,
            applied_index: self.applied_before,
            usage: self.reader().usage()?,
            missing_chunks,
            missing_files,
            missing: self.named(missing)?,
        })
    }

    /// The time of the newest entry that has one.
    async fn last_time(&self, last_index: u64) -> Result<Option<Timestamp>, RecoveryError> {
        let Some(journal) = &self.journal else {
            let last = self.salvage.entry(last_index);
            return Ok(last.as_ref().and_then(time_of));
        };

        let first = last_index.saturating_sub(TIMED_ENTRIES);
        let mut next = first;
        let mut time = None;
        while next <= last_index {
            let entries = journal.read(next..last_index + 1, super::READ_BYTES_MAX).await?;
            let Some(last) = entries.last() else { break };
            next = last.log_id.index + 1;
            time = entries.iter().rev().find_map(time_of).or(time);
        }
        Ok(time)
    }

    /// Adds the missing bytes of each file to `files`. Returns the number of missing chunks.
    fn missing_chunks(&self, files: &mut BTreeMap<Ino, u64>) -> Result<u64, KvError> {
        let reader = self.reader();
        let mut after = None;
        let mut count = 0;
        loop {
            let uses = reader.chunk_uses(after, ROWS)?;
            for chunk in uses.iter().filter(|chunk| !self.has(chunk.id)) {
                count += 1;
                for (ino, bytes) in &chunk.files {
                    *files.entry(*ino).or_default() += bytes;
                }
            }
            match uses.last() {
                Some(last) if uses.len() == ROWS => after = Some(last.id),
                _ => return Ok(count),
            }
        }
    }

    /// Like [`ClosedStore::missing_chunks`], for payload in the log. The metadata has one row for each file
    /// that uses a payload, in the order of the log.
    fn missing_payloads(&self, files: &mut BTreeMap<Ino, u64>) -> Result<u64, KvError> {
        let reader = self.reader();
        let mut from = 0;
        let mut count = 0;
        let mut rows = ROWS;
        loop {
            let mut payloads = reader.live_payloads(from, rows)?;
            let is_full = payloads.len() == rows;
            if is_full && let Some(last) = payloads.last().map(|last| last.log_index) {
                // The last payload may have more rows than this read returned, so leave all of them to the
                // next read. If they have filled the whole read, that one must be larger.
                payloads.retain(|payload| payload.log_index != last);
                if payloads.is_empty() {
                    rows *= 2;
                    continue;
                }
                from = last;
            }

            // The rows of one payload follow each other. Count it at the first.
            let mut counted = None;
            for payload in payloads {
                if self.has(ChunkId::payload(payload.log_index)) {
                    continue;
                }
                count += u64::from(counted != Some(payload.log_index));
                counted = Some(payload.log_index);
                *files.entry(payload.ino).or_default() += payload.live_bytes;
            }
            if !is_full {
                return Ok(count);
            }
        }
    }

    /// Finds the paths of the first files in `files`.
    fn named(&self, mut files: BTreeMap<Ino, u64>) -> Result<Vec<MissingFile>, KvError> {
        let mut named = Vec::new();
        let mut dirs = vec![(ROOT_INO, PathBuf::new())];
        let reader = self.reader();
        while let Some((dir, path)) = dirs.pop() {
            let mut after = 0;
            while !files.is_empty() && named.len() < FILES_NAMED_MAX {
                let items = reader.list(dir, after, ROWS)?;
                let Some(last) = items.last() else { break };
                after = last.entry.cookie;
                for item in items {
                    let path = path.join(path_of_name(&item.name));
                    if item.entry.kind == FileKind::Directory {
                        dirs.push((item.entry.ino, path));
                    } else if let Some(bytes) = files.remove(&item.entry.ino) {
                        let path = Some(path);
                        named.push(MissingFile { path, bytes });
                    }
                }
            }
        }

        // If the list still has room, the walk was complete. So the remaining files are deleted ones that
        // were still open.
        let nameless = files.into_values().map(|bytes| MissingFile { path: None, bytes });
        named.extend(nameless.take(FILES_NAMED_MAX.saturating_sub(named.len())));
        Ok(named)
    }
}

/// When an entry was proposed. Raft's own entries have no time.
fn time_of(entry: &Entry) -> Option<Timestamp> {
    match &entry.payload {
        EntryPayload::Normal(proposal) => Some(proposal.time),
        _ => None,
    }
}

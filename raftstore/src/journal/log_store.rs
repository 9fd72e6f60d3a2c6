//! Implements openraft's log storage on a [`Journal`], Bramble's write-ahead log. Raft calls it to append,
//! read and remove entries, and to save its vote.
//!
//! Most calls pass straight through. Raft's safety needs two things of them: `save_vote` returns only when
//! the vote is durable, and the callback of `append` runs only when the entries are. The journal ensures
//! both: it completes a call only after it has synced all that was queued until then. A purge of entries that
//! the journal has returns before its sync, because a crash that undoes it only leaves a longer log.
//!
//! The unusual part is `entries_stream`, from which openraft feeds the state machine. All entries of that
//! stream are in memory at once, and they can carry file data. So the stream has a blank placeholder for each
//! *proposal*, an entry that changes the filesystem, and the state machine reads the real entries in small
//! pieces with `read_committed_entries`.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::Stream;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};

use super::{Journal, JournalError};
use crate::TypeConfig;
use crate::raft::{Entry, LogId, Vote};

/// openraft's log storage. Clones share the journal, and can read it.
///
/// Every `io::Error` contains a [`JournalError`].
#[derive(Clone)]
pub struct LogStore {
    journal: Arc<Journal>,
    /// One past the last entry that openraft has reported as committed, even if the journal does not have it.
    committed_end: Arc<AtomicU64>,
}

/// Replication and apply read entries in pieces of about this size. A larger entry is read alone.
const READ_BYTES_MAX: usize = 1 << 20;

impl LogStore {
    /// Creates a log storage on `journal`.
    #[must_use]
    pub fn new(journal: Arc<Journal>) -> Self {
        Self {
            journal,
            committed_end: Arc::default(),
        }
    }

    /// Reads the first entries of a committed range: at least one, and up to about [`READ_BYTES_MAX`] bytes.
    /// Fails with [`JournalError::Lost`] if the journal lacks the first one.
    pub(crate) async fn read_committed_entries(&self, range: Range<u64>) -> Result<Vec<Entry>, JournalError> {
        let index = range.start;
        let entries = self.journal.read(range, READ_BYTES_MAX).await?;
        match entries.first() {
            Some(first) if first.log_id.index == index => Ok(entries),
            _ => Err(JournalError::Lost { index }),
        }
    }
}

/// The same indexes as a half-open range.
fn indexes(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        Ok(self.journal.read(indexes(&range), usize::MAX).await?)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        Ok(self.journal.read(start..end, READ_BYTES_MAX).await?)
    }

    /// Returns each proposal as a blank entry with the same log id. openraft keeps the whole stream in memory
    /// until the state machine has applied it. So the state machine reads the contents itself, see
    /// [`crate::StateMachine::with_log`].
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let left = indexes(&range);

        // Entries below this index are committed. If one of them is missing, the journal has lost it.
        let needed_end = left.end.min(self.committed_end.load(Ordering::Acquire));

        // The stream's state: the journal, the indexes that are left, and entries that were read ahead.
        let start = (Arc::clone(&self.journal), left, Vec::new().into_iter());
        futures::stream::try_unfold(start, move |(journal, mut left, mut read)| async move {
            if read.as_slice().is_empty() {
                read = journal.read(left.clone(), READ_BYTES_MAX).await?.into_iter();
            }

            let entry = read.next();
            let found = entry.as_ref().map(|entry| entry.log_id.index);
            if left.start < needed_end && found != Some(left.start) {
                return Err(JournalError::Lost { index: left.start }.into());
            }

            let Some(mut entry) = entry else { return Ok(None) };
            // Only proposals are blanked. A membership stays, because openraft builds its answer from it.
            if let EntryPayload::Normal(_) = entry.payload {
                entry.payload = EntryPayload::Blank;
            }
            left.start = entry.log_id.index + 1;
            Ok(Some((entry, (journal, left, read))))
        })
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.journal.vote())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let (last_purged_log_id, last_log_id) = self.journal.ends();
        Ok(LogState {
            last_purged_log_id,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        Ok(self.journal.save_vote(*vote).await?)
    }

    /// The journal saves the commit index only with its next write. That is enough, because openraft needs it
    /// only as a hint: after a crash, the leader tells it again what is committed.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.committed_end
                .fetch_max(committed.index + 1, Ordering::AcqRel);
            self.journal.note_committed(committed);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.journal.committed())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let done = move |result: Result<(), JournalError>| callback.io_completed(result.map_err(Into::into));
        // Collect first, so that the caller's iterator is not held across an await.
        let entries: Vec<Entry> = entries.into_iter().collect();
        Ok(self.journal.append(entries, Box::new(done)).await?)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        Ok(self.journal.truncate_after(last.map(|last| last.index)).await?)
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        Ok(self.journal.purge(upto).await?)
    }
}

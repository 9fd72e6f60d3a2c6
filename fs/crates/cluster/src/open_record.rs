//! Keeps an application on this node from writing beside one on a node that returns from silence.
//!
//! Suppose that a database runs on a node that falls silent. Docker Swarm may then start a second instance of
//! it on another node. If the silent node then returns and just goes on, two instances write the same files.
//! Leases and locks do not always reveal that, because an idle database may hold neither. The leader has
//! *suspended* the session of the silent node, so that node can commit nothing. Before the leader resumes the
//! session (`leader/resumption.rs`), it sends the other nodes the files that the returning node, the
//! *writer*, has open for writing. This module answers on each of those nodes:
//!
//! - It records when applications here have last locked a file, or opened it for writing. If that may have
//!   happened to one of the writer's files during its absence, the leader ends the writer's session.
//! - Otherwise it *guards* those files for [`GUARD_TIME`], because the second instance may start just after
//!   the writer has returned. An open of a guarded file waits until the writer has closed the file, or the
//!   guard has expired.
//!
//! The invariants:
//!
//! - The record is bounded, but never denies a use that it has forgotten. For a time that it does not cover,
//!   it answers that the files may have been used.
//! - An open for writing that races with the leader's question is either found by the question, or waits for
//!   the guard.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bramble_proto::{GuardFilesRequest, WrittenFilesRequest};
use parking_lot::Mutex;
use raftstore::clock::{Clock, Moment};
use raftstore::meta::{Ino, NodeId};

use super::ClusterParts;

/// The record keeps the latest files in two generations of this size, and forgets the older one when the
/// newer is full. This number just fills a hash table of 16,384 buckets.
const GENERATION_FILES_MAX: usize = 14_336;
/// Swarm can start a second instance of a service just after a node has returned. It often stops the old
/// container within this time.
const GUARD_TIME: Duration = Duration::from_secs(15);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a waiting open asks the writer whether it has closed the file.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// This node's recent locks and opens for writing, and the files that it guards for other nodes.
pub struct OpenRecord {
    clock: Arc<dyn Clock>,
    state: Mutex<RecordedOpens>,
}

#[derive(Default)]
struct RecordedOpens {
    /// When each file was last locked or opened for writing. The newer generation comes first.
    generations: [HashMap<Ino, Moment>; 2],
    /// No use after this moment is missing.
    complete_since: Moment,
    /// For each writer that has just returned: its guarded files, and when the guard expires.
    guards: BTreeMap<NodeId, (HashSet<Ino>, Moment)>,
}

impl OpenRecord {
    /// The record is complete only from now on, because an earlier daemon may have opened any file.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let state = Mutex::new(RecordedOpens {
            complete_since: clock.monotonic(),
            ..RecordedOpens::default()
        });
        Self { clock, state }
    }

    /// Records that an application does more with the file than read it: it locks it, or may write it.
    pub(super) fn note(&self, ino: Ino) {
        let state = &mut *self.state.lock();
        let now = self.clock.monotonic();

        let [newer, older] = &mut state.generations;
        if newer.len() >= GENERATION_FILES_MAX {
            let forgotten = older.drain().map(|(_, at)| at);
            state.complete_since = forgotten.fold(state.complete_since, Moment::max);
            std::mem::swap(newer, older);
        }
        newer.insert(ino, now);
    }

    /// Records the open if it `writes`. Returns the writer for which the file is guarded, if there is one.
    fn note_open(&self, ino: Ino, writes: bool) -> Option<NodeId> {
        // The record comes before the check of the guards. So a concurrent call of `guard` either finds this
        // open, or has set its guard by the time of the check.
        if writes {
            self.note(ino);
        }

        let state = &mut *self.state.lock();
        let now = self.clock.monotonic();
        state.guards.retain(|_, (_, end)| now < *end);
        let mut guards = state.guards.iter();
        guards.find_map(|(writer, (files, _))| files.contains(&ino).then_some(*writer))
    }

    /// Answers the leader: may an application here have locked one of the files, or opened it for writing,
    /// during the writer's absence? If not, guards the files.
    pub(super) fn guard(&self, request: GuardFilesRequest) -> bool {
        let state = &mut *self.state.lock();
        let now = self.clock.monotonic();

        // The absence counts a quarter longer: the writer's clock may run a tenth too slow, and this one a
        // tenth too fast.
        let since = now.minus(Duration::from_millis(request.absent_ms).saturating_mul(5) / 4);
        // A file without an entry compares as `None`, which is less than any moment.
        let is_recent = |ino: &Ino| {
            state
                .generations
                .iter()
                .any(|opens| opens.get(ino) >= Some(&since))
        };
        // If the absence began before the record is complete, a use may have been forgotten.
        let was_opened = since < state.complete_since || request.inodes.iter().any(is_recent);

        if !was_opened {
            let files: HashSet<Ino> = request.inodes.into_iter().collect();
            state.guards.insert(request.writer, (files, now + GUARD_TIME));
        }
        was_opened
    }

    /// Called before an application opens a file. Records the open, and waits while the file is guarded.
    pub(super) async fn announce(&self, ino: Ino, writes: bool, cluster: &ClusterParts) {
        // A reader waits too: a database reads its files before it opens them for writing.
        while let Some(writer) = self.note_open(ino, writes) {
            // In a box, because few opens need this large future.
            let written = Box::pin(cluster.call(writer, ANSWER_TIMEOUT, WrittenFilesRequest {}));
            // A writer that does not answer keeps its guard until that expires.
            match written.await {
                Ok(written) if !written.inodes.contains(&ino) => self.unguard(writer, ino),
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn unguard(&self, writer: NodeId, ino: Ino) {
        if let Some((files, _)) = self.state.lock().guards.get_mut(&writer) {
            files.remove(&ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use raftstore::testing::ManualClock;

    use super::*;

    fn was_opened(record: &OpenRecord, ino: Ino, absent_ms: u64) -> bool {
        record.guard(GuardFilesRequest {
            writer: 2,
            inodes: vec![ino],
            absent_ms,
        })
    }

    #[test]
    fn only_opens_for_writing_during_the_absence_count() {
        let clock = ManualClock::at(100_000);
        let record = OpenRecord::new(clock.clone());
        clock.advance(60_000);
        assert_eq!([record.note_open(7, true), record.note_open(9, false)], [None; 2]);
        clock.advance(20_000);
        assert!(!was_opened(&record, 9, 21_000));
        assert!(was_opened(&record, 7, 21_000));
        assert!(was_opened(&record, 8, 81_000), "this daemon is too young to know");
        assert!(!was_opened(&record, 7, 15_000));
        assert_eq!([7, 8].map(|ino| record.note_open(ino, false)), [Some(2), None]);
        clock.advance(15_000);
        assert_eq!(record.note_open(7, true), None);
    }

    #[test]
    fn a_forgotten_open_still_counts() {
        let clock = ManualClock::at(100_000);
        let record = OpenRecord::new(clock.clone());
        clock.advance(60_000);
        for ino in 0..GENERATION_FILES_MAX as u64 {
            record.note(ino);
        }
        clock.advance(10_000);
        for ino in 0..=GENERATION_FILES_MAX as u64 {
            record.note(1_000_000 + ino);
        }
        assert!(was_opened(&record, 7, 11_000));
        assert!(!was_opened(&record, 7, 7_000));
    }
}

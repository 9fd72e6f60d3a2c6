//! Remembers which files the applications of this node have lately locked or opened for writing, for the
//! [resumption](super::leader::resumption) of other nodes' sessions.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bramble_proto::{GuardFilesRequest, WrittenFilesRequest};
use parking_lot::Mutex;
use raftstore::clock::{Clock, Moment};
use raftstore::meta::{Ino, NodeId};

use super::ClusterParts;

/// The record has the last files in two generations of this size. It fills a table of 16,384 buckets.
const GENERATION_FILES_MAX: usize = 14_336;
/// Swarm can start a successor just after a node has returned. It stops the old container within this time.
const GUARD_TIME: Duration = Duration::from_secs(15);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub struct OpenRecord {
    clock: Arc<dyn Clock>,
    state: Mutex<RecordedOpens>,
}

#[derive(Default)]
struct RecordedOpens {
    /// When each file was last used in that way. The newer generation comes first.
    generations: [HashMap<Ino, Moment>; 2],
    /// No use after this moment is missing.
    complete_since: Moment,
    /// The files that nodes had open for writing when they returned, and the end of that guard.
    guards: BTreeMap<NodeId, (HashSet<Ino>, Moment)>,
}

impl OpenRecord {
    /// An earlier daemon may have opened any file until now.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let state = Mutex::new(RecordedOpens {
            complete_since: clock.monotonic(),
            ..RecordedOpens::default()
        });
        Self { clock, state }
    }

    /// See [`bramble_backend::Backend::note_conflicting_use`].
    pub(super) fn note(&self, ino: Ino) {
        let (state, now) = (&mut *self.state.lock(), self.clock.monotonic());
        let [newer, older] = &mut state.generations;
        if newer.len() >= GENERATION_FILES_MAX {
            let forgotten = older.drain().map(|(_, at)| at);
            state.complete_since = forgotten.fold(state.complete_since, Moment::max);
            std::mem::swap(newer, older);
        }
        newer.insert(ino, now);
    }

    /// Records an open. Returns a node that guards the file.
    fn note_open(&self, ino: Ino, writes: bool) -> Option<NodeId> {
        // First, so that a question of the leader either finds this open, or has set its guard.
        if writes {
            self.note(ino);
        }
        let (state, now) = (&mut *self.state.lock(), self.clock.monotonic());
        state.guards.retain(|_, (_, end)| now < *end);
        let mut guards = state.guards.iter();
        guards.find_map(|(writer, (files, _))| files.contains(&ino).then_some(*writer))
    }

    /// Returns whether an application may have used one of the files during the writer's absence. If not, guards them.
    pub(super) fn guard(&self, request: GuardFilesRequest) -> bool {
        let (state, now) = (&mut *self.state.lock(), self.clock.monotonic());
        // The writer's clock may run a tenth too slow, and this one a tenth too fast.
        let since = now.minus(Duration::from_millis(request.absent_ms).saturating_mul(5) / 4);
        let is_recent = |ino: &Ino| {
            state
                .generations
                .iter()
                .any(|opens| opens.get(ino) >= Some(&since))
        };
        let was_opened = since < state.complete_since || request.inodes.iter().any(is_recent);
        if !was_opened {
            let files = HashSet::from_iter(request.inodes);
            state.guards.insert(request.writer, (files, now + GUARD_TIME));
        }
        was_opened
    }

    /// See [`bramble_backend::Backend::announce_open`].
    pub(super) async fn announce(&self, ino: Ino, writes: bool, cluster: &ClusterParts) {
        // A reader waits too: a database reads its files before it opens them for writing.
        while let Some(writer) = self.note_open(ino, writes) {
            // In a box, because few opens need this large future.
            let written = Box::pin(cluster.call(writer, ANSWER_TIMEOUT, WrittenFilesRequest {}));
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

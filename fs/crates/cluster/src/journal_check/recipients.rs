//! Chooses which nodes get this node's periodic report of how far its journal has come.
//!
//! The other nodes remember these reports, to recognise an older copy of this store. If all nodes got each
//! report, the work of an idle cluster would grow with the square of its nodes. But an idle journal does not
//! change. So a round goes to the nodes that have not confirmed the present state yet, and to two of the
//! others in turn. A node that misses a report has not confirmed it, and so gets the next round too.

use std::collections::{BTreeMap, VecDeque};

use raftstore::meta::NodeId;

/// In each round, this many nodes get a report that they have already. It shows them that this node still
/// runs, so they can stop a second copy of its store from starting.
const REPEATS_PER_ROUND: usize = 2;

#[derive(Default)]
pub(super) struct ReportRecipients {
    /// The number of frames (synced writes) of the journal in the last round.
    frames: u64,
    /// The nodes that know of `frames`, in the order of their answers.
    informed: VecDeque<NodeId>,
}

impl ReportRecipients {
    /// Begins a round in which the journal has `frames` frames. Returns those of `others` that get the
    /// report.
    pub(super) fn due<T>(&mut self, frames: u64, mut others: BTreeMap<NodeId, T>) -> BTreeMap<NodeId, T> {
        let is_unchanged = std::mem::replace(&mut self.frames, frames) == frames;
        self.informed.retain(|id| is_unchanged && others.contains_key(id));

        // The nodes whose answers are oldest get a repeat. `confirm` puts them at the end of the queue.
        self.informed.drain(..REPEATS_PER_ROUND.min(self.informed.len()));
        others.retain(|id, _| !self.informed.contains(id));
        others
    }

    /// Records the nodes that have accepted the report of this round.
    pub(super) fn confirm(&mut self, answering: impl IntoIterator<Item = NodeId>) {
        self.informed.extend(answering);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn news_go_to_all_and_repeats_to_two_in_turn() {
        const SILENT: NodeId = 6;
        let mut recipients = ReportRecipients::default();
        let mut round = |frames| {
            let due = recipients.due(frames, (1..=6).map(|id| (id, ())).collect());
            recipients.confirm(due.keys().copied().filter(|id| *id != SILENT));
            Vec::from_iter(due.into_keys())
        };
        assert_eq!(round(7), [1, 2, 3, 4, 5, SILENT]);
        assert_eq!(round(7), [1, 2, SILENT]);
        assert_eq!(round(7), [3, 4, SILENT]);
        assert_eq!(round(7), [1, 5, SILENT]);
        assert_eq!(round(8), [1, 2, 3, 4, 5, SILENT]);
    }
}

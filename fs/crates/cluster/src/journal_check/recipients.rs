//! Chooses the nodes that get a periodic report. If all got each one, the work of an idle cluster would grow with the
//! square of its nodes.

use std::collections::{BTreeMap, VecDeque};

use raftstore::meta::NodeId;

/// So many nodes get a report that they have already. They can tell a copy of this store that this node runs.
const REPEATS_PER_ROUND: usize = 2;

#[derive(Default)]
pub(super) struct ReportRecipients {
    frames: u64,
    /// The nodes that know of `frames`, in the order of their answers.
    informed: VecDeque<NodeId>,
}

impl ReportRecipients {
    /// Returns those of `others` that do not know of `frames`, and some of the rest in turn.
    pub(super) fn due<T>(&mut self, frames: u64, mut others: BTreeMap<NodeId, T>) -> BTreeMap<NodeId, T> {
        let is_unchanged = std::mem::replace(&mut self.frames, frames) == frames;
        self.informed.retain(|id| is_unchanged && others.contains_key(id));
        self.informed.drain(..REPEATS_PER_ROUND.min(self.informed.len()));
        others.retain(|id, _| !self.informed.contains(id));
        others
    }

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

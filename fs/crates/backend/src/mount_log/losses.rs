//! How the mount log stores lost changes: those that this node has acknowledged, and then could not commit.
//!
//! After such a loss, the next fsync of each open file that it concerns must fail (the crate's `losses.rs`
//! has the rules). A restart of the daemon must not hide a loss. So the *mount log*, which is memory that
//! outlives the daemon, records the newest loss of each subject, and for each open file its *mark*: the
//! number of the last loss that it need not report. [`KeptLosses`] is what the next daemon reads from these
//! records.
//!
//! The types are stored by the position of their variants and fields, so those must stay in their order.

use std::collections::BTreeMap;

use raftstore::meta::{Ino, MetaError};
use serde::{Deserialize, Serialize};

/// What a loss concerns. Only the newest loss of each subject counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LossSubject {
    /// Any change at all. An fsync of the mount's root reports this.
    Anything,
    /// A name or an attribute, of any inode.
    Names,
    /// Each inode without an entry of its own. A full table merges the entries of inodes into this one.
    Others,
    Inode(Ino),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptLoss {
    /// Losses are numbered from 1 on, in the order in which they happen.
    pub number: u64,
    pub cause: MetaError,
    /// Whether an fsync has failed because of this loss. Then files that are opened later need not report it.
    pub is_reported: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossRecord {
    /// Sets the newest loss of a subject. `None` removes the subject's entry.
    Loss(LossSubject, Option<KeptLoss>),
    /// Only versions up to 0.5 write this variant and the next, for files that have lost bytes. A reader
    /// ignores both, because a `Loss` covers each such file.
    Incomplete(Ino, Option<u64>),
    Complete(Ino),
    /// An open file need not report the losses up to this number.
    Mark {
        ino: Ino,
        handle: u64,
        upto: u64,
    },
}

/// The state that the [`LossRecord`]s of a log describe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeptLosses {
    pub losses: BTreeMap<LossSubject, KeptLoss>,
    /// For each open file, by inode and handle: the last loss that it need not report. A file without a mark
    /// reports each loss that concerns it.
    pub marks: BTreeMap<(Ino, u64), u64>,
}

impl KeptLosses {
    pub(super) fn apply(&mut self, record: LossRecord) {
        match record {
            LossRecord::Loss(subject, Some(loss)) => drop(self.losses.insert(subject, loss)),
            LossRecord::Loss(subject, None) => drop(self.losses.remove(&subject)),
            LossRecord::Incomplete(..) | LossRecord::Complete(_) => {}
            LossRecord::Mark { ino, handle, upto } => drop(self.marks.insert((ino, handle), upto)),
        }
    }

    /// The fewest records that describe this state, for a shortened log.
    pub(super) fn records(self) -> impl Iterator<Item = LossRecord> {
        let losses = self
            .losses
            .into_iter()
            .map(|(subject, loss)| LossRecord::Loss(subject, Some(loss)));
        let marks = self
            .marks
            .into_iter()
            .map(|((ino, handle), upto)| LossRecord::Mark { ino, handle, upto });
        losses.chain(marks)
    }
}

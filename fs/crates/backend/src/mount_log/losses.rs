//! Acknowledged changes that are lost. The next daemon must go on reporting them.

use std::collections::BTreeMap;

use raftstore::meta::{Ino, MetaError};
use serde::{Deserialize, Serialize};

/// What a loss concerns. Only the newest loss of each subject counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LossSubject {
    Anything,
    /// A name or an attribute, of any inode.
    Names,
    /// Each inode without a loss of its own, because there were too many.
    Others,
    Inode(Ino),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptLoss {
    pub number: u64,
    pub cause: MetaError,
    pub is_reported: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossRecord {
    Loss(LossSubject, Option<KeptLoss>),
    /// Only versions up to 0.5 write these two, for files that have lost bytes. A `Loss` covers each such file.
    Incomplete(Ino, Option<u64>),
    Complete(Ino),
    /// An open file need not report the losses up to this number.
    Mark {
        ino: Ino,
        handle: u64,
        upto: u64,
    },
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeptLosses {
    pub losses: BTreeMap<LossSubject, KeptLoss>,
    /// By inode and handle. A file without a mark reports each loss that concerns it.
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

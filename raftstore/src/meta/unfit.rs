//! Counts the changes that `apply` has refused because they contradict the state ([`MetaError::Unfit`]).
//!
//! An example is a name whose inode is missing. All nodes have the same state, so they all refuse the change,
//! and no peer could repair it. The cause is a defect of the binary, so the node keeps running, and `bramble
//! status` shows the count. The record is local to the node, and starts at zero with each version of the
//! binary.

use serde::{Deserialize, Serialize};

use super::{MetaError, Reply, applied};
use crate::kv::{KvError, Pair, Read};

/// Key of the count and of the binary version that it belongs to. Another version may not have the defect.
const UNFIT_KEY: &[u8] = b"\0unfit";
const BINARY_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Changes that this version of the binary refused because they contradict the state. Written in the same
/// engine batch as the state. So the replay of log entries after a crash counts none twice. A proposal that
/// is in the log twice does count twice, because the repeat gets the same answer.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UnfitChanges {
    /// Number of refused changes.
    pub count: u64,
    /// Log index of the last one.
    pub log_index: u64,
    /// Why the last one was refused.
    pub what: String,
}

impl UnfitChanges {
    /// Reads the record in `kv`. Counts of other binary versions are ignored.
    pub(super) fn read(kv: &dyn Read) -> Result<Self, KvError> {
        let kept: Option<(String, Self)> = applied::read(kv, UNFIT_KEY)?;
        let ours = kept.filter(|(version, _)| version == BINARY_VERSION);
        Ok(ours.map(|(_, unfit)| unfit).unwrap_or_default())
    }

    /// The record to store.
    pub(super) fn to_record(&self) -> Result<Pair, KvError> {
        applied::record(UNFIT_KEY, &(BINARY_VERSION, self))
    }

    /// Counts the refused changes in the answer to the log entry at `log_index`.
    pub(super) fn note(&mut self, log_index: u64, answer: &Result<Reply, MetaError>) {
        let errors: Vec<&MetaError> = match answer {
            Ok(Reply::Batch { refused }) => refused.iter().map(|(_, error)| error).collect(),
            Ok(_) => return,
            Err(error) => vec![error],
        };
        for error in errors {
            if let MetaError::Unfit(what) = error {
                tracing::error!(
                    log_index,
                    what,
                    "a change does not fit the state: all nodes refuse it"
                );
                self.count += 1;
                self.log_index = log_index;
                self.what.clone_from(what);
            }
        }
    }
}

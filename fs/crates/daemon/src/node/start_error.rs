//! Why a node could not start: the errors of `RunningNode::start`.

use std::io;

use bramble_data_dir::layout::StoreError;
use bramble_data_dir::tls::TlsError;
use raftstore::meta::FEATURE_LEVEL;

use crate::upkeep::storage::StorageError;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The address or the path of a socket, and its error.
    #[error("cannot listen on {0}: {1}")]
    Listen(String, io::Error),
    #[error("Raft cannot start: {0}")]
    Raft(String),
    #[error(
        "the cluster uses feature level {0}, and this program supports {FEATURE_LEVEL} at most: install the bramble version that \
         the other nodes run"
    )]
    /// The cluster's log may have operations that this binary cannot apply.
    TooOld(u32),
    /// The first start after `bramble init` has failed.
    #[error("cannot create the cluster: {0}")]
    Founding(String),
    /// The first start after `bramble recover` has failed.
    #[error("cannot restart the cluster from this store alone: {0}")]
    Takeover(String),
}

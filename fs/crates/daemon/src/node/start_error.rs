//! Why a node could not start.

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
    #[error("cannot listen on {0}: {1}")]
    Listen(String, io::Error),
    #[error("Raft cannot start: {0}")]
    Raft(String),
    #[error(
        "the cluster uses feature level {0}, and this program supports {FEATURE_LEVEL} at most: install the bramble version that \
         the other nodes run"
    )]
    TooOld(u32),
    #[error("cannot create the cluster: {0}")]
    Founding(String),
    #[error("cannot restart the cluster from this store alone: {0}")]
    Takeover(String),
}

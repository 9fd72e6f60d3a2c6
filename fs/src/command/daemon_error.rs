//! Why a request to this node's daemon failed. Commands decide by the variant, and show the text.

use std::path::PathBuf;

use bramble_cluster::client::wire::WireError;
use bramble_cluster::system_changes::no_quorum;
use bramble_data_dir::layout::StoreError;
use bramble_proto::HealthResponse;

#[derive(Debug, thiserror::Error)]
pub(crate) enum DaemonError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("no daemon is running for the store {store}: {advice}")]
    NotRunning { store: PathBuf, advice: String },
    #[error("the daemon for the store {store} did not answer within {limit_s} s")]
    TimedOut { store: PathBuf, limit_s: u64 },
    /// The daemon was reached, but the request has failed.
    #[error(transparent)]
    Request(#[from] WireError),
    /// The request has failed while the cluster had no majority. The text is the finding of `bramble status`.
    #[error("{0}")]
    NoMajority(String),
    #[error("not healthy: {0}")]
    Unhealthy(String),
    /// The cluster has removed the node, so it never becomes healthy.
    #[error("not healthy: {0}")]
    Removed(String),
}

impl DaemonError {
    /// Whether a missing majority can be the cause.
    pub(super) fn may_be_outage(&self) -> bool {
        match self {
            Self::Request(error @ WireError::Refused(_)) => *error == no_quorum(),
            Self::Request(
                WireError::NotLeader(_)
                | WireError::NotNow(_)
                | WireError::Unknown(_)
                | WireError::Unreachable(_),
            )
            | Self::TimedOut { .. }
            | Self::Unhealthy(_) => true,
            _ => false,
        }
    }

    /// Replaces this error with `outage`, the status's sentence about the missing majority. If the outcome of
    /// the request is unknown, the text warns that it may still be carried out.
    pub(super) fn caused_by(self, outage: String) -> Self {
        Self::NoMajority(match self {
            Self::Request(WireError::Unknown(_)) | Self::TimedOut { .. } => {
                format!("{outage} If this command changes something, the change can still take effect.")
            }
            _ => outage,
        })
    }

    /// The error for an answer that says that the node is not healthy.
    pub(crate) fn of_unhealthy(health: HealthResponse) -> Self {
        if health.removed() {
            Self::Removed(health.reason)
        } else {
            Self::Unhealthy(health.reason)
        }
    }
}

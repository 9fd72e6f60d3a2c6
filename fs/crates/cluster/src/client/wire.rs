//! The error of all calls between nodes, and the encoding of messages with postcard.
//!
//! After a failed call, the caller must know whether the callee may have done it: a proposal whose answer was
//! lost can still commit. So each [`WireError`] belongs to one of two classes, and
//! [`WireError::nothing_done`] tells them apart. A gRPC code is too coarse for that, so the whole error
//! travels in the details of the status.
//!
//! A status without such details comes from gRPC itself. It counts as "nothing done" only if no connection
//! came about, or if its code says that the method is unknown or the request invalid. In each other case, the
//! outcome is unknown. That is the safe side: a caller can always treat a request that was not done as one
//! that may have been. An error of a later release, whose details this one cannot decode, is judged by its
//! code in the same way.

use raftstore::kv::KvError;
use raftstore::meta::{MetaError, NodeId, RecordError};
use rustls::CertificateError;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

/// The reason in [`WireError::Unreachable`] if only one of two nodes of a cluster has got a new authority.
pub const OTHER_AUTHORITY: &str =
    "another node has another certificate authority: `bramble rekey` has not run on all nodes";

/// Why a node did not do what another one requested.
///
/// postcard encodes a variant by its position, and nodes of two releases exchange these errors. So the order
/// of the variants must stay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum WireError {
    /// The callee does not lead; nothing was done. Names the leader's id and address if it knows them.
    #[error("this node is not the leader")]
    NotLeader(Option<(NodeId, String)>),
    /// The callee could not do it now; nothing was done, and the caller may try again.
    #[error("{0}")]
    NotNow(String),
    /// The outcome is unknown: the callee may or may not have done it.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// The callee cannot be reached; nothing was done.
    #[error("cannot connect: {0}")]
    Unreachable(String),
    /// The caller has no certificate of this cluster.
    #[error("a certificate of this cluster is needed for this call")]
    NotMember,
    /// The caller was removed from the cluster.
    #[error(
        "this node was removed from the cluster: stop it, delete its store, and join again with a new token if you \
         want it back"
    )]
    Removed,
    /// The request was meant for another node.
    #[error("this is node {here}, not node {wanted}")]
    WrongTarget {
        /// The node that the caller meant.
        wanted: NodeId,
        /// The node that answered.
        here: NodeId,
    },
    /// The request was understood and refused; the text tells the user what to do.
    #[error("{0}")]
    Refused(String),
    /// No such chunk here, or no good copy of it.
    #[error("there is no good copy here")]
    NotThere,
    /// The device is full.
    #[error("the device is full")]
    NoSpace,
    /// The request could not be decoded, is too large or is not allowed, or the callee does not know its
    /// method.
    #[error("malformed request: {0}")]
    Malformed(String),
    /// The callee has stopped for good. It may have done the request before that.
    #[error("the node has stopped: {0}")]
    Stopped(String),
}

impl WireError {
    /// The nearest gRPC code. A node that gets the status reads its details, and not this code.
    fn code(&self) -> Code {
        match self {
            Self::NotLeader(_) | Self::WrongTarget { .. } => Code::FailedPrecondition,
            Self::NotNow(_) | Self::Unreachable(_) => Code::Unavailable,
            Self::Unknown(_) => Code::Unknown,
            Self::NotMember => Code::Unauthenticated,
            Self::Removed | Self::Refused(_) => Code::PermissionDenied,
            Self::NotThere => Code::NotFound,
            Self::NoSpace => Code::ResourceExhausted,
            Self::Malformed(_) => Code::InvalidArgument,
            Self::Stopped(_) => Code::Aborted,
        }
    }

    /// The error of a leader that no majority has confirmed in time.
    #[must_use]
    pub fn unconfirmed_leader() -> Self {
        Self::NotNow("no majority confirms a leader".into())
    }

    /// True if the callee runs, but only one of the two nodes has the cluster's new certificate authority.
    #[must_use]
    pub fn is_other_authority(&self) -> bool {
        matches!(self, Self::Unreachable(why) if why == OTHER_AUTHORITY)
    }

    /// True if it is certain that the callee has not done what was requested. A request of several steps can
    /// still have left its first ones behind: a refused removal, for example, can leave its node marked as
    /// leaving.
    #[must_use]
    pub fn nothing_done(&self) -> bool {
        !matches!(self, Self::Unknown(_) | Self::Stopped(_))
    }
}

impl From<KvError> for WireError {
    /// The callee cannot read its own state now.
    fn from(error: KvError) -> Self {
        Self::NotNow(error.to_string())
    }
}

impl From<MetaError> for WireError {
    fn from(error: MetaError) -> Self {
        Self::Refused(error.to_string())
    }
}

impl From<RecordError> for WireError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Unreadable(error) => error.into(),
            RecordError::Malformed(name, error) => Self::Malformed(format!("{name}: {error}")),
        }
    }
}

impl From<WireError> for Status {
    fn from(error: WireError) -> Self {
        let details = postcard::to_vec(&error).unwrap_or_default();
        Self::with_details(error.code(), error.to_string(), details.into())
    }
}

impl From<Status> for WireError {
    fn from(status: Status) -> Self {
        if let Ok(error) = postcard::from_bytes(status.details()) {
            return error;
        }

        // The status is not from a node's handler. If no connection came about, the request was never sent.
        let mut source = std::error::Error::source(&status);
        while let Some(error) = source {
            if error.is::<tonic::ConnectError>() {
                return Self::Unreachable(innermost(error));
            }
            source = error.source();
        }

        match status.code() {
            Code::Unimplemented | Code::InvalidArgument => Self::Malformed(status.message().to_owned()),
            _ => Self::Unknown(status.message().to_owned()),
        }
    }
}

/// Returns the text of an error's deepest cause, which tells an administrator most. Returns
/// [`OTHER_AUTHORITY`] if that cause is a certificate from another authority of this cluster.
pub(super) fn innermost(error: &(dyn std::error::Error + 'static)) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }

    let wrapped = deepest.downcast_ref().and_then(std::io::Error::get_ref);
    match wrapped.and_then(|error| error.downcast_ref()) {
        // All authorities of one cluster have the same name, so rustls finds the issuer, and only the
        // signature is wrong. A certificate of another cluster would fail with an unknown issuer.
        Some(rustls::Error::InvalidCertificate(CertificateError::BadSignature)) => OTHER_AUTHORITY.into(),
        _ => deepest.to_string(),
    }
}

/// Decodes a postcard message of another node. Its error counts as "nothing done". So a caller that decodes
/// the answer to a change must turn that error into [`WireError::Unknown`].
///
/// # Errors
/// [`WireError::Malformed`] if it is not one.
pub fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    postcard::from_bytes(bytes).map_err(|error| WireError::Malformed(format!("{error:?}")))
}

/// Encodes a postcard message.
///
/// # Errors
/// [`WireError::Malformed`] if the value cannot be encoded; a defect.
pub fn encode<T: Serialize>(value: &T) -> Result<bytes::Bytes, WireError> {
    postcard::to_vec(value)
        .map(Into::into)
        .map_err(|error| WireError::Malformed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_survive_the_wire() {
        let errors = [
            WireError::NotLeader(Some((3, "192.0.2.3:7400".into()))),
            WireError::NotLeader(None),
            WireError::NotNow("later".into()),
            WireError::Unknown("lost".into()),
            WireError::Unreachable("refused".into()),
            WireError::NotMember,
            WireError::Removed,
            WireError::WrongTarget { wanted: 1, here: 2 },
            WireError::Refused("because".into()),
            WireError::NotThere,
            WireError::NoSpace,
            WireError::Malformed("bits".into()),
            WireError::Stopped("poisoned".into()),
        ];
        for error in errors {
            assert_eq!(WireError::from(Status::from(error.clone())), error);
        }
    }

    #[test]
    fn a_status_of_unknown_origin_leaves_the_outcome_open() {
        let error = WireError::from(Status::internal("stream reset"));
        assert_eq!(error, WireError::Unknown("stream reset".into()));
        assert!(!error.nothing_done());
    }

    #[test]
    fn garbage_is_malformed() {
        for seed in 0u8..64 {
            let bytes: Vec<u8> = (0..seed)
                .map(|i| i.wrapping_mul(37) ^ seed.wrapping_mul(91))
                .collect();
            let _ = decode::<raftstore::meta::Proposal>(&bytes);
            let _ = WireError::from(Status::with_details(Code::Unknown, "x", bytes.into()));
        }
        assert!(matches!(
            decode::<raftstore::meta::Proposal>(b"\xff\xff"),
            Err(WireError::Malformed(_))
        ));
    }
}

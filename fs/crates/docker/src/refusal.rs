//! The errors of the plugin, and whether Docker may hear them.
//!
//! Docker takes an error in an answer as final. After an error for `Get`, it even forgets the volume. But
//! many errors say nothing about the volume: the node may lack a quorum, or be stopping. So only a
//! [`Refusal`] that is certain becomes an answer. Any other becomes a [`NoAnswer`], after which the driver
//! tries again, and in the end closes the connection.

use bramble_backend::BackendError;
use bramble_posix::FsError;
use bramble_volumes::{OPTIONS, OptionError, VolumesError};
use serde_json::{Value, json};

use super::tree::DirectoryError;

/// The connection must be closed without an answer, for this reason.
///
/// If the *answer* to `Get` is an error, Docker assumes that the volume does not exist, and forgets it. If
/// the connection breaks, Docker keeps the volume, but its command fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NoAnswer(pub String);

/// Why a request was not carried out.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{0}")]
    BadRequest(String),
    /// An option is unknown or has an invalid value.
    #[error("{}", with_options(.0))]
    BadOption(OptionError),
    /// Containers use the volume.
    #[error(
        "volume {volume} is in use on {users}: first remove the containers that use it. If there are none, \
         run `bramble volume rm --force {volume}`"
    )]
    InUse {
        volume: String,
        /// Names of nodes, each with its containers.
        users: String,
    },
    /// [`VolumeStore`](super::store::VolumeStore) refused the request.
    #[error(transparent)]
    Volumes(#[from] VolumesError),
    /// Docker cannot use the volume's directory.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("this node is stopping")]
    Stopping,
}

impl Refusal {
    /// The answer for Docker, if the refusal is certain. Otherwise, as without a quorum, returns
    /// [`NoAnswer`].
    pub(super) fn to_answer(&self) -> Result<Value, NoAnswer> {
        let is_certain = match self {
            Self::BadRequest(_) | Self::BadOption(_) | Self::InUse { .. } => true,
            Self::Directory(error) => *error != DirectoryError::Silent,
            Self::Stopping | Self::Volumes(VolumesError::Postponed(_)) => false,
            Self::Volumes(
                VolumesError::Refused(_)
                | VolumesError::Open { .. }
                | VolumesError::InUse { .. }
                | VolumesError::HeldElsewhere { .. },
            ) => true,
            Self::Volumes(VolumesError::Filesystem(error)) => matches!(
                error,
                FsError::Refused(_) | FsError::Backend(BackendError::NoSpace)
            ),
        };

        if is_certain {
            Ok(json!({ "Err": self.to_string() }))
        } else {
            Err(NoAnswer(self.to_string()))
        }
    }

    /// The answer to `Get`. Docker forgets the volume after any error, so this answers only if the volume
    /// does not exist.
    pub(super) fn to_get_answer(&self) -> Result<Value, NoAnswer> {
        match self {
            Self::Volumes(error) if error.is_unknown() => self.to_answer(),
            other => Err(NoAnswer(other.to_string())),
        }
    }
}

/// Appends all options with their descriptions, unless the message has them already.
fn with_options(error: &OptionError) -> String {
    let message = error.to_string();
    if OPTIONS.iter().all(|(_, takes)| message.contains(takes)) {
        return message;
    }
    let known: Vec<String> = OPTIONS
        .iter()
        .map(|(name, takes)| format!("{name} ({takes})"))
        .collect();
    format!("{message}; the options are: {}", known.join(", "))
}

//! Hides adopted volumes from Docker.
//!
//! `bramble volume adopt` turns an existing directory into a volume. Docker must not learn of that volume by
//! accident: it asks each plugin for a name before it creates a local volume, and takes any volume with that
//! name. It also prunes the volumes that no container uses. So an adopted volume gets a label, and Bramble's
//! plugin hides it until a user names it together with Bramble's driver.

use std::collections::BTreeMap;

use super::{VolumeStatus, Volumes, VolumesError};

/// The label of a volume that `bramble volume adopt` has made. Its value is a [`DockerAccess`].
pub const ADOPTED_LABEL: &str = "bramble.adopted";

/// Whether the plugin tells Docker about an adopted volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DockerAccess {
    Hidden,
    /// A user has named the volume together with Bramble's driver.
    Shown,
}

impl DockerAccess {
    /// `None` for a volume that is not adopted.
    #[must_use]
    pub fn of(labels: &BTreeMap<String, String>) -> Option<Self> {
        let value = labels.get(ADOPTED_LABEL)?;
        [Self::Hidden, Self::Shown]
            .into_iter()
            .find(|access| access.word() == value)
    }

    /// The value of the label.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Hidden => "hidden",
            Self::Shown => "shown",
        }
    }
}

impl VolumeStatus {
    /// A volume that is in use stays visible despite its label, because a container can have got it before it
    /// was hidden.
    #[must_use]
    pub fn is_hidden_from_docker(&self) -> bool {
        DockerAccess::of(&self.labels) == Some(DockerAccess::Hidden) && self.users.is_empty()
    }
}

impl Volumes {
    /// Sets the label, which also marks the volume as adopted.
    pub async fn set_docker_access(
        &self,
        name: &str,
        access: DockerAccess,
    ) -> Result<VolumeStatus, VolumesError> {
        self.set_label(name, ADOPTED_LABEL, access.word()).await
    }
}

//! Keeps adopted volumes from Docker, which takes any volume with a matching name and prunes those without a container.

use std::collections::BTreeMap;

use super::{VolumeStatus, Volumes, VolumesError};

/// The label of a volume that `bramble volume adopt` has made. Its value is a [`DockerAccess`].
pub const ADOPTED_LABEL: &str = "bramble.adopted";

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

    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Hidden => "hidden",
            Self::Shown => "shown",
        }
    }
}

impl VolumeStatus {
    /// A container can have got the volume before it was hidden.
    #[must_use]
    pub fn is_hidden_from_docker(&self) -> bool {
        DockerAccess::of(&self.labels) == Some(DockerAccess::Hidden) && self.users.is_empty()
    }
}

impl Volumes {
    /// Also marks the volume as adopted.
    pub async fn set_docker_access(
        &self,
        name: &str,
        access: DockerAccess,
    ) -> Result<VolumeStatus, VolumesError> {
        self.set_label(name, ADOPTED_LABEL, access.word()).await
    }
}

//! Volumes, quotas, snapshots and clones, for the command line and Docker's plugin.
//!
//! The replicated state machine makes and checks each change. [`Volumes`] finds the
//! directories for these operations, and reports the state of the volumes.

mod adoption;
mod copies;
mod dissolution;
mod docker_access;
mod node_commits;
mod options;
mod ownership;
mod path_claims;
mod request;
mod schedule;
mod service;
pub mod status;
mod survey;
#[cfg(test)]
mod tests;
mod users;

pub use docker_access::{ADOPTED_LABEL, DockerAccess};
pub use node_commits::{COMMIT_WAIT_MAX, CommitAnswer, MissCause, MissedNode};
pub use options::{ALL_VOLUMES_OPTION, OPTIONS, parse_change, parse_options, take_exclusive, take_schedule};
pub use path_claims::PathClaims;
pub use request::NewVolume;
pub use schedule::{ScheduleChoice, SnapshotScheduler, SnapshotShortage};
pub use service::{Nodes, OpenFileSearch, Volumes, VolumesError, VolumesParts};
pub use status::{CLAIM_LABEL, SnapshotStatus, VolumeList, VolumeStatus};
pub use survey::{DirectoryUse, PathSurvey};
pub use users::VolumeContainers;

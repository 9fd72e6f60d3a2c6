//! Volumes, quotas, snapshots and clones, for the command line and Docker's plugin.
//!
//! The replicated state machine makes and checks each change. [`Volumes`] finds the
//! directories for these operations, and reports the state of the volumes.

mod adoption;
mod copies;
mod dissolution;
mod docker_access;
mod free_space;
mod holders;
mod moment;
mod node_commits;
mod options;
mod parts;
mod request;
mod restore;
mod schedule;
mod service;
pub mod status;
mod survey;
#[cfg(test)]
mod tests;
mod undo;
mod users;

pub use docker_access::{ADOPTED_LABEL, DockerAccess};
pub use free_space::{ChunkDevice, DeviceSpace, KeptSnapshot, SnapshotLoss, SnapshotShortage};
pub use holders::EXCLUSIVE_LABEL;
pub use moment::TakenSnapshots;
pub use node_commits::{COMMIT_WAIT_MAX, CommitAnswer, CommitRequest, MissCause, MissedNode};
pub use options::{
    ALL_VOLUMES_OPTION, LABEL_OPTION_PREFIX, OPTIONS, parse_change, parse_options, take_exclusive,
    take_schedule,
};
pub use parts::{
    BACKUP_SNAPSHOT_NAME, PartSearch, PartVersion, RestoreSource, RestoreTarget, SiteMoment, contains_any,
};
pub use request::NewVolume;
pub use restore::{RestorePart, Restored};
pub use schedule::{
    INITIAL_SCHEDULE, ScheduleChoice, SnapshotScheduler, expiring_snapshots, initial_records,
    is_initial_schedule_record,
};
pub use service::{Nodes, OpenFileSearch, Removal, Volumes, VolumesError, VolumesParts};
pub use status::{CLAIM_LABEL, INSTALLATION_LABEL, SnapshotStatus, VolumeList, VolumeStatus};
pub use survey::{DirectoryUse, PathSurvey};
pub use users::VolumeContainers;

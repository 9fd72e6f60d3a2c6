//! Volumes, quotas, snapshots and clones, for the command line and the drivers for Docker and Kubernetes.
//!
//! A *volume* is a named directory of the filesystem. It is also a *project*: a tree whose use is counted and
//! can be limited, as in XFS. A directory with a quota is a project without a name. The rest of the tree is
//! called the *plain directories*, or the files "outside" of volumes. Their snapshots are listed under the
//! name `/`.
//!
//! The replicated state machine (`raftstore::meta`) checks and makes each change, as a `VolumeOp` in a Raft
//! log entry. This crate does what one log entry cannot do: it resolves paths, divides long work into steps,
//! asks other nodes, and decides when snapshots come and go. It knows neither Docker's API nor the network.
//! The daemon supplies those through the traits [`Nodes`], [`OpenFileSearch`] and [`ChunkDevice`].
//!
//! Each daemon has one [`Volumes`]. Most modules add methods to that type. [`SnapshotScheduler`] runs the
//! snapshot schedules, and [`VolumeStatus`] is what callers learn about a volume.
//!
//! Read the files in this order:
//!
//! 1. `service`: the type [`Volumes`], and how a volume is created and removed. `options` and `request` parse
//!    its input, and `status` has its answers.
//! 2. `node_commits` and `moment`: how a snapshot gets the changes that other nodes still have in memory.
//! 3. `copies`, `undo` and `restore`: clones and restores. `parts` finds the snapshots that a restore can
//!    use.
//! 4. `holders`, `users` and `docker_access`: who uses a volume, and who may.
//! 5. `survey`, `adoption` and `dissolution`: how an existing directory becomes a project, and plain again.
//! 6. `schedule`: snapshots at regular times. `free_space`: their early removal when the devices are full.
//!
//! `docs/design/volumes.md` describes the parts that other crates contribute.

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
    ALL_VOLUMES_OPTION, LABEL_OPTION_PREFIX, OPTIONS, OptionError, parse_change, parse_options,
    take_exclusive, take_schedule,
};
pub use parts::{
    BACKUP_SNAPSHOT_NAME, PartSearch, PartVersion, RestoreSource, RestoreTarget, SiteMoment, contains_any,
};
pub use request::NewVolume;
pub use restore::{RestorePart, Restored};
pub use schedule::{
    INITIAL_SCHEDULE, ScheduleChoice, ScheduleError, SnapshotScheduler, expiring_snapshots, initial_records,
    is_initial_schedule_record,
};
pub use service::{Nodes, OpenFileSearch, Removal, Volumes, VolumesError, VolumesParts};
pub use status::{CLAIM_LABEL, INSTALLATION_LABEL, SnapshotStatus, VolumeList, VolumeStatus};
pub use survey::{DirectoryUse, PathSurvey};
pub use users::VolumeContainers;

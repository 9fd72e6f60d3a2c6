//! What the command line and the *worker* (the process that runs restic for a backup) ask their daemon about
//! backups, and what it answers. Both travel as JSON. `BackupService::answer` handles the calls.

use std::collections::BTreeMap;
use std::path::PathBuf;

use raftstore::meta::{Volume, VolumeOptions};
use serde::{Deserialize, Serialize};

use super::results::{BackupResults, BackupTask, RunClaim, RunEvent};
use super::settings::BackupSettings;

/// The label of a temporary volume that a restore is filling. No backup saves such a volume.
pub(super) const RESTORING_LABEL: &str = "bramble.restoring";

/// The answer to each call is a [`BackupOverview`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupCall {
    /// Changes nothing.
    Read,
    /// Replaces the settings.
    Configure(BackupSettings),
    /// Begins a run. Fails if one is under way.
    Request(BackupTask),
    /// A worker reports its progress or a result. Fails if its claim is no longer valid, because the run has
    /// ended or another node has taken it over.
    Report(RunClaim, RunEvent),
    /// A restore writes the saved record of snapshot schedules. Fails if the cluster has chosen schedules of
    /// its own.
    AdoptSchedules(Vec<u8>),
}

/// All that a worker or a command needs to know of the cluster, as it is after the call.
#[derive(Serialize, Deserialize)]
pub struct BackupOverview {
    pub settings: BackupSettings,
    pub results: BackupResults,
    /// The volumes that a run saves.
    pub volumes: Vec<VolumeDefinition>,
    /// The record of snapshot schedules. Backups do not interpret it.
    pub schedules: Vec<u8>,
    /// The first few absolute paths with files that belong to no volume. Empty if there are none.
    pub outside: Vec<String>,
    /// The name of the node that answers.
    pub node: String,
    pub mount: PathBuf,
    /// Its wall clock: seconds since 1970.
    pub now_s: i64,
    #[serde(default)]
    pub cluster_id: String,
}

/// What `bramble volume create` needs to make a volume again. Repositories keep this form, so it never
/// changes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct VolumeDefinition {
    pub name: String,
    /// Written as on the command line. Options that are not set are left out.
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
}

impl VolumeDefinition {
    pub(super) fn of(volume: Volume) -> Self {
        let VolumeOptions {
            limits,
            uid,
            gid,
            mode,
            replicas,
            path,
            keep,
        } = volume.options;
        // A limit of 0 means none.
        let limit = |limit: u64| (limit > 0).then(|| limit.to_string());
        let options = [
            ("size", limit(limits.bytes)),
            ("inodes", limit(limits.inodes)),
            ("uid", uid.map(|uid| uid.to_string())),
            ("gid", gid.map(|gid| gid.to_string())),
            ("mode", mode.map(|mode| format!("{mode:04o}"))),
            ("replicas", replicas.map(|replicas| replicas.to_string())),
            ("path", Some(path).filter(|path| !path.is_empty())),
            ("keep", keep.then(|| "true".into())),
        ];
        let given = options
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), value?)));
        Self {
            name: volume.name,
            options: given.collect(),
            labels: volume.labels,
        }
    }
}

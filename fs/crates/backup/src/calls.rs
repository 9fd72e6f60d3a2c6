//! What the command line and the worker ask their daemon.

use std::collections::BTreeMap;
use std::path::PathBuf;

use raftstore::meta::{Volume, VolumeOptions};
use serde::{Deserialize, Serialize};

use super::results::{BackupResults, BackupTask, RunClaim, RunEvent};
use super::settings::BackupSettings;

/// Marks a volume that a restore is filling. No run saves it.
pub(super) const RESTORING_LABEL: &str = "bramble.restoring";

/// The answer to each call is a [`BackupOverview`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupCall {
    Read,
    Configure(BackupSettings),
    /// Begins a run. Fails if one is under way.
    Request(BackupTask),
    Report(RunClaim, RunEvent),
    /// Writes the record of snapshot schedules. Fails if the cluster has one.
    AdoptSchedules(Vec<u8>),
}

#[derive(Serialize, Deserialize)]
pub struct BackupOverview {
    pub settings: BackupSettings,
    pub results: BackupResults,
    pub volumes: Vec<VolumeDefinition>,
    /// The record of snapshot schedules. Backups do not interpret it.
    pub schedules: Vec<u8>,
    /// Paths with files that belong to no volume.
    pub outside: Vec<String>,
    pub node: String,
    pub mount: PathBuf,
    pub now_s: i64,
    #[serde(default)]
    pub cluster_id: String,
}

/// What `bramble volume create` needs to make a volume again. Repositories keep this form, so it never changes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct VolumeDefinition {
    pub name: String,
    /// Written as on the command line.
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

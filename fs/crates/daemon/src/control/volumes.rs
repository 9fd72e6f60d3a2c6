//! Runs the requests for volumes, snapshots and quotas.
//!
//! The crate `volumes` does the work. This module translates the command line's messages into its calls, and
//! returns their results as JSON. It also passes on two requests of other nodes ([`MountChanges`]): to commit
//! before a snapshot, and to free space.
//!
//! The volumes need the mounted filesystem, but the node answers requests earlier. So they are reached
//! through a [`VolumesSlot`], which is empty until the mount.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::server::meta::MountChanges;
use bramble_posix::FsError;
use bramble_proto::volume_request::Action;
use bramble_proto::{CommitChangesRequest, QuotaSet, VolumeCreate, VolumeRemove, VolumeSet};
use bramble_volumes::{
    ADOPTED_LABEL, ALL_VOLUMES_OPTION, CommitRequest, DockerAccess, LABEL_OPTION_PREFIX, NewVolume,
    OptionError, Removal, RestorePart, Volumes, VolumesError, parse_change, take_exclusive, take_schedule,
};
use raftstore::meta::{OUTSIDE_NAME, ProjectLimits, TreeSource};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A request fails after this time without progress. It is longer than an election takes.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Set once the filesystem is mounted.
#[derive(Default)]
pub struct VolumesSlot(OnceLock<Arc<Volumes>>);

impl VolumesSlot {
    pub fn set(&self, volumes: Arc<Volumes>) {
        let _ = self.0.set(volumes);
    }

    /// Runs a request. Returns the answer as JSON.
    pub(crate) async fn run(&self, action: Action) -> Result<String, WireError> {
        let volumes = self
            .0
            .get()
            .ok_or_else(|| WireError::NotNow("the filesystem is not mounted yet: try again".into()))?;

        // After a timeout, a request that only reads can simply be repeated. The outcome of a change is
        // unknown.
        let timeout_error = match action {
            Action::List(_) | Action::Get(_) | Action::Locate(_) | Action::Survey(_) | Action::TopDirectories(_) | Action::Moments(_) => {
                WireError::NotNow("no answer within 20 s: see `bramble status`".into())
            }
            _ => WireError::Unknown(
                "no answer within 20 s: the change may still be under way (`bramble volume ls` shows its result)".into(),
            ),
        };

        let mut answer = std::pin::pin!(run(volumes, action));
        loop {
            let steps = volumes.work_steps();
            match tokio::time::timeout(TIMEOUT, &mut answer).await {
                Ok(answer) => return answer,
                // A clone or a restore of many files may take as long as it needs, while it makes progress.
                Err(_) if volumes.work_steps() > steps => {}
                Err(_) => return Err(timeout_error),
            }
        }
    }
}

#[async_trait]
impl MountChanges for VolumesSlot {
    async fn free_up_space(&self, lacking_bytes: u64) -> bool {
        match self.0.get() {
            Some(volumes) => volumes.free_up_space_here(lacking_bytes).await,
            // The daemon is starting, so the caller should try again.
            None => true,
        }
    }

    async fn commit(
        &self,
        CommitChangesRequest {
            pause_id: id,
            pause_ms,
        }: CommitChangesRequest,
    ) -> Result<(), WireError> {
        // In the message, the id 0 means no pause, and an id with the time 0 ends that pause.
        let request = match (id, Duration::from_millis(pause_ms.into())) {
            (0, _) => CommitRequest::Commit,
            (_, Duration::ZERO) => CommitRequest::Resume { id },
            (_, time) => CommitRequest::Pause { id, time },
        };

        // Without a mount, no application can have changed anything.
        let Some(volumes) = self.0.get() else {
            return Ok(());
        };
        let is_done = volumes.answer_commit(request).await.map_err(refused)?;
        if is_done {
            Ok(())
        } else {
            Err(WireError::Refused("the pause has ended before".into()))
        }
    }
}

fn bad_option(error: OptionError) -> WireError {
    WireError::Refused(error.to_string())
}

fn refused(error: VolumesError) -> WireError {
    match error {
        // The cluster has failed, not the request. After `NotNow`, the command checks whether the majority is
        // missing.
        VolumesError::Filesystem(FsError::Backend(_)) => WireError::NotNow(error.to_string()),
        _ => WireError::Refused(error.to_string()),
    }
}

fn json<T: Serialize>(answer: &T) -> Result<String, WireError> {
    serde_json::to_string_pretty(answer).map_err(|error| WireError::NotNow(error.to_string()))
}

fn parse<T: DeserializeOwned>(json: &str) -> Result<T, WireError> {
    serde_json::from_str(json).map_err(|error| WireError::Malformed(error.to_string()))
}

async fn run(volumes: &Volumes, action: Action) -> Result<String, WireError> {
    match action {
        Action::Create(request) => create(volumes, request).await,
        Action::Remove(request) => remove(volumes, request).await,
        Action::List(_) => json(&volumes.list().await.map_err(refused)?),
        Action::Get(name) => json(&volumes.get(&name).await.map_err(refused)?),
        Action::Hold(request) => {
            let held = volumes.hold_for(&request.volume, &request.user, request.only_reads);
            json(&held.await.map_err(refused)?)
        }
        Action::Release(request) => json(
            &volumes
                .release_for(&request.volume, &request.user)
                .await
                .map_err(refused)?,
        ),
        Action::Set(request) => set(volumes, request).await,
        Action::Snapshot(request) if request.is_committed_only => json(
            &volumes
                .snapshot_committed(&request.volumes, &request.name)
                .await
                .map_err(refused)?,
        ),
        Action::Snapshot(request) => {
            let taken = volumes.snapshot(&request.volumes, &request.name, request.accepts_failures);
            json(&taken.await.map_err(refused)?)
        }
        Action::Restore(request) => {
            let parts: Vec<RestorePart> = parse(&request.json)?;
            json(&volumes.restore(&parts).await.map_err(refused)?)
        }
        Action::Locate(path) => json(&volumes.locate(&path).await.map_err(refused)?),
        Action::Moments(targets) => json(
            &volumes
                .moments(&parse::<Vec<_>>(&targets)?)
                .await
                .map_err(refused)?,
        ),
        Action::SnapshotSpace(_) => json(&volumes.snapshot_space().await.map_err(refused)?),
        Action::Survey(request) => json(&volumes.survey(&request.path).await.map_err(refused)?),
        Action::TopDirectories(request) => {
            json(&volumes.top_directories(request.complete).await.map_err(refused)?)
        }
        Action::HideSnapshots(is_hidden) => json(&volumes.hide_snapshots(is_hidden).await.map_err(refused)?),
        Action::Quota(request) => quota(volumes, request).await,
    }
}

/// Creates a volume. With a source, it is a clone of that volume or snapshot.
async fn create(volumes: &Volumes, request: VolumeCreate) -> Result<String, WireError> {
    let options = NewVolume::parse(&request.options.into_iter().collect()).map_err(bad_option)?;
    let labels = request.labels.into_iter().collect();
    let volume = request.source_volume;
    let source = match (volume.is_empty(), request.source_snapshot) {
        (true, _) => None,
        (false, name) if name.is_empty() => Some(TreeSource::Volume(volume)),
        (false, name) => Some(TreeSource::Snapshot { volume, name }),
    };

    let made = match source {
        None => volumes.create(&request.name, options, labels).await,
        Some(source) => volumes.clone_of(source, &request.name, options, labels).await,
    };
    json(&made.map_err(refused)?)
}

/// Changes a volume. The same message also carries four special changes, which are tested first.
async fn set(volumes: &Volumes, request: VolumeSet) -> Result<String, WireError> {
    let mut given: BTreeMap<_, _> = request.options.into_iter().collect();
    let schedule = take_schedule(&mut given).map_err(bad_option)?;

    // `--all`: the default schedule of snapshots.
    if request.name.is_empty() && given.remove(ALL_VOLUMES_OPTION).is_some() {
        if given.is_empty()
            && let Some(schedule) = schedule
        {
            volumes.set_default_schedule(&schedule).await.map_err(refused)?;
            return json(&volumes.list().await.map_err(refused)?);
        }
        return Err(WireError::Refused(
            "--all takes only --snapshots: set the other options for each volume".into(),
        ));
    }

    // The schedule of the plain directories, which are in no volume.
    if request.name == OUTSIDE_NAME {
        if given.is_empty()
            && let Some(schedule) = schedule
        {
            volumes
                .set_schedule(OUTSIDE_NAME, &schedule)
                .await
                .map_err(refused)?;
            return json(&volumes.list().await.map_err(refused)?);
        }
        return Err(WireError::Refused(
            "the files outside of volumes take only --snapshots".into(),
        ));
    }

    // `bramble volume adopt` hides the volume from Docker's plugin.
    if given.remove(ADOPTED_LABEL).is_some() {
        let hidden = volumes.set_docker_access(&request.name, DockerAccess::Hidden);
        return json(&hidden.await.map_err(refused)?);
    }

    // A label, which each client sends alone in its request. Kubernetes's labels begin with `bramble.`, and
    // need no other prefix.
    if let Some((key, value)) = given
        .iter()
        .find(|(key, _)| key.starts_with(LABEL_OPTION_PREFIX) || key.starts_with("bramble."))
    {
        let key = key.trim_start_matches(LABEL_OPTION_PREFIX);
        let labelled = volumes.set_label(&request.name, key, value);
        return json(&labelled.await.map_err(refused)?);
    }

    let exclusive = take_exclusive(&mut given).map_err(bad_option)?;
    let change = parse_change(&given).map_err(bad_option)?;
    if let Some(is_wanted) = exclusive {
        volumes
            .set_exclusive(&request.name, is_wanted)
            .await
            .map_err(refused)?;
    }
    let mut volume = volumes.set(&request.name, change).await.map_err(refused)?;
    if let Some(schedule) = schedule {
        volumes
            .set_schedule(&request.name, &schedule)
            .await
            .map_err(refused)?;
        volume = volumes.get(&request.name).await.map_err(refused)?;
    }
    json(&volume)
}

/// Removes a volume or, if the request names one, a snapshot. The volume's project, which counts the use of
/// its tree, goes too once nothing needs it.
async fn remove(volumes: &Volumes, request: VolumeRemove) -> Result<String, WireError> {
    let VolumeRemove {
        name,
        snapshot,
        keep,
        force,
        is_final,
    } = request;
    if !snapshot.is_empty() {
        let source = volumes.snapshot_source(&name, &snapshot).await.map_err(refused)?;
        volumes.remove_snapshot(&name, &snapshot).await.map_err(refused)?;
        if let Some(project) = source {
            volumes.dissolve_if_unused(project).await;
        }
        return Ok(String::new());
    }

    let volume = volumes
        .remove(
            &name,
            Removal {
                keep,
                force,
                is_final,
            },
        )
        .await
        .map_err(refused)?;
    volumes.dissolve_if_unused(volume.project).await;
    json(&volume)
}

/// Sets the limits of a plain directory. A limit that is not given is stored as 0, which means none.
async fn quota(volumes: &Volumes, request: QuotaSet) -> Result<String, WireError> {
    if request.options.contains_key("snapshots") {
        return Err(WireError::Refused(
            "--snapshots is for volumes: `bramble volume create NAME --path DIRECTORY` turns a directory into one".into(),
        ));
    }
    if let Some(option) = ["keep", "exclusive"]
        .into_iter()
        .find(|option| request.options.contains_key(*option))
    {
        return Err(WireError::Refused(format!(
            "--{option} is for volumes: a directory that is not a volume has only --size and --inodes"
        )));
    }

    let change = parse_change(&request.options.into_iter().collect()).map_err(bad_option)?;
    let limits = ProjectLimits {
        bytes: change.bytes.unwrap_or(0),
        inodes: change.inodes.unwrap_or(0),
    };
    let project = volumes.set_quota(&request.path, limits).await.map_err(refused)?;
    json(&project)
}

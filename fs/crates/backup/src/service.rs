//! The daemon's side of backups: it keeps their two records, and answers calls about them.
//!
//! The *settings* say where and when to save. The *results* have the run that is under way, and what earlier
//! runs have achieved. Both are shared records: JSON values in the replicated state, with a version. A write
//! succeeds only if the version is still the one that was read, so nodes that change a record at the same
//! time never lose each other's changes.
//!
//! The callers are the administrator's commands, the worker process that runs restic, the scheduler and
//! `status`. Nothing here touches the mount or the repository, because the daemon must never wait for its own
//! mount.

use std::path::PathBuf;
use std::sync::Arc;

use bramble_cluster::client::wire::WireError;
use bramble_cluster::shared_records::SharedRecords;
use raftstore::clock::Clock;
use raftstore::meta::{MetaError, MetaStore, RecordCopy, Refusal, Volume, record_names};

use super::calls::{BackupCall, BackupOverview, RESTORING_LABEL, VolumeDefinition};
use super::outside::{self, OUTSIDE_NAME};
use super::results::{BackupResults, BackupTask};
use super::settings::BackupSettings;
use super::status::{BackupsStatus, VolumeBackupStatus};

/// A write fails if another node has written since the read.
const WRITE_ATTEMPTS_MAX: u32 = 8;

pub struct BackupService {
    pub records: Arc<dyn SharedRecords>,
    pub meta: Arc<MetaStore>,
    pub clock: Arc<dyn Clock>,
    /// This node's name.
    pub node: String,
    pub mount: PathBuf,
    pub cluster_id: String,
}

impl BackupService {
    pub(super) fn settings(&self) -> Result<RecordCopy<BackupSettings>, WireError> {
        self.records.copy(record_names::BACKUP_SETTINGS)
    }

    pub(super) fn results(&self) -> Result<RecordCopy<BackupResults>, WireError> {
        self.records.copy(record_names::BACKUP_RESULTS)
    }

    /// The volumes that a run saves.
    fn volumes(&self) -> Result<Vec<Volume>, WireError> {
        let mut volumes = self.meta.reader().volumes()?;
        volumes.retain(|volume| !volume.labels.contains_key(RESTORING_LABEL));
        Ok(volumes)
    }

    /// The names of those volumes, and [`OUTSIDE_NAME`] if there are files outside of volumes.
    pub(super) fn names_to_save(&self) -> Result<Vec<String>, WireError> {
        let has_outside = !self.outside(&self.settings()?.value)?.is_empty();
        let names = self.volumes()?.into_iter().map(|volume| volume.name);
        Ok(names.chain(has_outside.then(|| OUTSIDE_NAME.into())).collect())
    }

    /// Applies `change` to the newest results, and commits them. `change` also gets the time, and runs again
    /// if another node has written first. Returns what its last call has returned.
    pub(super) async fn update<T>(
        &self,
        change: impl Fn(&mut BackupResults, i64) -> T,
    ) -> Result<T, WireError> {
        let mut attempts = 1;
        loop {
            self.records.refresh().await?;
            let mut results = self.results()?;
            let answer = change(&mut results.value, self.clock.wall().sec);
            match self.records.try_commit(&mut results).await? {
                Err(MetaError::Refused(Refusal::Busy)) if attempts < WRITE_ATTEMPTS_MAX => attempts += 1,
                committed => return Ok(committed.map(|()| answer)?),
            }
        }
    }

    /// Carries out a call, and returns the state after it.
    pub async fn answer(&self, call: BackupCall) -> Result<BackupOverview, WireError> {
        self.records.refresh().await?;
        match call {
            BackupCall::Read => return self.overview(),
            BackupCall::Configure(settings) => self.configure(settings).await?,
            BackupCall::Request(task) => self.request(task).await?,
            BackupCall::Report(claim, event) => {
                let recorded = self.update(|results, now_s| results.record(claim, event.clone(), now_s));
                if !recorded.await? {
                    return refuse("the run has ended, or another node has taken it over");
                }
            }
            BackupCall::AdoptSchedules(value) => {
                let old = self.records.read(record_names::SNAPSHOT_SCHEDULES)?;
                if !old.value.is_empty() && !bramble_volumes::is_initial_schedule_record(&old.value) {
                    return refuse("this cluster has snapshot schedules already");
                }

                self.records
                    .write(record_names::SNAPSHOT_SCHEDULES, old.successor(value))
                    .await??;
            }
        }

        self.records.refresh().await?;
        self.overview()
    }

    /// Stores new settings. Switching backups on or off ends the run that is under way. Another repository
    /// also drops the results of all volumes.
    async fn configure(&self, new: BackupSettings) -> Result<(), WireError> {
        let mut settings = self.settings()?;
        let old = &settings.value;
        let was_on = old.is_on;
        let is_other = !old.has_repository_of(&new) || new.repositories_created > old.repositories_created;
        if is_other || was_on != new.is_on {
            // This write comes first: the results of the old repository must never count for the new one.
            let reset = self.update(|results, now_s| {
                *results = BackupResults {
                    // The numbers of runs go on, so that no old claim becomes valid again.
                    runs: results.runs,
                    since_s: now_s,
                    nightly_at_s: now_s,
                    last_node: self.node.clone(),
                    check_error: if is_other {
                        None
                    } else {
                        results.check_error.take()
                    },
                    volumes: if is_other {
                        Default::default()
                    } else {
                        std::mem::take(&mut results.volumes)
                    },
                    ..BackupResults::default()
                };
            });
            reset.await?;
        }

        settings.value = new;
        self.records.commit(&mut settings).await
    }

    /// Opens a run for a command. The schedulers of the nodes then claim it.
    async fn request(&self, task: BackupTask) -> Result<(), WireError> {
        if !self.settings()?.value.is_on {
            return refuse("backups are off: `bramble backup to REPOSITORY` switches them on");
        }
        let volumes = self.names_to_save()?;
        match &task {
            BackupTask::Trial(Some(name)) if !volumes.contains(name) => {
                return refuse(&format!(
                    "there is no volume {name}: `bramble volume ls` lists them"
                ));
            }
            _ if volumes.is_empty() => {
                return refuse("there are no volumes and no other files to save");
            }
            _ => {}
        }

        let opened = self.update(|results, now_s| {
            let is_idle = results.run.is_none();
            if is_idle {
                results.open(task.clone(), &volumes, now_s);
            }
            is_idle
        });
        if !opened.await? {
            return refuse("another run has just begun: try again");
        }
        Ok(())
    }

    /// The first few absolute paths with files that belong to no volume.
    fn outside(&self, settings: &BackupSettings) -> Result<Vec<String>, WireError> {
        let reader = self.meta.reader();
        let paths = outside::find(&reader, &reader.volumes()?, &settings.ignored)?;
        Ok(paths
            .iter()
            .map(|path| self.mount.join(path).display().to_string())
            .collect())
    }

    fn overview(&self) -> Result<BackupOverview, WireError> {
        let settings = self.settings()?.value;
        Ok(BackupOverview {
            outside: self.outside(&settings)?,
            settings,
            results: self.results()?.value,
            volumes: self.volumes()?.into_iter().map(VolumeDefinition::of).collect(),
            schedules: self.records.read(record_names::SNAPSHOT_SCHEDULES)?.value.into(),
            node: self.node.clone(),
            mount: self.mount.clone(),
            cluster_id: self.cluster_id.clone(),
            now_s: self.clock.wall().sec,
        })
    }

    /// Reads this node's copy of the records, which needs no quorum.
    #[must_use]
    pub fn status(&self) -> BackupsStatus {
        self.read_status().unwrap_or_else(|error| BackupsStatus {
            error: Some(format!("the records of the backups cannot be read: {error}")),
            ..BackupsStatus::default()
        })
    }

    fn read_status(&self) -> Result<BackupsStatus, WireError> {
        let settings = self.settings()?.value;
        if !settings.is_on {
            return Ok(BackupsStatus::default());
        }

        let mut results = self.results()?.value;
        let outside = self.outside(&settings)?;
        // A run was opened with the files outside of volumes, but no run has ever reported on them.
        let is_left_out = results.run.is_none()
            && results
                .volumes
                .get(OUTSIDE_NAME)
                .is_some_and(|result| result.run == 0);

        let mut status_of = |name: String, created_at_s| {
            let result = results.volumes.remove(&name).unwrap_or_default();
            VolumeBackupStatus {
                name,
                created_at_s,
                saved_at_s: result.saved_at_s,
                proven_at_s: result.proven_at_s,
                save_error: result.save_error,
                trial_error: result.trial_error,
            }
        };
        let volumes = self
            .volumes()?
            .into_iter()
            .map(|volume| status_of(volume.name, volume.created.sec))
            .collect();
        // These files have no time of creation. If the last nightly run has not saved them, they are newer
        // than that run, so its start stands for that time.
        let outside_backup =
            (!outside.is_empty()).then(|| status_of(OUTSIDE_NAME.into(), results.nightly_at_s));
        results
            .warnings
            .extend(results.lock.and_then(|lock| lock.warning()));
        let (running_on, step) = results.run.and_then(|run| Some((run.node?, run.step))).unzip();
        Ok(BackupsStatus {
            repository: Some(settings.shown_repository()),
            since_s: results.since_s,
            running_on,
            step,
            error: results.error,
            check_error: results.check_error,
            warnings: results.warnings,
            volumes,
            outside: if is_left_out { outside } else { Vec::new() },
            outside_backup,
        })
    }
}

fn refuse<T>(why: &str) -> Result<T, WireError> {
    Err(WireError::Refused(why.into()))
}

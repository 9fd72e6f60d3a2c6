//! The *worker*: the process that does one backup run. The daemon of the node that has claimed the run starts
//! it.
//!
//! 1. It takes a snapshot `bramble-backup` of each volume and of the files outside of volumes, all of one
//!    moment.
//! 2. For each of them, restic saves the files, and then a small *description* that marks the backup as
//!    complete. Some backups get a trial restore. The snapshot is then removed.
//! 3. It deletes expired backups. In a weekly run, after a trial on demand, or while the repository is in
//!    doubt, it also runs `restic check`.
//!
//! The worker reports each step to its daemon, with its *claim*: its right to this run. If the node was cut
//! off, another one may have taken the run over, and may have replaced the snapshots. The report then fails.
//!
//! - A description is written only if the snapshot was there during the whole save, and the claim was still
//!   valid after it.
//! - The failure of one volume does not stop the others.
//! - No backup is deleted while the repository may be damaged, and none of a volume whose trial has failed.
//!   Another restic's lock only postpones the deletion.
//! - The worker ends when its daemon does.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bramble_base::human::printable;
use bramble_base::tree::OpenTree;
use bramble_proto::VolumeSnapshot;
use bramble_volumes::SnapshotStatus;
use raftstore::clock::{Clock as _, Moment, SystemClock};
use raftstore::meta::snapshots_entry;
use rustix::process::{Signal, getpgrp, getpid, kill_current_process_group};

use super::catalog::BackupCatalog;
use super::daemon::{BackupDaemon, list_volumes, remove_snapshot, take_snapshots};
use super::description::{BackupDescription, SavedAttributes};
use super::error::BackupError;
use super::repository::{ResticRepository, SNAPSHOT_NAME};
use super::restic::END_TIMEOUT;
use super::save::FileSaver;
use super::setup::own_disk_warning;
use super::survey::{PATH_BYTES_MAX, TreeSurvey, leads_down, unless_vanished};
use super::trial;
use crate::calls::{BackupCall, BackupOverview, VolumeDefinition};
use crate::outside::{OUTSIDE_NAME, OWN_DIRECTORIES, shown_backup_name};
use crate::results::{BackupRun, BackupTask, ByteProgress, RunClaim, RunEvent};
use crate::retention::BackupRetention;

const SHOWN_PATH_CHARS_MAX: usize = 200;
/// Each report is a log entry.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

struct BackupWorker<'a> {
    daemon: &'a dyn BackupDaemon,
    repository: ResticRepository,
    run: &'a BackupRun,
    reported_at: Cell<Moment>,
    /// These two warnings say what the backups of this run lack: paths that are too long for restic, and the
    /// attributes of a directory that another mount covers.
    long_path: Cell<Option<String>>,
    covered_parent: Cell<Option<String>>,
}

/// Does the run. An error means that this node cannot do it, and the daemon then leaves it to the others. The
/// worker itself reports the errors of single volumes.
pub fn work(daemon: &dyn BackupDaemon, store: &Path, claim: RunClaim) -> Result<(), BackupError> {
    let overview = daemon.call(&BackupCall::Read)?;
    let run = overview.results.run.as_ref().filter(|run| run.claim == claim);
    let worker = BackupWorker {
        daemon,
        repository: ResticRepository::new(overview.settings.clone(), store),
        run: run.ok_or(BackupError::Stopped)?,
        reported_at: Cell::default(),
        long_path: Cell::default(),
        covered_parent: Cell::default(),
    };
    yield_resources(&worker.run.task);
    end_with_daemon(Arc::clone(&worker.repository.0.stop));

    let catalog = worker.repository.catalog()?;
    // This removes only locks whose process has died. If one stays, the command that it hinders says so.
    let _ = worker.repository.run(&["unlock"]);

    // The daemon looks for files outside of volumes in the committed state, so commit this node's changes.
    daemon.flush()?;
    // Remove the snapshots that an interrupted run has left. They may belong to another node's run by now, so
    // a report checks the claim first.
    let prepared = worker.step("preparing")?;
    remove_snapshots(daemon)?;

    let names = prepared
        .volumes
        .iter()
        .map(|volume| volume.name.as_str())
        .chain([OUTSIDE_NAME]);
    let request = VolumeSnapshot {
        volumes: names
            .filter(|name| overview.results.awaits(name))
            .map(String::from)
            .collect(),
        name: SNAPSHOT_NAME.into(),
        accepts_failures: true,
        ..VolumeSnapshot::default()
    };
    let snapshots = take_snapshots(daemon, request.clone())?;
    if !snapshots.missed_nodes.is_empty() {
        worker.report(RunEvent::Missed(snapshots.missed_nodes))?;
    }

    // All nodes have committed their files by now. So only this answer tells whether there are files outside
    // of volumes.
    let moment = worker.step("preparing")?;
    for name in &request.volumes {
        if name != OUTSIDE_NAME || !moment.outside.is_empty() {
            let taken = snapshots.taken.iter().find(|taken| taken.volume == *name);
            let snapshot = match snapshots.failed.get(name) {
                Some(refusal) => Err(BackupError::Refused(refusal.clone())),
                None => taken.ok_or(BackupError::SnapshotRemoved),
            };
            worker.save_and_prove(name, snapshot, moment.now_s, &catalog)?;
        }
        // The snapshot is still this worker's to remove, because the last report has checked the claim.
        remove_snapshots_where(daemon, |volume| volume == name)?;
    }

    // Deleting and checking need the repository for themselves. Another restic's lock postpones them, and is
    // no failure of the run.
    let (outcome, mut lock) = match worker.review_and_expire(store) {
        Err(BackupError::Locked(holder)) => (Ok(()), Some(holder)),
        outcome => (outcome, None),
    };
    let is_trial = matches!(worker.run.task, BackupTask::Trial(_));
    let is_doubted = overview.results.check_error.is_some() || overview.results.lock.is_some();
    if lock.is_none() && (worker.run.is_weekly || is_trial || is_doubted) {
        worker.step("checking the repository")?;
        match worker.repository.run(&["check", "--quiet", "--with-cache"]) {
            Err(BackupError::Locked(holder)) => lock = Some(holder),
            checked => drop(worker.report(RunEvent::Checked(checked.map_err(String::from)))?),
        }
    }
    if let Some(holder) = lock {
        worker.report(RunEvent::Locked(holder))?;
    }

    let outcome = outcome.map_err(|error| format!("cannot delete expired backups: {error}"));
    worker.report(RunEvent::Finished(outcome)).map(drop)
}

impl BackupWorker<'_> {
    /// Tells the daemon, and returns the cluster's newest state. Fails if this worker has lost its claim.
    fn report(&self, event: RunEvent) -> Result<BackupOverview, BackupError> {
        // An error that the stop has caused is no result.
        if self.repository.0.stop.load(Ordering::Relaxed) {
            return Err(BackupError::Stopped);
        }
        self.reported_at.set(SystemClock.monotonic());
        self.daemon.call(&BackupCall::Report(self.run.claim, event))
    }

    fn step(&self, step: &str) -> Result<BackupOverview, BackupError> {
        self.report(RunEvent::Step(step.to_owned()))
    }

    /// Reports the progress now and then, but only if the administrator waits for the run.
    fn progress(&self, done_bytes: u64, total_bytes: u64) {
        if !self.run.task.is_scheduled()
            && SystemClock.monotonic() >= self.reported_at.get() + PROGRESS_INTERVAL
        {
            // The next step notices a lost claim.
            let _ = self.report(RunEvent::Progress(ByteProgress {
                done_bytes,
                total_bytes,
            }));
        }
    }

    /// Saves one volume, makes its trial restore if it has one, and reports both results. Fails only if a
    /// report does.
    ///
    /// An error in `snapshot` says why the volume has none. `moment_s` is the time of the snapshots.
    fn save_and_prove(
        &self,
        name: &str,
        snapshot: Result<&SnapshotStatus, BackupError>,
        moment_s: i64,
        catalog: &BackupCatalog,
    ) -> Result<(), BackupError> {
        let overview = self.step(&format!("saving {}", shown_backup_name(name)))?;
        let outside = VolumeDefinition {
            name: OUTSIDE_NAME.into(),
            ..VolumeDefinition::default()
        };
        let Some(volume) = overview
            .volumes
            .iter()
            .chain([&outside])
            .find(|volume| volume.name == name)
        else {
            // The volume has been removed since the snapshots were taken.
            return Ok(());
        };

        let mut written_id = None;
        let saved = snapshot.and_then(|snapshot| {
            let id = self.save(volume, snapshot, &overview, catalog, &mut written_id)?;
            Ok((snapshot, id))
        });

        let mut trial = None;
        if let Ok((snapshot, id)) = &saved
            && self.run.trials.iter().any(|trial| trial == name)
        {
            self.step(&format!("restoring {} on trial", shown_backup_name(name)))?;
            let on_bytes = |done_bytes, total_bytes| self.progress(done_bytes, total_bytes);
            let directory = snapshots_directory(&overview.mount, name);
            let skipped = left_out(name, &directory.join(SNAPSHOT_NAME), &overview);
            let proven = trial::prove(&self.repository, name, id, (&directory, &skipped), &on_bytes);
            // Without its snapshot, a trial finds differences that the backup does not have.
            let proven = proven.or_else(|error| self.check_kept(snapshot).and(Err(error)));
            trial = Some(proven.map_err(String::from));
        }

        self.report(RunEvent::Volume {
            name: name.to_owned(),
            failed_snapshot: if saved.is_err() { written_id } else { None },
            saved: saved.map(|_| moment_s).map_err(String::from),
            trial,
        })
        .map(drop)
    }

    /// Saves the files, and then the description. Returns the id of restic's snapshot of the files.
    /// `written_id` gets that id even if the save fails later, so that a later run can delete the remains.
    fn save(
        &self,
        volume: &VolumeDefinition,
        snapshot: &SnapshotStatus,
        overview: &BackupOverview,
        catalog: &BackupCatalog,
        written_id: &mut Option<String>,
    ) -> Result<String, BackupError> {
        let name = &volume.name;
        // restic compares the patterns with the real path.
        let mount = &overview
            .mount
            .canonicalize()
            .map_err(BackupError::at(&overview.mount))?;
        let directory = &snapshots_directory(mount, name);
        let top = directory.join(SNAPSHOT_NAME);
        let skipped = left_out(name, &top, overview);
        let survey =
            TreeSurvey::of(&top, &skipped).or_else(|error| self.check_kept(snapshot).and(Err(error)))?;
        if let Some(path) = survey.long_paths.first() {
            let start: String = printable(path).chars().take(SHOWN_PATH_CHARS_MAX).collect();
            self.long_path.set(Some(format!(
                "Paths of more than {PATH_BYTES_MAX} bytes are too long for restic, and are NOT saved. Shorten them. \
                 One begins with {start}"
            )));
        }

        // restic copies unchanged files from the last backup without reading them. After a failed trial, that
        // backup may be damaged, so restic reads everything.
        let is_doubted = overview
            .results
            .volumes
            .get(name)
            .is_some_and(|result| result.trial_error.is_some());

        let saver = FileSaver {
            repository: &self.repository,
            parent: if is_doubted {
                None
            } else {
                catalog.newest(name, None)
            },
            on_bytes: &|bytes| self.progress(bytes, survey.bytes),
            written_id,
        };
        let files = saver.save(name, directory, &skipped, &survey);
        // The files of a removed snapshot vanish one by one, and restic can save the rest without an error.
        self.check_kept(snapshot)?;
        let files = files?;

        // This report checks the claim. If another node has taken the run over, it may have replaced the
        // snapshot while restic read it.
        self.step(&format!("saving {}", shown_backup_name(name)))?;

        let description = BackupDescription {
            volume: volume.clone(),
            cluster_volumes: overview
                .volumes
                .iter()
                .map(|volume| volume.name.clone())
                .collect(),
            schedules_base64: BASE64_STANDARD.encode(&overview.schedules),
            policy: Some(overview.settings.policy()),
            files_id: files.snapshot_id.clone(),
            has_outside: Some(!overview.outside.is_empty()),
            parents: self.parents_of(volume, mount)?,
            sparse_files: survey.sparse_files,
        };
        let tags = catalog.next_tags(!self.run.task.is_scheduled()) + ",cluster:" + &overview.cluster_id;
        self.repository.save_description(&files, &description, &tags)?;
        Ok(files.snapshot_id)
    }

    /// Fails unless the snapshot has been there all the time since it was taken. The time of its creation
    /// tells it from a later one with the same name.
    fn check_kept(&self, taken: &SnapshotStatus) -> Result<(), BackupError> {
        let is_same = |found: &SnapshotStatus| found.path == taken.path && found.created == taken.created;
        if list_volumes(self.daemon)?.all_snapshots().any(is_same) {
            Ok(())
        } else {
            Err(BackupError::SnapshotRemoved)
        }
    }

    /// The attributes of the directories above a volume, which its snapshot lacks.
    fn parents_of(
        &self,
        volume: &VolumeDefinition,
        mount: &Path,
    ) -> Result<BTreeMap<PathBuf, SavedAttributes>, BackupError> {
        let tree = OpenTree::at(mount).map_err(BackupError::at(mount))?;
        let above = volume
            .options
            .get("path")
            .and_then(|path| Path::new(path).parent());

        let mut parents = BTreeMap::new();
        for path in above.unwrap_or(Path::new("")).ancestors() {
            let read = tree.attributes(path).map_err(io::Error::from);
            if read
                .as_ref()
                .is_err_and(|error| error.kind() == io::ErrorKind::CrossesDevices)
            {
                // Such a mount can stay for good, and must not cost the volume all its backups.
                self.covered_parent.set(Some(format!(
                    "Another mount covers {} on the node that has made the backup. The backups of the volumes below it \
                     lack its owner and mode.",
                    printable(tree.show(path))
                )));
            } else if let Some(attributes) = unless_vanished(read, &tree.show(path))? {
                parents.insert(path.to_owned(), attributes.into());
            }
        }
        Ok(parents)
    }

    /// Reports the warnings about the list of backups, and deletes the expired ones.
    fn review_and_expire(&self, store: &Path) -> Result<(), BackupError> {
        let catalog = match self.step("listing the backups")?.settings.retention {
            // Nothing will be deleted, and such a repository can have thousands of snapshots. So the cache
            // may serve. Before a deletion, it must not hide damage.
            BackupRetention::ALL => self.repository.catalog()?,
            _ => self.repository.uncached().catalog()?,
        };
        let mut warnings = catalog.warnings();
        warnings.extend(self.long_path.take());
        warnings.extend(self.covered_parent.take());
        warnings.extend(own_disk_warning(&self.repository.0.settings, store));

        // Use the settings from this answer, because the administrator may have changed the rules during the
        // run.
        let BackupOverview {
            settings, results, ..
        } = self.report(RunEvent::Listed(warnings))?;
        // If the repository is damaged, an old backup may be the only good one.
        let is_damaged = results.check_error.is_some() || !catalog.unreadable.is_empty();
        if is_damaged
            || settings.retention == BackupRetention::ALL
            || matches!(self.run.task, BackupTask::Trial(_))
        {
            return Ok(());
        }

        self.step("deleting expired backups")?;
        let mut expired = Vec::new();
        for (name, result) in results
            .volumes
            .iter()
            .filter(|(_, result)| result.trial_error.is_none())
        {
            expired.extend(catalog.expired(name, &settings.retention));
            // Until a complete backup follows, an incomplete one has the newest copy of some files.
            if result.save_error.is_none() {
                expired.extend(catalog.left_by(name, &results.failed_snapshots));
            }
        }
        self.repository.forget(&expired)?;
        // Pruning rewrites packs, so the nightly runs do it only once a week.
        if self.run.is_weekly || (self.run.task == BackupTask::Save && !expired.is_empty()) {
            self.repository.run(&["prune", "--quiet"])?;
        }
        Ok(())
    }
}

fn snapshots_directory(mount: &Path, name: &str) -> PathBuf {
    mount.join(".snapshots").join(snapshots_entry(name))
}

/// The absolute paths in the snapshot at `top` that no backup has. Only the files outside of volumes have
/// such paths.
fn left_out(name: &str, top: &Path, overview: &BackupOverview) -> BTreeSet<PathBuf> {
    let paths = overview
        .settings
        .ignored
        .iter()
        .map(Path::new)
        .chain(OWN_DIRECTORIES.map(Path::new));
    paths
        .filter(|path| name == OUTSIDE_NAME && leads_down(path))
        .map(|path| top.join(path))
        .collect()
}

/// Removes the snapshots that runs have made.
pub fn remove_snapshots(daemon: &dyn BackupDaemon) -> Result<(), BackupError> {
    remove_snapshots_where(daemon, |_| true)
}

fn remove_snapshots_where(
    daemon: &dyn BackupDaemon,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<(), BackupError> {
    for snapshot in list_volumes(daemon)?.all_snapshots() {
        if snapshot.name == SNAPSHOT_NAME
            && is_wanted(&snapshot.volume)
            && let Err(error) = remove_snapshot(daemon, &snapshot.volume, SNAPSHOT_NAME)
            // Somebody else may have removed it since the first listing.
            && list_volumes(daemon)?.all_snapshots().any(|left| left.path == snapshot.path)
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Lowers the priority of this process, and so of restic, which inherits it. A scheduled run gets only idle
/// time of the processor and the devices. A backup is worth more than its priority, so failures are ignored.
fn yield_resources(task: &BackupTask) {
    // The daemon is the last process that the kernel kills for memory. restic must be the first.
    #[expect(
        clippy::disallowed_methods,
        reason = "a setting of the kernel, not data of a node"
    )]
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    if task.is_scheduled() {
        for (binary, arguments) in [
            ("chrt", ["--idle", "--pid", "0"]),
            ("ionice", ["--class", "3", "--pid"]),
        ] {
            let mut command = Command::new(binary);
            command.args(arguments).arg(std::process::id().to_string());
            let _ = command.stdin(Stdio::null()).stderr(Stdio::null()).status();
        }
    }
}

/// Stops the run when the daemon closes this process's standard input.
fn end_with_daemon(stop: Arc<AtomicBool>) {
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        stop.store(true, Ordering::Relaxed);
        // Give restic time to end. The main thread may hang on the mount or on the daemon, so then kill the
        // whole process group, if it is the worker's own.
        std::thread::sleep(2 * END_TIMEOUT);
        if getpgrp() == getpid() {
            let _ = kill_current_process_group(Signal::KILL);
        }
    });
}

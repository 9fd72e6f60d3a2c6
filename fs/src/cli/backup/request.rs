//! `bramble backup now` and `bramble backup test`: ask the cluster for a backup run, and follow it to its
//! end.
//!
//! The command saves nothing itself. It records a request through the daemon, and a worker on any node does
//! the run. The command polls the cluster's record of the run, prints its steps, and finally reports each
//! volume's result. So the run goes on if the command is interrupted.
//!
//! A *trial* is what `backup test` adds: the run reads a saved volume back, and compares every byte.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bramble_backup::client::BackupDaemon as _;
use bramble_backup::{BackupCall, BackupOverview, BackupTask, OUTSIDE_NAME, shown_backup_name};
use bramble_base::human::progress::ProgressMeter;
use raftstore::clock::SystemClock;

use super::LocalDaemon;
use super::target::name_inner_mounts;
use crate::cli::volume::warn_of_missed_nodes;
use crate::command::CommandResult;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// After a failed poll, the command waits this long for a new leader, and tries once more.
const ELECTION_PAUSE: Duration = Duration::from_secs(10);

/// Asks for a run, and prints its steps and its result. Fails if any part of the run has failed.
pub(super) fn request(daemon: &LocalDaemon<'_>, task: BackupTask) -> CommandResult {
    let earlier = daemon.call(&BackupCall::Read)?;
    let earlier_since_s = earlier.results.since_s;
    if earlier.results.run.is_some() {
        println!("Another run is under way. This one follows it.");
        follow(daemon, earlier)?;
    }

    // The run decides from the committed state whether there are files outside of volumes. So this node first
    // commits what it has in memory.
    daemon.flush()?;
    let opened = daemon.call(&BackupCall::Request(task))?;
    let run = opened.results.runs;
    let trials = opened
        .results
        .run
        .as_ref()
        .map(|run| run.trials.clone())
        .unwrap_or_default();
    let overview = follow(daemon, opened)?;

    let results = &overview.results;
    // `since_s` is when backups to the present repository were switched on, so it changes with the
    // repository.
    if !overview.settings.is_on || results.since_s != earlier_since_s {
        bail!("the run was stopped, because backups were switched off or got another repository");
    }

    // The results also have the volumes of earlier runs.
    let mut errors: Vec<String> = results.error.iter().cloned().collect();
    for (name, result) in results.volumes.iter().filter(|(_, result)| result.run == run) {
        let is_tried = trials.contains(name);
        let name = shown_backup_name(name);
        match (&result.save_error, &result.trial_error) {
            (Some(error), _) => errors.push(format!("{name} is not saved: {error}")),
            _ if !is_tried => println!("{name} is saved."),
            (None, Some(error)) => errors.push(format!("the trial restore of {name} has failed: {error}")),
            (None, None) => println!("{name} is saved and proven: every byte came back."),
        }
    }
    errors.extend(
        results
            .check_error
            .iter()
            .map(|error| format!("the check of the repository has failed: {error}")),
    );

    warn_of_missed_nodes("backup", &results.missed_nodes);
    for warning in &results.warnings {
        eprintln!("WARNING: {warning}");
    }
    if let Some(lock) = &results.lock {
        eprintln!(
            "WARNING: the check of the repository did not run, and no backup was deleted: {}.",
            lock.holder
        );
    }
    // If this run has saved the files outside of volumes, say which other filesystems it has left out.
    let outside = results.volumes.get(OUTSIDE_NAME);
    if outside.is_some_and(|result| result.run == run && result.save_error.is_none()) {
        name_inner_mounts(&overview);
    }

    if errors.is_empty() {
        Ok(())
    } else {
        bail!(errors.join("\n"))
    }
}

/// Prints the steps of the run that `overview` shows as under way. Returns the first overview after its end.
fn follow(daemon: &LocalDaemon<'_>, mut overview: BackupOverview) -> Result<BackupOverview> {
    let number = overview.results.runs;
    let mut shown = String::new();
    let mut meter = None;
    while let Some(run) = overview
        .results
        .run
        .as_ref()
        .filter(|run| run.claim.run == number)
    {
        if let Some(line) = run.node.as_ref().map(|node| format!("{node}: {}", run.step))
            && line != shown
        {
            meter = Some(ProgressMeter::new(Arc::new(SystemClock), &run.step));
            println!("{line}");
            shown = line;
        }
        if let (Some(meter), Some(progress)) = (&mut meter, run.progress) {
            meter.update(progress.done_bytes, progress.total_bytes);
        }

        std::thread::sleep(POLL_INTERVAL);
        // An election must not end the wait.
        let read = || daemon.call(&BackupCall::Read);
        let retry = |_| {
            std::thread::sleep(ELECTION_PAUSE);
            read()
        };
        overview = read()
            .or_else(retry)
            .map_err(|error| anyhow!("{error}. The run goes on if it can: `bramble status` shows it"))?;
    }
    Ok(overview)
}

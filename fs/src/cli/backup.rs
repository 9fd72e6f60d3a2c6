//! `bramble backup`: saves the files to a restic repository, and restores them from there.
//!
//! The crate `backup` has the mechanisms. The daemons keep the settings and schedule the *runs*, in which a
//! worker process on one node saves the volumes. A restore runs restic from the command itself. This module
//! has the command line:
//!
//! - `backup/target.rs` sets where and when backups go.
//! - `backup/request.rs` asks for a run now, and follows it.
//! - `backup/restore.rs` lists and restores backups.
//! - `backup/access.rs` has the options that open a repository.

mod access;
mod request;
mod restore;
mod target;

use std::path::Path;
use std::time::Duration;

use anyhow::{Error, Result};
use bramble_backup::client::{self, BackupDaemon, BackupError};
use bramble_backup::{BackupCall, BackupOverview, BackupTask, RunClaim};
use bramble_cluster::client::wire::WireError;
use bramble_proto::BackupRequest;
use bramble_proto::volume_request::Action;
use clap::{Args, Subcommand};

use self::access::SourceArgs;
use self::request::request;
pub(super) use self::restore::restore_volume;
use self::restore::{RestoreArgs, list, restore};
use self::target::{TargetArgs, show_key, switch_off, switch_on};
use crate::command::CommandResult;
use crate::command::admin::{self, ask};
use crate::command::daemon_error::DaemonError;
use crate::command::store_arg::StoreArg;

/// The limit for a `BackupCall`, for which the daemon may wait for a majority, and commit up to two changes.
const CALL_TIMEOUT: Duration = Duration::from_secs(90);

/// Save all files each night to a restic repository, and restore them from there.
#[derive(Debug, Args)]
pub(super) struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Switch nightly backups on, or change their settings. Creates the repository if it does not exist.
    To(TargetArgs),
    /// Switch nightly backups off, and stop a run that is under way. The repository and its key stay.
    Off {
        #[command(flatten)]
        store: StoreArg,
    },
    /// Print the key of the repository.
    Key {
        #[command(flatten)]
        store: StoreArg,
    },
    /// Save all files now, and wait for the result.
    Now {
        #[command(flatten)]
        store: StoreArg,
    },
    /// Save one volume, read it back, and compare every byte. Also checks the repository.
    Test {
        #[command(flatten)]
        store: StoreArg,
        /// The volume, or / for the plain directories [default: the next one in turn].
        volume: Option<String>,
    },
    /// List the backups in the repository.
    Ls {
        #[command(flatten)]
        source: SourceArgs,
        /// List only the backups of this volume.
        volume: Option<String>,
    },
    /// Bring one volume back, or all files, with limits, owners and labels.
    Restore(RestoreArgs),
}

/// The daemon of the store at this path, as the crate `backup` calls it.
pub(super) struct LocalDaemon<'a>(pub(super) &'a Path);

impl BackupDaemon for LocalDaemon<'_> {
    fn call(&self, call: &BackupCall) -> Result<BackupOverview, BackupError> {
        let ask_daemon = || {
            let json = serde_json::to_string(call)?;
            let answer = ask(self.0, CALL_TIMEOUT, async |mut client| {
                Ok(client.backup(BackupRequest { json }).await?.into_inner().json)
            })?;
            Ok(serde_json::from_str(&answer)?)
        };
        ask_daemon().map_err(backup_error)
    }

    fn volume(&self, action: Action) -> Result<String, BackupError> {
        let answer = ask(self.0, admin::TREE_TIMEOUT, async |client| {
            admin::send_volume_action(client, action).await
        });
        answer.map_err(backup_error)
    }

    fn flush(&self) -> Result<(), BackupError> {
        admin::flush(self.0).map_err(backup_error)
    }
}

/// Converts the error of a request, and keeps a refusal by the daemon apart from all other failures.
fn backup_error(error: Error) -> BackupError {
    match error.downcast_ref() {
        Some(DaemonError::Request(WireError::Refused(_))) => BackupError::Refused(error.to_string()),
        _ => BackupError::Daemon(error.to_string()),
    }
}

/// The hidden command `backup-worker`, which the daemon starts for a run that this node has claimed. `run`
/// and `start` identify that claim.
pub(super) fn work(store: &Path, run: u64, start: u32) -> CommandResult {
    Ok(client::work(&LocalDaemon(store), store, RunClaim { run, start })?)
}

pub(super) fn run(args: BackupArgs) -> CommandResult {
    match args.command {
        BackupCommand::To(args) => switch_on(&args),
        BackupCommand::Off { store } => switch_off(&LocalDaemon(&store)),
        BackupCommand::Key { store } => show_key(&LocalDaemon(&store)),
        BackupCommand::Now { store } => request(&LocalDaemon(&store), BackupTask::Save),
        BackupCommand::Test { store, volume } => request(&LocalDaemon(&store), BackupTask::Trial(volume)),
        BackupCommand::Ls { source, volume } => list(&source, volume.as_deref()),
        BackupCommand::Restore(args) => restore(&args),
    }
}

//! The options that say how to open a restic repository: its address, its key, the variables for restic, and
//! restic's limits.
//!
//! The options override the cluster's backup settings. `backup to` saves the result in the cluster. `backup
//! ls` and `backup restore` use it only for their own run, so they can also read a repository that this
//! cluster does not know.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bramble_backup::client::{BackupCatalog, BackupDaemon as _, ResticRepository};
use bramble_backup::{BackupCall, BackupOverview, BackupSettings, ResticEnvironment, key_warning};
use bramble_base::human::{human_bytes, parse};
use clap::Args;

use super::LocalDaemon;
use crate::command::CommandResult;
use crate::command::Explain as _;
use crate::command::store_arg::StoreArg;
use crate::command::token::read_secret;

/// The lowest value for `--memory`. restic needs up to 60 MiB just to check a key.
const MEMORY_BYTES_MIN: u64 = 100 << 20;

#[derive(Debug, Default, Args)]
pub(super) struct AccessArgs {
    /// File that contains the key of the repository, or - for the standard input.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// File with lines NAME=VALUE for restic, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    #[arg(long, value_name = "FILE")]
    env_file: Option<PathBuf>,
    /// End restic if it needs more memory than this [default: 350M].
    #[arg(long, value_name = "SIZE", value_parser = parse::size)]
    memory: Option<u64>,
    /// End restic if it moves no data for this time [default: 30min].
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    timeout: Option<Duration>,
}

#[derive(Debug, Args)]
pub(super) struct SourceArgs {
    #[command(flatten)]
    pub(super) store: StoreArg,
    /// Read this repository [default: the one that this cluster saves to].
    #[arg(long, value_name = "REPOSITORY")]
    pub(super) from: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
}

impl AccessArgs {
    /// Overrides `settings` with `repository` and with the options that are given.
    pub(super) fn apply(&self, settings: &mut BackupSettings, repository: Option<&str>) -> CommandResult {
        let read = |path: &Path| read_secret(path).cannot("read", path);
        let warn = |path: &Path, warning: &str| eprintln!("WARNING: {}: {warning}.", path.display());

        if let Some(repository) = repository {
            parse::trim(repository).clone_into(&mut settings.repository);
            if settings.local_path().is_some_and(|path| !path.starts_with('/')) {
                bail!(
                    "give an absolute path such as /mnt/usb/bramble, or an address such as sftp:nas:/bramble"
                );
            }
        }

        if let Some(path) = &self.key_file {
            let text = read(path)?;
            if let Some(warning) = key_warning(&text) {
                warn(path, &warning);
            }
            parse::trim(&text).clone_into(&mut settings.key);
            if settings.key.is_empty() {
                bail!("{} contains no key", path.display());
            }
        }

        if let Some(path) = &self.env_file {
            let environment = ResticEnvironment::parse(&read(path)?)
                .map_err(|error| anyhow!("{}: {error}", path.display()))?;
            for warning in &environment.warnings {
                warn(path, warning);
            }
            settings.environment = environment.variables;
        }

        self.apply_limits(settings)
    }

    /// Overrides only restic's limits for memory and time, and checks them.
    pub(super) fn apply_limits(&self, settings: &mut BackupSettings) -> CommandResult {
        settings.memory_bytes_max = self.memory.unwrap_or(settings.memory_bytes_max);
        settings.timeout_s = self
            .timeout
            .map_or(settings.timeout_s, |timeout| timeout.as_secs());

        if settings.memory_bytes_max < MEMORY_BYTES_MIN || settings.timeout_s == 0 {
            bail!(
                "restic needs a --memory of at least {}, and a --timeout above 0",
                human_bytes(MEMORY_BYTES_MIN)
            );
        }
        Ok(())
    }
}

impl SourceArgs {
    /// The repository that the cluster saves to.
    pub(super) fn own(store: StoreArg) -> Self {
        Self {
            store,
            from: None,
            access: AccessArgs::default(),
        }
    }

    /// Opens the repository. Returns the cluster's backup settings and results, the repository, and its list
    /// of backups. Also prints the warnings about the backups of `volume`, or of all volumes.
    pub(super) fn open(
        &self,
        volume: Option<&str>,
    ) -> Result<(BackupOverview, ResticRepository, BackupCatalog)> {
        let overview = LocalDaemon(&self.store).call(&BackupCall::Read)?;
        let mut settings = overview.settings.clone();
        self.access.apply(&mut settings, self.from.as_deref())?;
        if settings.repository.is_empty() || settings.key.is_empty() {
            bail!("this cluster knows no repository: give one with --from, and its key with --key-file");
        }

        let repository = ResticRepository::new(settings, &self.store);
        // The repository may be a disk that only one node has. `last_node` is the last node that has reached
        // it.
        let usual = &overview.results.last_node;
        let catalog = repository.catalog().map_err(|error| match &self.from {
            None if *usual != overview.node => {
                anyhow!("{error}. If only {usual} reaches the repository, run this command there")
            }
            _ => error.into(),
        })?;

        let mut notes = catalog.incomplete_notes();
        notes.retain(|name, _| volume.is_none_or(|volume| volume == *name));
        for warning in catalog.warnings().iter().chain(notes.values()) {
            eprintln!("WARNING: {warning}");
        }
        Ok((overview, repository, catalog))
    }
}

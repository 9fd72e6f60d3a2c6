//! `bramble backup to`, `off` and `key`: the settings that say where the nightly backups go, when, and which
//! of them stay.
//!
//! The cluster keeps one record of these settings. A command reads it, changes it, and has the daemon commit
//! it. `backup to` first opens or creates the restic repository, so a wrong address or key is never saved. It
//! guards against two losses:
//!
//! - A new key is printed as soon as its repository exists, because nobody can read the backups without it.
//! - If the repository has backups already, the next run must not delete them by this cluster's rules. So the
//!   repository's own rules are taken over. If those are not certain, nothing is deleted until the
//!   administrator gives `--keep`.

use std::io::{IsTerminal as _, Write as _};
use std::path::{Component, Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use bramble_backup::client::{self, BackupDaemon as _, BackupError, FoundBackups, RepositoryOrigin};
use bramble_backup::{BackupCall, BackupOverview, BackupRetention, BackupSettings, parse_time_of_day};
use bramble_base::human::{DAY_S, calendar, parse, printable};
use clap::Args;
use raftstore::meta::VOLUMES_DIRECTORY;

use super::LocalDaemon;
use super::access::AccessArgs;
use crate::command::CommandResult;
use crate::command::store_arg::StoreArg;

#[derive(Debug, Args)]
pub(super) struct TargetArgs {
    #[command(flatten)]
    store: StoreArg,
    /// As restic takes it: sftp:USER@HOST:/PATH, s3:HOST/BUCKET, rclone:REMOTE:PATH, or the path of a directory on
    /// another disk [default: the present one].
    repository: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
    /// When the nightly backup starts, in this machine's time zone [default: 03:00].
    #[arg(long, value_name = "HH:MM", value_parser = parse_time_of_day)]
    at: Option<u64>,
    /// Which backups of each volume stay, or all [default: last:3,daily:7,weekly:4,monthly:6, or the rules of the
    /// backups that the repository has].
    #[arg(long, value_name = "RULES")]
    keep: Option<BackupRetention>,
    /// Do not save this path, which must be in no volume. Repeat the option for each path. The list replaces the earlier one.
    #[arg(long, value_name = "PATH")]
    ignore: Vec<PathBuf>,
    /// Save the paths of an earlier --ignore again.
    #[arg(long, conflicts_with = "ignore")]
    ignore_nothing: bool,
    /// Create the repository with a new key, as after the theft of a node [default: the present key].
    #[arg(long, requires = "repository", conflicts_with = "key_file")]
    new_key: bool,
}

impl TargetArgs {
    /// Applies the options for the time, the retention, the ignored paths and restic's limits. This comes
    /// after the settings have been taken over from an existing repository, so that the options win.
    fn apply_policy(&self, settings: &mut BackupSettings, mount: &Path) -> CommandResult {
        settings.start_s = self.at.map_or(settings.start_s, utc_time_of_day_s);
        settings.retention = self.keep.unwrap_or(settings.retention);
        if !self.ignore.is_empty() || self.ignore_nothing {
            let relative = |path: &PathBuf| {
                let path = path.strip_prefix(mount).unwrap_or(path);
                let path: PathBuf = path
                    .components()
                    .filter(|part| *part != Component::CurDir)
                    .collect();
                path.to_string_lossy().trim_matches('/').to_owned()
            };
            settings.ignored = self.ignore.iter().map(relative).collect();
        }
        self.access.apply_limits(settings)
    }

    /// Opens or creates the repository, if the command gives an address or changes the key or the variables.
    /// Returns the backups in it if it has existed already.
    fn prepare(
        &self,
        settings: &mut BackupSettings,
        overview: &BackupOverview,
    ) -> Result<Option<FoundBackups>> {
        let old = &overview.settings;
        // The other settings can be changed while the repository is away, or on a node that does not have the disk.
        if self.repository.is_none() && settings.key == old.key && settings.environment == old.environment {
            return Ok(None);
        }

        if let Some(warning) = client::own_disk_warning(settings, &self.store) {
            confirm(&warning)?;
        }
        // Without a key, `prepare_repository` makes a new one.
        if self.new_key {
            settings.key.clear();
        }

        let had_key = !settings.key.is_empty();
        match client::prepare_repository(settings, &self.store, overview) {
            Err(BackupError::WrongKey) if self.new_key => {
                bail!("the repository exists, and keeps its key: give a new place for --new-key");
            }
            Err(error) => return Err(error.into()),
            Ok(RepositoryOrigin::Found(found)) => return Ok(Some(found)),
            Ok(RepositoryOrigin::Created) if had_key => println!(
                "The repository was created with the key that you have. `bramble backup key` shows it."
            ),
            // The key is printed before the settings are committed, so that a failed commit does not lose it.
            Ok(RepositoryOrigin::Created) => println!(
                "The repository was created. This is its key:\n\n    {}\n\nKeep the key outside of the cluster, together \
                 with the address of the repository. Without the key, nobody can read the backups.\n",
                settings.key
            ),
        }

        if self.new_key && !old.key.is_empty() {
            println!(
                "The cluster forgets the old key, {}. Keep it and {} until `bramble backup now` and `bramble backup test` \
                 have passed.\n",
                old.key,
                old.shown_repository()
            );
        }
        Ok(None)
    }
}

/// Shows `warning` on a terminal, and fails unless the administrator agrees. A script gets no question, and
/// goes on.
fn confirm(warning: &str) -> CommandResult {
    if !(std::io::stdin().is_terminal() && std::io::stdout().is_terminal()) {
        return Ok(());
    }

    print!("{warning}\nUse it all the same? [y/N] ");
    std::io::stdout().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    match parse::boolean(&answer) {
        Ok(true) => Ok(()),
        _ => Err(anyhow!("nothing was changed")),
    }
}

/// Converts seconds after local midnight into seconds after midnight in UTC, which the settings use.
fn utc_time_of_day_s(local_s: u64) -> u64 {
    let utc_s = local_s.cast_signed() - calendar::utc_offset_s();
    utc_s.rem_euclid(DAY_S.cast_signed()).cast_unsigned()
}

/// `bramble backup to`.
pub(super) fn switch_on(args: &TargetArgs) -> CommandResult {
    let daemon = LocalDaemon(&args.store);
    let overview = daemon.call(&BackupCall::Read)?;
    let old = &overview.settings;
    let mut settings = overview.settings.clone();
    args.access.apply(&mut settings, args.repository.as_deref())?;
    if settings.repository.is_empty() {
        bail!("give a repository, such as sftp:nas:/bramble or /mnt/usb/bramble");
    }
    // At the first setup, `start_s` is still the default, which is meant as a local time.
    if old.repository.is_empty() {
        settings.start_s = utc_time_of_day_s(old.start_s);
    }

    let found = args.prepare(&mut settings, &overview)?;
    // `carry_over` changes `settings`. It returns whether it had to switch the deletion of old backups off.
    if found
        .as_ref()
        .is_some_and(|found| found.carry_over(&mut settings, old))
        && args.keep.is_none()
    {
        println!(
            "WARNING: the repository has backups that were kept by other or unknown rules. Bramble deletes none until you \
             repeat this command with rules, such as --keep {}.",
            old.retention
        );
    }

    args.apply_policy(&mut settings, &overview.mount)?;
    settings.is_on = true;
    let overview = daemon.call(&BackupCall::Configure(settings))?;

    let settings = &overview.settings;
    println!("{}", describe(settings));
    match client::own_disk_warning(settings, &args.store) {
        // On a node without the disk, the repository does not exist.
        Some(warning) if settings.local_path().is_some_and(|path| Path::new(path).exists()) => {
            println!("WARNING: {warning}")
        }
        _ if settings.local_path().is_some() => println!("Only a node that has this disk can make a backup."),
        _ => println!(
            "Each node needs restic and access to the repository, so that any of them can make a backup."
        ),
    }
    println!("`bramble backup now` makes a backup at once.");
    warn_of_ignored_volumes(&overview);
    name_inner_mounts(&overview);
    Ok(())
}

/// Warns of each ignored path that lies in a volume. `--ignore` applies only outside of volumes.
fn warn_of_ignored_volumes(overview: &BackupOverview) {
    for volume in &overview.volumes {
        let top = volume
            .options
            .get("path")
            .map_or(Path::new(VOLUMES_DIRECTORY).join(&volume.name), PathBuf::from);
        for path in overview
            .settings
            .ignored
            .iter()
            .filter(|path| Path::new(path).starts_with(&top))
        {
            println!(
                "WARNING: {path} is saved all the same, because it belongs to the volume {}.",
                volume.name
            );
        }
    }
}

/// One line with the repository, the daily time and the retention.
pub(super) fn describe(settings: &BackupSettings) -> String {
    let ignored = match settings.ignored.as_slice() {
        [] => String::new(),
        paths => format!(" except {}", paths.join(", ")),
    };
    format!(
        "All files{ignored} are saved to {} each day at {:02}:{:02} UTC. These backups stay: {}.",
        settings.shown_repository(),
        settings.start_s / 3600,
        settings.start_s / 60 % 60,
        settings.retention
    )
}

/// Names the other filesystems that are mounted inside Bramble's on this machine. No backup has their files.
pub(super) fn name_inner_mounts(overview: &BackupOverview) {
    let points = match client::inner_mounts(&overview.mount) {
        Ok(points) => points,
        // The command has done its work, which does not need this node's mount.
        Err(error) => return eprintln!("WARNING: cannot look for other filesystems in the tree: {error}"),
    };
    for point in points {
        println!(
            "NOT SAVED, because it is another filesystem: {}.",
            printable(point)
        );
    }
}

pub(super) fn show_key(daemon: &LocalDaemon<'_>) -> CommandResult {
    let key = daemon.call(&BackupCall::Read)?.settings.key;
    if key.is_empty() {
        bail!("this cluster knows no repository: `bramble backup to REPOSITORY` creates one");
    }
    println!("{key}");
    Ok(())
}

pub(super) fn switch_off(daemon: &LocalDaemon<'_>) -> CommandResult {
    let mut settings = daemon.call(&BackupCall::Read)?.settings;
    settings.is_on = false;
    daemon.call(&BackupCall::Configure(settings))?;

    // These are Bramble's snapshots from which the runs read. The backups in the repository stay.
    client::remove_snapshots(daemon)?;
    println!("Backups are off. `bramble backup to` switches them on again.");
    Ok(())
}

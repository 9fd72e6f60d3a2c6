//! `bramble backup ls` and `restore`.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail, ensure};
use bramble_backup::client::{
    BackupError, DownloadEvent, MountedTree, RestoreOptions, RestoreOutcome, RestoreSelection, StoredBackup,
    VolumeRestorer,
};
use bramble_backup::shown_backup_name;
use bramble_base::human::calendar::{self, shown_time};
use bramble_base::human::progress::ProgressMeter;
use bramble_base::human::{human_bytes, human_list, human_table};
use bramble_volumes::PartPlace;
use clap::Args;
use parking_lot::Mutex;
use raftstore::clock::SystemClock;

use super::LocalDaemon;
use super::access::SourceArgs;
use super::target::describe;
use crate::cli::site::Site;
use crate::cli::site_restore::SiteRestore;
use crate::command::{CommandResult, tree};

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// The volume to restore, or / for the files outside of volumes.
    #[arg(required_unless_present_any = ["all", "stack"])]
    volume: Option<String>,
    /// Restore all volumes and all other files, and the snapshot schedules if this cluster has none.
    #[arg(long, conflicts_with_all = ["volume", "name", "id"])]
    all: bool,
    /// Restore the volumes and the bound directories of this stack of Swarm, or of this project of Compose. They replace the
    /// present files together, and are of one moment.
    #[arg(long, value_name = "STACK", conflicts_with_all = ["volume", "all", "name", "id"])]
    stack: Option<String>,
    /// Do not ask before replacing files and restarting their programs.
    #[arg(long, short)]
    yes: bool,
    /// Restore a copy with this name.
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Replace a volume that has files. A snapshot keeps these files for a week, unless writes need its room. Replaced files outside of volumes move to .bramble.
    #[arg(long)]
    replace: bool,
    /// Finish the restore without the files that cannot be read, and list them.
    #[arg(long)]
    partial: bool,
    /// Go on when the cluster is nearly full, also if the rest of the backup may not fit. That can cost snapshots that expire.
    #[arg(long)]
    no_space_check: bool,
    /// Take the last backup up to the end of this day in UTC. It can also be `yesterday` or `today` [default: the newest backup].
    #[arg(long, value_name = "YYYY-MM-DD", value_parser = crate::command::day::end_of_day)]
    date: Option<i64>,
    /// Take the backup with this id from `bramble backup ls`.
    #[arg(long, conflicts_with = "date")]
    id: Option<String>,
}

pub(super) fn list(source: &SourceArgs, volume: Option<&str>) -> CommandResult {
    let (overview, _, catalog) = source.open(volume)?;
    if source.from.is_none() && overview.settings.is_on {
        println!("{}\n", describe(&overview.settings));
    }
    let all = catalog.volumes.values().flat_map(|backups| backups.iter().rev());
    let backups: Vec<_> = all
        .filter(|backup| volume.is_none_or(|name| name == backup.volume))
        .collect();
    if backups.is_empty() {
        println!(
            "The repository has no backup of {}.",
            volume.unwrap_or("any volume")
        );
        return Ok(());
    }
    let mut rows = vec![["VOLUME", "SAVED", "ID", "   FILES      SIZE"].map(String::from)];
    rows.extend(backups.iter().map(|backup| {
        [
            backup.volume.clone(),
            shown_time(backup.time.sec),
            backup.short_id().to_owned(),
            format!("{:>8}  {:>8}", backup.files, human_bytes(backup.bytes)),
        ]
    }));
    print!("{}", human_table(&rows, "  "));
    Ok(())
}

pub(super) fn restore(args: &RestoreArgs) -> CommandResult {
    let (overview, repository, catalog) = args.source.open(args.volume.as_deref())?;
    let _lock = tree::lock(&overview.mount, "restore")?;
    let restorer = VolumeRestorer {
        daemon: &LocalDaemon(&args.source.store),
        repository: &repository,
        mount: &overview.mount,
        tree: &MountedTree::open(
            &overview.mount,
            crate::command::admin::room_request(&args.source.store),
        )?,
        catalog: &catalog,
        on_event: &|_| {},
        options: RestoreOptions {
            may_replace: args.replace,
            accepts_partial: args.partial,
            checks_space: !args.no_space_check,
        },
    };
    let until_s = args.date;
    if let Some(stack) = &args.stack {
        return restore_stack(args, &restorer, &Site::of_stack(&args.source.store, stack)?);
    }
    let Some(volume) = &args.volume else {
        let selection = RestoreSelection::of(&catalog, &repository, until_s);
        let names = Vec::from_iter(selection.backups.iter().map(|backup| backup.volume.clone()));
        args.under_programs(names, "their backups", || {
            restore_all(&restorer, &selection, until_s)
        })?;
        if !overview.settings.is_on {
            println!(
                "Backups of this cluster are off. `bramble backup to REPOSITORY --key-file FILE` switches them on."
            );
        }
        return Ok(());
    };
    let backup = match &args.id {
        Some(id) => catalog.with_id(volume, id),
        None => catalog.best(volume, until_s),
    };
    let backup = backup.ok_or_else(|| {
        anyhow!("the repository has no such backup of {volume}: `bramble backup ls` lists the backups")
    })?;
    let name = args.name.as_ref().unwrap_or(volume);
    args.under_programs(vec![name.clone()], &format!("the backup of {}", shown_time(backup.time.sec)), || {
        ensure!(
            restore_one(&restorer, backup, name, until_s)?,
            "volume {name} exists and has files. Restore a copy with --as NAME, or add --replace: a snapshot then keeps \
             the present files"
        );
        Ok(())
    })
}

impl RestoreArgs {
    /// Asks before `restore` replaces any of these volumes, and waits for their containers afterwards.
    fn under_programs(
        &self,
        mut names: Vec<String>,
        source: &str,
        restore: impl FnOnce() -> CommandResult,
    ) -> CommandResult {
        let mut site = Site::of_names(&self.source.store, &[])?;
        // A volume's own directory counts as one inode.
        names.retain(|name| {
            site.list
                .volumes
                .iter()
                .any(|volume| volume.name == *name && (self.replace || volume.inodes <= 1))
        });
        if names.is_empty() {
            return restore();
        }
        site.places = names.into_iter().map(PartPlace::Volume).collect();
        let programs = SiteRestore::confirm(&site, source, self.yes)?;
        restore()?;
        programs.await_programs()
    }
}

fn restore_stack(args: &RestoreArgs, restorer: &VolumeRestorer<'_>, site: &Site<'_>) -> CommandResult {
    site.check_undivided()?;
    let backups = restorer.catalog.of_one_run(&site.volumes(), args.date).ok_or_else(|| {
        let until = if args.date.is_some() { " up to that day" } else { "" };
        anyhow!("no run{until} has saved all of {}: `bramble backup ls` lists the backups. Nothing was changed", human_list(site.volumes()))
    })?;
    for (place, backup) in site
        .places
        .iter()
        .flat_map(|place| backups.iter().map(move |backup| (place, backup)))
    {
        if let PartPlace::Plain(path) = place
            && backup.volume == place.volume()
        {
            let found = restorer.repository.find_path(backup, Path::new(path))?;
            ensure!(
                found.is_some(),
                "the backup {} lacks {}. Nothing was changed",
                backup.short_id(),
                site.name_of(place)
            );
        }
    }
    let time = backups
        .iter()
        .map(|backup| backup.time.sec)
        .min()
        .unwrap_or_default();
    let mut restore = SiteRestore::confirm(site, &format!("the backup of {}", shown_time(time)), args.yes)?;
    let mut downloads = Vec::new();
    for backup in backups {
        let download = |restorer: &VolumeRestorer<'_>| restorer.download_for_site(backup, &site.places);
        downloads.push(with_progress(
            restorer,
            backup,
            shown_backup_name(&backup.volume),
            args.date,
            download,
        )?);
    }

    let mut versions = Vec::new();
    for place in &site.places {
        versions.extend(restorer.downloaded_version(&downloads, place)?);
    }
    restore.replace(&versions)?;
    for download in downloads {
        restorer
            .finish_site_download(download)?
            .iter()
            .for_each(|note| println!("{note}"));
    }
    restore.await_programs()
}

/// Returns `false` if the volume has files that must stay.
fn restore_one(
    restorer: &VolumeRestorer<'_>,
    backup: &StoredBackup,
    name: &str,
    until_s: Option<i64>,
) -> Result<bool, BackupError> {
    let (volume, name) = (name, shown_backup_name(name));
    let outcome = with_progress(restorer, backup, name, until_s, |restorer| {
        restorer.restore(backup, volume)
    })?;
    let RestoreOutcome::Restored { directory, notes } = outcome else {
        return Ok(false);
    };
    println!("{name}: restored to {}", directory.display());
    for note in notes {
        println!("{name}: {note}");
    }
    Ok(true)
}

fn with_progress<T>(
    restorer: &VolumeRestorer<'_>,
    backup: &StoredBackup,
    name: &str,
    until_s: Option<i64>,
    download: impl FnOnce(&VolumeRestorer<'_>) -> T,
) -> T {
    let (time, size) = (shown_time(backup.time.sec), human_bytes(backup.bytes));
    println!("{name}: backup of {time} ({size})");
    if until_s.is_some_and(|until_s| backup.time.sec + calendar::utc_offset_s() > until_s) {
        println!(
            "{name}: WARNING: --date is in UTC. In this machine's time zone, this backup is of the next day."
        );
    }
    let new_meter = || ProgressMeter::new(Arc::new(SystemClock), name);
    let shown = Mutex::new((new_meter(), 0));
    let on_event = &|event: DownloadEvent<'_>| {
        let (meter, done_bytes) = &mut *shown.lock();
        match event {
            DownloadEvent::Progress(progress) => {
                // Each attempt counts from zero.
                if progress.done_bytes < std::mem::replace(done_bytes, progress.done_bytes) {
                    *meter = new_meter();
                }
                meter.update(progress.done_bytes, progress.total_bytes);
            }
            DownloadEvent::MayNotFit(warning) => println!("{name}: {warning}"),
            DownloadEvent::Waiting(error) => {
                meter.erase();
                println!("{name}: waiting for the repository: {error}");
            }
        }
    };
    download(&VolumeRestorer {
        on_event,
        ..*restorer
    })
}

fn restore_all(
    restorer: &VolumeRestorer<'_>,
    selection: &RestoreSelection<'_>,
    until_s: Option<i64>,
) -> CommandResult {
    if selection.backups.is_empty() {
        bail!("the repository has no such backup: `bramble backup ls` lists the backups");
    }
    let mut errors = Vec::new();
    for backup in &selection.backups {
        let name = shown_backup_name(&backup.volume);
        match restore_one(restorer, backup, &backup.volume, until_s) {
            Ok(true) => {}
            Ok(false) => {
                println!("{name}: NOT restored, because the volume has files. --replace replaces them.")
            }
            Err(error) => errors.push(format!("{name} is not restored: {error}")),
        }
    }
    for name in selection.unsaved.iter().map(|name| shown_backup_name(name)) {
        errors.push(format!(
            "{name} is not restored: the repository has no complete backup of it"
        ));
    }
    for name in &selection.removed {
        println!(
            "{name}: NOT restored, because it was removed before the last backup. `bramble backup restore {name}` restores it."
        );
    }
    if let Some(note) = restorer.restore_schedules(selection)? {
        println!("{note}");
    }
    if errors.is_empty() {
        Ok(())
    } else {
        bail!(errors.join("\n"))
    }
}

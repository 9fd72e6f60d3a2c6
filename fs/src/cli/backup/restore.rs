//! `bramble backup ls` and `bramble backup restore`.
//!
//! A repository has separate backups of each volume, and of all *plain* directories (those in no volume)
//! under the name `/` (`OUTSIDE_NAME`). `VolumeRestorer` of the crate `backup` downloads a backup to a place
//! that no application sees, and has the daemon *swap* it in. This file chooses the backups, and wraps that
//! work in the steps of `SiteRestore`: print the plan, ask, and afterwards wait for the restarted containers.
//!
//! `restore` has three forms:
//!
//! - **A site**: a stack, a path, or several names (`restore_site`). All parts come from one backup run. They
//!   are all downloaded first, and then swapped together or not at all.
//! - **Everything**, with `--all` (`restore_all`). As much as possible comes back: a volume that fails does
//!   not stop the others.
//! - **One volume**, or `/` (`restore_one`), also under another name.
//!
//! Existing files are replaced only with `--replace` or `--stack`. A lock allows one restore from backups at
//! a time in the whole cluster.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail, ensure};
use bramble_backup::client::{
    BackupError, DownloadEvent, MountedTree, PlainParts, RestoreOptions, RestoreOutcome, RestoreSelection,
    StagedVolume, StoredBackup, VolumeRestorer,
};
use bramble_backup::shown_backup_name;
use bramble_base::human::calendar::{parse_rfc3339, shown_time};
use bramble_base::human::moment::WantedMoment;
use bramble_base::human::progress::ProgressMeter;
use bramble_base::human::{human_bytes, human_list, human_table};
use bramble_volumes::{RestoreTarget, VolumeStatus};
use clap::Args;
use parking_lot::Mutex;
use raftstore::clock::SystemClock;
use raftstore::meta::{OUTSIDE_NAME, is_volume_name};

use super::LocalDaemon;
use super::access::SourceArgs;
use super::target::describe;
use crate::cli::site::{Site, StayReason};
use crate::cli::site_restore::{self, Confirmation, RestorePoint, SiteRestore};
use crate::command::store_arg::StoreArg;
use crate::command::{CommandResult, day, tree};

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// The volume to restore, or / for all plain directories. Several volumes, and paths of plain directories, go back
    /// together.
    #[arg(required_unless_present_any = ["all", "stack"], value_name = "NAME")]
    names: Vec<String>,
    /// Restore all volumes and all other files, and the snapshot schedules if this cluster has none.
    #[arg(long, conflicts_with_all = ["names", "name", "id"])]
    all: bool,
    /// Restore the volumes and the directories that this stack of Swarm, or this project of Compose, can write. They replace the
    /// present files together, and are of one moment.
    #[arg(long, value_name = "STACK", conflicts_with_all = ["names", "all", "name", "id"])]
    stack: Option<String>,
    /// Do not ask before replacing files and restarting their applications.
    #[arg(long, short)]
    yes: bool,
    /// Restore a copy with this name.
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Replace the files that exist. A snapshot keeps them for a week, unless writes need its space.
    #[arg(long)]
    replace: bool,
    /// Finish the restore without the files that cannot be read, and list them.
    #[arg(long)]
    partial: bool,
    /// Go on when the cluster is nearly full, also if the rest of the backup may not fit. That can cost snapshots that expire.
    #[arg(long)]
    no_space_check: bool,
    /// Take the last backup up to this age, local day or local time, such as 2h, yesterday, 14:00 or "2026-12-25 14:00" [default: the newest backup].
    #[arg(long, value_name = "WHEN", value_parser = crate::command::day::last_second)]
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
    let (overview, repository, catalog) = args.source.open(args.single_volume())?;
    let _lock = tree::lock(&overview.mount, "restore")?;
    let restorer = VolumeRestorer {
        daemon: &LocalDaemon(&args.source.store),
        repository: &repository,
        mount: &overview.mount,
        tree: &MountedTree::open(
            &overview.mount,
            crate::command::admin::snapshot_space_request(&args.source.store),
        )?,
        catalog: &catalog,
        on_event: &|_| {},
        before_swap: &|_| Ok(()),
        options: RestoreOptions {
            may_replace: args.replace,
            accepts_partial: args.partial,
            checks_space: !args.no_space_check,
        },
    };

    let until_s = args.date;
    if let Some(site) = args.site()? {
        return restore_site(args, &restorer, site, &overview.settings.ignored);
    }

    // Without a site and without a name, the command has `--all`.
    let Some(volume) = args.single_volume() else {
        let selection = RestoreSelection::of(&catalog, &repository, until_s);
        let targets: Vec<_> = selection
            .backups
            .iter()
            .map(|backup| (backup.volume.as_str(), *backup))
            .collect();
        let point = RestorePoint {
            name: "their backups".into(),
            time_s: selection.backups.iter().map(|backup| backup.time.sec).min(),
        };
        args.under_applications(&restorer, &targets, &point, |restorer| {
            restore_all(restorer, &selection)
        })?;
        if !overview.settings.is_on {
            println!(
                "Backups of this cluster are off. `bramble backup to REPOSITORY --key-file FILE` switches them on."
            );
        }
        return Ok(());
    };

    let backup = catalog.best(volume, &WantedMoment::new(args.id.as_deref(), until_s));
    let backup = backup.ok_or_else(|| {
        anyhow!("the repository has no such backup of {volume}: `bramble backup ls` lists the backups")
    })?;
    let name = args.name.as_deref().unwrap_or(volume);
    args.under_applications(&restorer, &[(name, backup)], &point_of(backup), |restorer| {
        ensure!(
            restore_one(restorer, backup, name)?,
            "volume {name} exists and has files. Restore a copy with --as NAME, or add --replace: a snapshot then keeps \
             the present files"
        );
        Ok(())
    })
}

fn point_of(backup: &StoredBackup) -> RestorePoint {
    RestorePoint {
        name: "the backup".into(),
        time_s: Some(backup.time.sec),
    }
}

impl RestoreArgs {
    /// `None` unless the command names exactly one volume, or `/`.
    fn single_volume(&self) -> Option<&str> {
        match &self.names[..] {
            [name] if name == OUTSIDE_NAME || !name.contains('/') => Some(name),
            _ => None,
        }
    }

    /// The parts that go back together, if the command names a stack, a path or several volumes.
    fn site(&self) -> Result<Option<Site<'_>>> {
        if let Some(stack) = &self.stack {
            return Site::of_stack(&self.source.store, stack).map(Some);
        }
        if self.names.is_empty() || self.single_volume().is_some() {
            return Ok(None);
        }

        ensure!(
            self.name.is_none() && self.id.is_none(),
            "--as and --id need a single volume. Nothing was changed"
        );
        let site = Site::of_names(&self.source.store, &self.names)?;
        if let Some(target) = site
            .targets
            .iter()
            .find(|target| !self.replace && site.exists(target))
        {
            bail!(
                "{} exists, and nothing was changed. Add --replace: a snapshot then keeps the present files",
                site.name_of(target)
            );
        }
        Ok(Some(site))
    }

    /// Runs `restore` while applications may be using the files: prints the plan and asks before it, and
    /// waits for the containers after it. `targets` has each backup with the name of the volume that it goes
    /// to, or `/`.
    ///
    /// The `Site` here serves only for the plan and for the wait. `restore` does the swap itself.
    fn under_applications(
        &self,
        restorer: &VolumeRestorer<'_>,
        targets: &[(&str, &StoredBackup)],
        point: &RestorePoint,
        restore: impl FnOnce(&VolumeRestorer<'_>) -> CommandResult,
    ) -> CommandResult {
        let mut site = Site::empty(&self.source.store)?;
        for &(name, backup) in targets {
            if name == OUTSIDE_NAME && backup.volume == name {
                add_plain_parts(&mut site, restorer.planned_parts(backup)?);
                continue;
            }

            let volume = RestoreTarget::Volume(name.into());
            // A missing volume comes back at the path in its backup. The site needs that path to find the
            // containers that use it.
            if !site.exists(&volume)
                && name == backup.volume
                && let Ok(Some(path)) = restorer.repository.volume_path(backup)
            {
                site.list.removed_paths.insert(name.into(), path);
            }
            if !self.replace && site.has_files(&volume) {
                site.stays.push((name.into(), StayReason::Occupied));
            } else if is_volume_name(name) {
                site.targets.push(volume);
            }
        }

        if site.targets.is_empty() {
            return restore(restorer);
        }

        let has_present_parts = site.targets.iter().any(|target| site.exists(target));
        let confirmation = Confirmation::skipped_if(self.yes || !has_present_parts);
        let applications = SiteRestore::confirm(&site, point, confirmation)?;

        restore(&VolumeRestorer {
            before_swap: &|targets| {
                let checked = check_mounts(&self.source.store, targets);
                checked.map_err(|error| BackupError::Refused(error.to_string()))
            },
            ..*restorer
        })?;
        applications.await_applications()
    }
}

/// Adds to `site` what a restore of all plain directories will replace, keep and delete.
fn add_plain_parts(site: &mut Site<'_>, parts: PlainParts) {
    for (paths, reason) in [
        (parts.newer, StayReason::Newer),
        (parts.occupied, StayReason::Occupied),
    ] {
        for path in paths {
            site.leave(&RestoreTarget::Plain(path), reason);
        }
    }
    if let Some(error) = parts.listing_error {
        println!(
            "WARNING: restic cannot list the files outside of volumes ({error}). So the plan names all \
             present paths. Inside of the directories that come back, it deletes those that the backup lacks."
        );
    }
    if !parts.removed.is_empty() {
        let removed = parts.removed.iter().map(|path| site.shown_path(Path::new(path)));
        let remark = format!(
            "It deletes these, which the backup lacks: {}.",
            human_list(removed)
        );
        site.remarks.push(remark);
    }
    site.targets
        .extend(parts.replaced.into_iter().map(RestoreTarget::Plain));
}

/// For `undelete`: brings back a volume that is missing or empty, from the backup with this id.
pub(in crate::cli) fn restore_volume(store: &StoreArg, volume: &str, id: &str) -> CommandResult {
    restore(&RestoreArgs {
        source: SourceArgs::own(store.clone()),
        names: vec![volume.into()],
        all: false,
        stack: None,
        yes: true,
        name: None,
        replace: false,
        partial: false,
        no_space_check: false,
        date: None,
        id: Some(id.into()),
    })
}

/// Fails if an application has a mount point inside one of `targets`, which the swap would drop. The plan has
/// checked that already. But a download can take hours, so this check comes again right before each swap.
fn check_mounts(store: &Path, targets: &[RestoreTarget]) -> CommandResult {
    if targets.is_empty() {
        return Ok(());
    }

    let mut site = Site::empty(store)?;
    site.targets = targets.into();
    site_restore::check_mounts(&site)
}

/// Returns the backups of the last run up to `until_s` that has saved all volumes of the site.
///
/// It also updates `site`. The volumes that a stack has gained since the last backup stay as they are. A
/// plain path that the chosen backup lacks, wholly or in part, becomes an obstacle, so the caller must check
/// the site again.
fn choose_run<'c>(
    restorer: &VolumeRestorer<'c>,
    site: &mut Site<'_>,
    until_s: Option<i64>,
) -> Result<Vec<&'c StoredBackup>> {
    let catalog = restorer.catalog;
    if site.stack.is_some()
        && let Some(last) = catalog.newest_of_all(until_s)
    {
        let is_newer = |volume: &&VolumeStatus| {
            // A volume with `keep` may have been made from an existing directory. Its files can then be older
            // than the volume, so it does not count as new.
            !volume.keep
                && catalog
                    .best(&volume.name, &WantedMoment::new(None, until_s))
                    .is_none()
                && parse_rfc3339(&volume.created).is_some_and(|created| created.sec >= last.time.sec)
        };
        let newer = site.list.volumes.iter().filter(is_newer);
        let mut targets: Vec<_> = newer
            .map(|volume| RestoreTarget::Volume(volume.name.clone()))
            .collect();
        targets.retain(|target| site.targets.contains(target));
        for target in &targets {
            site.leave(target, StayReason::Newer);
        }
    }

    let advice = "`bramble backup ls` lists the backups. Nothing was changed";
    ensure!(
        !site.targets.is_empty(),
        "no backup has a part of the site: {advice}"
    );
    let backups = catalog.of_one_run(&site.volumes(), until_s).ok_or_else(|| {
        let until = if until_s.is_some() { " up to that time" } else { "" };
        anyhow!(
            "no run{until} has saved all of {}: {advice}",
            human_list(site.volumes())
        )
    })?;

    if let Some(backup) = backups.iter().find(|backup| backup.volume == OUTSIDE_NAME) {
        for target in site.targets.clone() {
            // Only a clear "not there" is an obstacle. Damage in a neighbouring directory makes the search
            // fail, and the download then shows whether the path is there.
            if let RestoreTarget::Plain(path) = &target
                && let Ok(None) = restorer.repository.find_path(backup, Path::new(path))
            {
                site.note_unsaved(target);
            }
        }
        for (volume, path) in restorer.former_volumes(backup, &site.list.volumes) {
            site.note_former_volume(&volume, &path);
        }
    }
    Ok(backups)
}

/// Restores all parts of `site` from one run, in one swap. `ignored` are the paths that the backups leave
/// out.
fn restore_site(
    args: &RestoreArgs,
    restorer: &VolumeRestorer<'_>,
    mut site: Site<'_>,
    ignored: &[String],
) -> CommandResult {
    site.leave_ignored(ignored);
    let date = args.date.map(day::arguments).unwrap_or_default();
    let command_for = |names: &str| format!("bramble backup restore {names} --replace{date}");
    site.check_whole(command_for)?;

    let backups = choose_run(restorer, &mut site, args.date)?;
    site.check_whole(command_for)?;
    let point = RestorePoint {
        name: "the backup".into(),
        time_s: backups.iter().map(|backup| backup.time.sec).min(),
    };
    let mut restore = SiteRestore::confirm(&site, &point, Confirmation::skipped_if(args.yes))?;

    let mut downloads = Vec::new();
    for backup in backups {
        let download = |restorer: &VolumeRestorer<'_>| restorer.download_for_site(backup, &site.targets);
        downloads.push(with_progress(
            restorer,
            backup,
            shown_backup_name(&backup.volume),
            download,
        )?);
    }

    let mut versions = Vec::new();
    for target in &site.targets {
        versions.extend(restorer.downloaded_version(&downloads, target)?);
    }
    restore.replace(&versions)?;

    for download in downloads {
        for note in restorer.finish_site_download(download)? {
            println!("{note}");
        }
    }
    restore.await_applications()
}

/// Restores `backup` as the volume `name`. Returns `false` if that volume has files, and the command lacks
/// `--replace`.
fn restore_one(
    restorer: &VolumeRestorer<'_>,
    backup: &StoredBackup,
    name: &str,
) -> Result<bool, BackupError> {
    let shown_name = shown_backup_name(name);
    let outcome = with_progress(restorer, backup, shown_name, |restorer| {
        restorer.restore(backup, name)
    })?;
    Ok(show_outcome(shown_name, outcome))
}

/// Prints the outcome if the files are restored, and returns whether they are.
fn show_outcome(name: &str, outcome: RestoreOutcome) -> bool {
    let RestoreOutcome::Restored { directory, notes } = outcome else {
        return false;
    };
    println!("{name}: restored to {}", directory.display());
    for note in notes {
        println!("{name}: {note}");
    }
    true
}

/// Downloads the backup of a volume, and puts it in place at once if no such volume exists. For an existing
/// volume, it returns the download, whose swap must wait for the other downloads: a running site must not see
/// a mix of old and new parts.
fn restore_if_new(
    restorer: &VolumeRestorer<'_>,
    backup: &StoredBackup,
) -> Result<Option<StagedVolume>, BackupError> {
    let name = &backup.volume;
    match with_progress(restorer, backup, name, |restorer| restorer.stage(backup, name))? {
        None => println!("{name}: NOT restored, because the volume has files. --replace replaces them."),
        Some(mut staged) if staged.is_new => {
            restorer.swap_parts(std::slice::from_mut(&mut staged), &[])?;
            show_outcome(name, restorer.finish(staged)?);
        }
        present => return Ok(present),
    }
    Ok(None)
}

/// Restores all `backups`, and swaps the existing volumes and the plain directories together if it can.
/// Returns one sentence for each backup that has failed.
fn restore_backups(restorer: &VolumeRestorer<'_>, backups: &[&StoredBackup]) -> Vec<String> {
    let mut errors = Vec::new();
    let mut note_failure = |name: &str, error| errors.push(format!("{name} is not restored: {error}"));
    let (plain, volumes): (Vec<&StoredBackup>, Vec<_>) =
        backups.iter().partition(|backup| backup.volume == OUTSIDE_NAME);

    let mut waiting = Vec::new();
    for backup in volumes {
        match restore_if_new(restorer, backup) {
            Ok(staged) => waiting.extend(staged),
            Err(error) => note_failure(&backup.volume, error),
        }
    }
    for backup in plain {
        let name = shown_backup_name(&backup.volume);
        match with_progress(restorer, backup, name, |restorer| {
            restorer.restore_outside(backup, &mut waiting)
        }) {
            Ok(outcome) => _ = show_outcome(name, outcome),
            Err(error) => note_failure(name, error),
        }
    }

    // The volumes that were not swapped with the plain directories get one attempt together. If that fails,
    // each gets an attempt of its own, so that one bad volume does not hold back the others. `swap_parts`
    // skips a volume that is swapped already.
    let _ = restorer.swap_parts(&mut waiting, &[]);
    for mut staged in waiting {
        let name = staged.name().to_owned();
        let swapped = restorer.swap_parts(std::slice::from_mut(&mut staged), &[]);
        match swapped.and_then(|()| restorer.finish(staged)) {
            Ok(outcome) => _ = show_outcome(&name, outcome),
            Err(error) => note_failure(&name, error),
        }
    }
    errors
}

/// Runs `download` with a restorer that prints its progress and its notes under `name`.
fn with_progress<T>(
    restorer: &VolumeRestorer<'_>,
    backup: &StoredBackup,
    name: &str,
    download: impl FnOnce(&VolumeRestorer<'_>) -> T,
) -> T {
    let time = shown_time(backup.time.sec);
    let size = human_bytes(backup.bytes);
    println!("{name}: backup of {time} ({size})");

    let new_meter = || ProgressMeter::new(Arc::new(SystemClock), name);
    let shown = Mutex::new((new_meter(), 0));
    let on_event = &|event: DownloadEvent<'_>| {
        let (meter, done_bytes) = &mut *shown.lock();
        match event {
            DownloadEvent::Progress(progress) => {
                // A count that goes back means that the download has begun another attempt, which gets a new
                // meter.
                if progress.done_bytes < std::mem::replace(done_bytes, progress.done_bytes) {
                    *meter = new_meter();
                }
                meter.update(progress.done_bytes, progress.total_bytes);
            }
            DownloadEvent::Note(warning) => println!("{name}: {warning}"),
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

/// `--all`: restores the selected backups and the snapshot schedules, and names each volume that has not come
/// back.
fn restore_all(restorer: &VolumeRestorer<'_>, selection: &RestoreSelection<'_>) -> CommandResult {
    if selection.backups.is_empty() {
        bail!("the repository has no such backup: `bramble backup ls` lists the backups");
    }
    let mut errors = restore_backups(restorer, &selection.backups);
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

//! `bramble backup`: where backups go, and how they come back.

use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_backup::client::{
    self, BackupCatalog, BackupDaemon, BackupError, FoundBackups, RepositoryOrigin, ResticRepository,
    RestoreOutcome, StoredBackup, VolumeRestorer,
};
use bramble_backup::{
    BackupCall, BackupOverview, BackupRetention, BackupSettings, BackupTask, RunClaim, parse_environment,
    parse_time_of_day,
};
use bramble_base::human::calendar::{self, shown_time};
use bramble_base::human::{DAY_S, human_bytes, human_table, parse};
use bramble_proto::volume_request::Action;
use bramble_proto::{BackupRequest, VolumeRequest};
use clap::{Args, Subcommand};
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use crate::command::admin::{self, ask};
use crate::command::store_arg::StoreArg;
use crate::command::token::{SECRET_FILE_BYTES_MAX, read_secret};
use crate::command::{CommandResult, text, tree};

/// The daemon waits for a quorum, and commits up to two changes.
const CALL_TIMEOUT: Duration = Duration::from_secs(90);
/// The clone of a large volume takes long.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(DAY_S);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const ELECTION_PAUSE: Duration = Duration::from_secs(10);
/// restic needs up to 60 MiB to check a key.
const MEMORY_BYTES_MIN: u64 = 100 << 20;

/// Save all volumes each night to a restic repository, and restore them from there.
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
    /// Save all volumes now, and wait for the result.
    Now {
        #[command(flatten)]
        store: StoreArg,
    },
    /// Save one volume, read it back, and compare every byte. Also checks the repository.
    Test {
        #[command(flatten)]
        store: StoreArg,
        /// The volume [default: the next one in turn].
        volume: Option<String>,
    },
    /// List the backups in the repository.
    Ls {
        #[command(flatten)]
        source: SourceArgs,
        /// List only the backups of this volume.
        volume: Option<String>,
    },
    /// Bring one volume back, or all of them, with limits, owners and labels.
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
struct AccessArgs {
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
struct TargetArgs {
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
    /// Do not report that the files at this path belong to no volume. Repeat the option for each path.
    #[arg(long, value_name = "PATH")]
    ignore: Vec<PathBuf>,
}

#[derive(Debug, Args)]
struct SourceArgs {
    #[command(flatten)]
    store: StoreArg,
    /// Read this repository [default: the one that this cluster saves to].
    #[arg(long, value_name = "REPOSITORY")]
    from: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
}

#[derive(Debug, Args)]
struct RestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// The volume to restore.
    #[arg(required_unless_present = "all")]
    volume: Option<String>,
    /// Restore all volumes, and the snapshot schedules if this cluster has none.
    #[arg(long, conflicts_with_all = ["volume", "name", "id"])]
    all: bool,
    /// Restore a copy with this name.
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Replace a volume that has files. A snapshot keeps these files.
    #[arg(long)]
    replace: bool,
    /// Take the last backup up to the end of this day in UTC [default: the newest backup].
    #[arg(long, value_name = "YYYY-MM-DD", value_parser = calendar::parse_end_of_day)]
    date: Option<i64>,
    /// Take the backup with this id from `bramble backup ls`.
    #[arg(long, conflicts_with = "date")]
    id: Option<String>,
}

struct LocalDaemon<'a>(&'a Path);

impl BackupDaemon for LocalDaemon<'_> {
    fn call(&self, call: &BackupCall) -> Result<BackupOverview, BackupError> {
        let ask_daemon = || {
            let json = serde_json::to_string(call).map_err(text)?;
            let answer = ask(self.0, CALL_TIMEOUT, async |mut client| {
                match client.backup(BackupRequest { json }).await {
                    Err(status) if status.code() == tonic::Code::Unimplemented => Ok(None),
                    answer => Ok(Some(answer?.into_inner().json)),
                }
            })?;
            let answer =
                answer.ok_or("the daemon still runs a version without backups: run `bramble upgrade`")?;
            serde_json::from_str(&answer).map_err(text)
        };
        ask_daemon().map_err(BackupError::Daemon)
    }

    fn volume(&self, action: Action) -> Result<String, BackupError> {
        let request = VolumeRequest { action: Some(action) };
        let answer = ask(self.0, VOLUME_TIMEOUT, async |mut client| {
            Ok(client.volume(request).await?.into_inner().json)
        });
        answer.map_err(BackupError::Daemon)
    }

    fn flush(&self) -> Result<(), BackupError> {
        admin::flush(self.0).map_err(BackupError::Daemon)
    }
}

pub(super) fn work(store: &Path, run: u64, start: u32) -> CommandResult {
    Ok(client::work(&LocalDaemon(store), store, RunClaim { run, start })?)
}

pub(super) fn run(args: BackupArgs) -> CommandResult {
    match args.command {
        BackupCommand::To(args) => switch_on(&args),
        BackupCommand::Off { store } => switch_off(&LocalDaemon(&store)),
        BackupCommand::Now { store } => request(&LocalDaemon(&store), BackupTask::Save),
        BackupCommand::Test { store, volume } => request(&LocalDaemon(&store), BackupTask::Trial(volume)),
        BackupCommand::Ls { source, volume } => list(&source, volume.as_deref()),
        BackupCommand::Restore(args) => restore(&args),
    }
}

impl AccessArgs {
    fn apply(&self, settings: &mut BackupSettings, repository: Option<&str>) -> CommandResult {
        let read = |path: &Path| match read_secret(path) {
            Ok(text) if text.len() as u64 >= SECRET_FILE_BYTES_MAX => Err(format!(
                "{} must be shorter than {SECRET_FILE_BYTES_MAX} bytes",
                path.display()
            )),
            read => read.map_err(|error| format!("cannot read {}: {error}", path.display())),
        };
        if let Some(repository) = repository {
            parse::trim(repository).clone_into(&mut settings.repository);
            if settings.local_path().is_some_and(|path| !path.starts_with('/')) {
                return Err(
                    "give an absolute path such as /mnt/usb/bramble, or an address such as sftp:nas:/bramble"
                        .into(),
                );
            }
        }
        if let Some(path) = &self.key_file {
            parse::trim(&read(path)?).clone_into(&mut settings.key);
            if settings.key.is_empty() {
                return Err(format!("{} contains no key", path.display()));
            }
        }
        if let Some(path) = &self.env_file {
            settings.environment =
                parse_environment(&read(path)?).map_err(|error| format!("{}: {error}", path.display()))?;
        }
        self.apply_limits(settings)
    }

    fn apply_limits(&self, settings: &mut BackupSettings) -> CommandResult {
        settings.memory_bytes_max = self.memory.unwrap_or(settings.memory_bytes_max);
        settings.timeout_s = self
            .timeout
            .map_or(settings.timeout_s, |timeout| timeout.as_secs());
        if settings.memory_bytes_max < MEMORY_BYTES_MIN || settings.timeout_s == 0 {
            return Err(format!(
                "restic needs a --memory of at least {}, and a --timeout above 0",
                human_bytes(MEMORY_BYTES_MIN)
            ));
        }
        Ok(())
    }
}

impl SourceArgs {
    /// Also prints the warnings about the backups of `volume`, or of all volumes.
    fn open(
        &self,
        volume: Option<&str>,
    ) -> Result<(BackupOverview, ResticRepository, BackupCatalog), String> {
        let overview = LocalDaemon(&self.store).call(&BackupCall::Read)?;
        let mut settings = overview.settings.clone();
        self.access.apply(&mut settings, self.from.as_deref())?;
        if settings.repository.is_empty() || settings.key.is_empty() {
            return Err(
                "this cluster knows no repository: give one with --from, and its key with --key-file".into(),
            );
        }
        let repository = ResticRepository::new(settings, &self.store);
        let usual = &overview.results.last_node;
        let catalog = repository.catalog().map_err(|error| match &self.from {
            None if *usual != overview.node => {
                format!("{error}. If only {usual} reaches the repository, run this command there")
            }
            _ => error.to_string(),
        })?;
        let mut notes = catalog.incomplete_notes();
        notes.retain(|name, _| volume.is_none_or(|volume| volume == *name));
        for warning in catalog.warnings().iter().chain(notes.values()) {
            eprintln!("WARNING: {warning}");
        }
        Ok((overview, repository, catalog))
    }
}

impl TargetArgs {
    /// Applies the options that override those of the repository's backups.
    fn apply_policy(&self, settings: &mut BackupSettings, mount: &Path) -> CommandResult {
        settings.start_s = self.at.map_or(settings.start_s, utc_time_of_day_s);
        settings.retention = self.keep.unwrap_or(settings.retention);
        if !self.ignore.is_empty() {
            let relative = |path: &PathBuf| {
                let path = path.strip_prefix(mount).unwrap_or(path);
                path.to_string_lossy().trim_matches('/').to_owned()
            };
            settings.ignored = self.ignore.iter().map(relative).collect();
        }
        self.access.apply_limits(settings)
    }

    /// Opens or creates the repository, if the command changes the access to it.
    fn prepare(
        &self,
        settings: &mut BackupSettings,
        overview: &BackupOverview,
    ) -> Result<Option<FoundBackups>, String> {
        let old = &overview.settings;
        // The other settings can be changed while the repository is away, or on a node that does not have the disk.
        if self.repository.is_none() && settings.key == old.key && settings.environment == old.environment {
            return Ok(None);
        }
        if let RepositoryOrigin::Found(found) =
            client::prepare_repository(settings, &self.store, &overview.mount)?
        {
            return Ok(Some(found));
        }
        // The key comes first, so that a failure of the next step does not lose it.
        println!(
            "The repository was created. This is its key:\n\n    {}\n\nKeep the key outside of the cluster, together with \
             the address of the repository. Without the key, nobody can read the backups. Bramble does not show it again.\n",
            settings.key
        );
        Ok(None)
    }
}

fn utc_time_of_day_s(local_s: u64) -> u64 {
    let utc_s = local_s.cast_signed() - calendar::utc_offset_s();
    utc_s.rem_euclid(DAY_S.cast_signed()).cast_unsigned()
}

fn switch_on(args: &TargetArgs) -> CommandResult {
    let daemon = LocalDaemon(&args.store);
    let overview = daemon.call(&BackupCall::Read)?;
    let (old, mut settings) = (&overview.settings, overview.settings.clone());
    args.access.apply(&mut settings, args.repository.as_deref())?;
    if settings.repository.is_empty() {
        return Err("give a repository, such as sftp:nas:/bramble or /mnt/usb/bramble".into());
    }
    if old.repository.is_empty() {
        settings.start_s = utc_time_of_day_s(old.start_s);
    }
    let found = args.prepare(&mut settings, &overview)?;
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
    if let Some(found) = found {
        found.check_versions(&settings, &overview)?;
    }
    settings.is_on = true;
    let overview = daemon.call(&BackupCall::Configure(settings))?;
    let settings = &overview.settings;
    println!("{}", describe(settings));
    match settings.local_path() {
        Some(path)
            if device(Path::new(path))
                .is_some_and(|disk| [device(Path::new("/")), device(&args.store)].contains(&Some(disk))) =>
        {
            println!(
                "WARNING: the repository is on this node's own disk, and would be lost with it. Is the other disk mounted?"
            );
        }
        Some(_) => println!("Only a node that has this disk can make a backup."),
        None => println!(
            "Each node needs restic and access to the repository, so that any of them can make a backup."
        ),
    }
    println!("`bramble backup now` makes a backup at once.");
    warn_of_outside(&overview);
    Ok(())
}

fn device(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|found| found.dev())
}

fn describe(settings: &BackupSettings) -> String {
    format!(
        "All volumes are saved to {} each day at {:02}:{:02} UTC. These backups stay: {}.",
        settings.shown_repository(),
        settings.start_s / 3600,
        settings.start_s / 60 % 60,
        settings.retention
    )
}

fn warn_of_outside(overview: &BackupOverview) {
    if let Some(first) = overview.outside.first() {
        println!(
            "\nNOT SAVED, because they belong to no volume: {}.\nMake each directory a volume. Its files stay where they \
             are:\n\n    bramble volume create NAME --path {first}",
            overview.outside.join(", ")
        );
    }
}

fn switch_off(daemon: &LocalDaemon<'_>) -> CommandResult {
    let mut settings = daemon.call(&BackupCall::Read)?.settings;
    settings.is_on = false;
    daemon.call(&BackupCall::Configure(settings))?;
    client::remove_snapshots(daemon)?;
    println!("Backups are off. `bramble backup to` switches them on again.");
    Ok(())
}

/// Asks for a run, and prints its steps and its result.
fn request(daemon: &LocalDaemon<'_>, task: BackupTask) -> CommandResult {
    let earlier = daemon.call(&BackupCall::Read)?;
    let earlier_since_s = earlier.results.since_s;
    if earlier.results.run.is_some() {
        println!("Another run is under way. This one follows it.");
        follow(daemon, earlier)?;
    }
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
    if !overview.settings.is_on || results.since_s != earlier_since_s {
        return Err(
            "the run was stopped, because backups were switched off or got another repository".into(),
        );
    }
    let mut errors = Vec::from_iter(results.error.clone());
    for (name, result) in results.volumes.iter().filter(|(_, result)| result.run == run) {
        match (&result.save_error, &result.trial_error) {
            (Some(error), _) => errors.push(format!("{name} is not saved: {error}")),
            _ if !trials.contains(name) => println!("{name} is saved."),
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
    for warning in &results.warnings {
        eprintln!("WARNING: {warning}");
    }
    warn_of_outside(&overview);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors.join("\n"))
    }
}

/// Prints the steps of the run that is under way. Returns when it has ended.
fn follow(daemon: &LocalDaemon<'_>, mut overview: BackupOverview) -> Result<BackupOverview, String> {
    let (number, mut shown) = (overview.results.runs, String::new());
    while let Some(run) = overview
        .results
        .run
        .as_ref()
        .filter(|run| run.claim.run == number)
    {
        if let Some(line) = run.node.as_ref().map(|node| format!("{node}: {}", run.step))
            && line != shown
        {
            println!("{line}");
            shown = line;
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
            .map_err(|error| format!("{error}. The run goes on if it can: `bramble status` shows it"))?;
    }
    Ok(overview)
}

fn list(source: &SourceArgs, volume: Option<&str>) -> CommandResult {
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

fn restore(args: &RestoreArgs) -> CommandResult {
    let (overview, repository, catalog) = args.source.open(args.volume.as_deref())?;
    let _lock = lock_restores(&overview.mount)?;
    let restorer = VolumeRestorer {
        daemon: &LocalDaemon(&args.source.store),
        repository: &repository,
        mount: &overview.mount,
    };
    let until_s = args.date;
    let Some(volume) = &args.volume else {
        restore_all(&restorer, &catalog, until_s, args.replace)?;
        if !overview.settings.is_on {
            println!(
                "Backups of this cluster are off. `bramble backup to REPOSITORY --key-file FILE` switches them on."
            );
        }
        return Ok(());
    };
    let backup = match &args.id {
        Some(id) => catalog
            .volumes
            .get(volume)
            .into_iter()
            .flatten()
            .find(|backup| [backup.short_id(), &backup.id].contains(&id.as_str())),
        None => catalog.newest(volume, until_s),
    };
    let backup = backup.ok_or_else(|| {
        format!("the repository has no such backup of {volume}: `bramble backup ls` lists the backups")
    })?;
    let name = args.name.as_ref().unwrap_or(volume);
    if !restore_one(&restorer, backup, name, args.replace)? {
        return Err(format!(
            "volume {name} exists and has files. Restore a copy with --as NAME, or add --replace: a snapshot then keeps \
             the present files"
        ));
    }
    Ok(())
}

/// A second restore would take the unfinished volume of the first for a leftover. The lock holds on all nodes.
fn lock_restores(mount: &Path) -> Result<OwnedFd, String> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let path = format!("{}/restore-lock", tree::DIR);
    let file =
        rustix::fs::openat(tree::open(mount)?, path, flags, Mode::from_raw_mode(0o600)).map_err(text)?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => Err("another restore is under way: wait for its end".into()),
        locked => locked.map(|()| file).map_err(text),
    }
}

/// Returns `false` if the volume has files that must stay.
fn restore_one(
    restorer: &VolumeRestorer<'_>,
    backup: &StoredBackup,
    name: &str,
    may_replace: bool,
) -> Result<bool, BackupError> {
    let (time, size) = (shown_time(backup.time.sec), human_bytes(backup.bytes));
    println!("{name}: backup of {time} ({size})");
    let RestoreOutcome::Restored { directory, notes } = restorer.restore(backup, name, may_replace)? else {
        return Ok(false);
    };
    println!("{name}: restored to {}", directory.display());
    for note in notes {
        println!("{name}: {note}");
    }
    Ok(true)
}

fn restore_all(
    restorer: &VolumeRestorer<'_>,
    catalog: &BackupCatalog,
    until_s: Option<i64>,
    may_replace: bool,
) -> CommandResult {
    let backups: Vec<_> = catalog
        .volumes
        .keys()
        .filter_map(|name| catalog.newest(name, until_s))
        .collect();
    let last = catalog.newest_of_all(until_s);
    let last = last.ok_or("the repository has no such backup: `bramble backup ls` lists the backups")?;
    let names = restorer.cluster_volumes(last)?;
    let mut errors = Vec::new();
    for name in &names {
        match catalog
            .newest(name, until_s)
            .map(|backup| restore_one(restorer, backup, name, may_replace))
        {
            Some(Ok(true)) => {}
            Some(Ok(false)) => {
                println!("{name}: NOT restored, because the volume has files. --replace replaces them.")
            }
            Some(Err(error)) => errors.push(format!("{name} is not restored: {error}")),
            None => errors.push(format!(
                "{name} is not restored: the repository has no complete backup of it"
            )),
        }
    }
    for name in backups
        .iter()
        .map(|backup| &backup.volume)
        .filter(|name| !names.contains(name))
    {
        println!(
            "{name}: NOT restored, because it was removed before the last backup. `bramble backup restore {name}` restores it."
        );
    }
    if let Some(note) = restorer.restore_schedules(last)? {
        println!("{note}");
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors.join("\n"))
    }
}

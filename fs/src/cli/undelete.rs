//! `bramble undelete`.

mod versions;

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use anyhow::{Error, Result, anyhow, bail, ensure};
use bramble_backup::BackupCall;
use bramble_backup::client::{BackupDaemon as _, MountedTree, ResticRepository, VersionStamp};
use bramble_base::human::calendar::shown_time;
use bramble_base::human::moment::WantedMoment;
use bramble_base::human::progress::ProgressMeter;
use bramble_base::human::{human_bytes, human_table};
use bramble_proto::VolumeList as ListRequest;
use bramble_proto::volume_request::Action;
use bramble_volumes::{PartVersion, RestorePart, RestoreSource, RestoreTarget};
use clap::Args;
use parking_lot::Mutex;
use raftstore::clock::SystemClock;
use raftstore::disk::{Disk as _, RealDisk};

use self::versions::{VersionSearch, VersionSource, stamp_of};
use super::backup::{LocalDaemon, restore_volume};
use super::site::{Site, shell_word};
use super::site_restore::{RestorePoint, SiteRestore};
use crate::command::store_arg::StoreArg;
use crate::command::{CommandResult, Explain as _, tree};
use crate::import::path_copier::PathCopier;

/// Bring back a file or a directory that was deleted or overwritten.
///
/// Takes the newest version that a snapshot or a backup has, with its owner, mode and times. If the file exists, takes the
/// newest version with another size or time, and needs --as or --replace. A directory also takes the place of an empty one,
/// and the containers with a mount of it restart.
#[derive(Debug, Args)]
pub(super) struct UndeleteArgs {
    #[command(flatten)]
    store: StoreArg,
    /// Where the file was, for example /mnt/cluster/volumes/web/wp-config.php.
    path: PathBuf,
    /// Only list the versions.
    #[arg(long, conflicts_with_all = ["copy", "replace"])]
    list: bool,
    /// Take the last version that was saved up to this age, local day or local time, such as 2h, yesterday, 14:00 or "2026-12-25 14:00".
    #[arg(long, value_name = "WHEN", value_parser = crate::command::day::last_second)]
    date: Option<i64>,
    /// Take the version with this id from --list, or from the snapshot with this name.
    #[arg(long, conflicts_with = "date")]
    id: Option<String>,
    /// Restore a copy at this path. It can be outside of the cluster.
    #[arg(long = "as", value_name = "PATH")]
    copy: Option<PathBuf>,
    /// Replace a file that exists. Its present contents are lost.
    #[arg(long)]
    replace: bool,
}

pub(super) fn run(args: &UndeleteArgs) -> CommandResult {
    let daemon = LocalDaemon(&args.store);
    let overview = daemon.call(&BackupCall::Read)?;
    tree::open_root(&overview.mount)?;
    let mount = overview.mount.canonicalize().cannot("resolve", &overview.mount)?;
    let (path, files) = (resolve(&args.path, &mount)?, PathCopier::new()?);
    let inside = path.strip_prefix(&mount).ok().filter(|_| path != mount);
    let search = VersionSearch {
        overview: &overview,
        volumes: serde_json::from_str(&daemon.volume(Action::List(ListRequest {}))?)?,
        repository: ResticRepository::new(overview.settings.clone(), &args.store),
        files: &files,
        mount: &mount,
        path: inside.ok_or_else(|| {
            anyhow!(
                "{} is not below {}: give the path that the file had there",
                path.display(),
                mount.display()
            )
        })?,
    };
    let present = stamp_of(&files, &path)?;
    if args.list {
        return args.list(&search, present);
    }
    let target = resolve(args.copy.as_ref().unwrap_or(&path), &mount)?;
    let taken = args.check_target(&files, &target)?;
    let (source, stamp) = args.choose(&search, present)?;
    ensure!(
        taken.is_none_or(|taken| taken.is_directory == stamp.is_directory),
        "{} is of another kind than its version in {}, and nothing was changed. Remove it, or restore a copy with --as NEW-PATH",
        target.display(),
        source.describe()
    );

    if stamp.is_directory
        && args.copy.is_none()
        && let Some(inside) = search.path.to_str()
    {
        return args.restore_directory(&search, &source, inside);
    }

    println!(
        "Found in {} ({}, changed {}).",
        source.describe(),
        size_text(&stamp),
        shown_time(stamp.mtime.sec)
    );
    args.with_version(&search, &source, stamp.size_bytes, |from| {
        if args.copy.is_none() {
            files.copy_parents(from, &target)?;
        }
        Ok(files.copy(from, &target, taken.is_some(), meter("copy"))?)
    })?;
    println!("Restored {}, with its owner and mode.", target.display());
    if taken.is_some() {
        println!("If a running container has a bind mount of it, restart that container.");
    }
    Ok(())
}

fn meter(label: &str) -> ProgressMeter {
    ProgressMeter::new(Arc::new(SystemClock), label)
}

impl UndeleteArgs {
    fn wanted(&self) -> WantedMoment {
        WantedMoment::new(self.id.as_deref(), self.date)
    }

    fn has_choice(&self) -> bool {
        self.date.is_some() || self.id.is_some()
    }

    fn not_found(&self) -> String {
        let path = self.path.display();
        if self.has_choice() {
            format!("there is no such version of {path}: --list shows the versions")
        } else {
            format!(
                "no snapshot and no backup has {path}. `bramble volume ls` and `bramble backup ls` show what is saved"
            )
        }
    }

    fn list(&self, search: &VersionSearch<'_>, present: Option<VersionStamp>) -> CommandResult {
        let (mut versions, mut errors) = (Vec::new(), Vec::new());
        for version in search.versions(&self.wanted()) {
            version.map_or_else(
                |error| errors.push(error.to_string()),
                |version| versions.push(version),
            );
        }
        let mut rows = vec![["CHANGED", "SIZE", "SAVED", "IN", "ID", ""].map(String::from)];
        for equal in versions.chunk_by(|one, next| is_same_file(&one.1, Some(next.1))) {
            let [(source, stamp), older @ ..] = equal else {
                continue;
            };
            let notes = [
                (!older.is_empty()).then(|| format!("and {} older", older.len())),
                is_same_file(stamp, present).then(|| "like the present file".to_owned()),
            ];
            let notes: Vec<_> = notes.into_iter().flatten().collect();
            rows.push([
                shown_time(stamp.mtime.sec),
                size_text(stamp),
                shown_time(source.saved_at_s),
                source.kind().into(),
                source.id.clone(),
                notes.join(", "),
            ]);
        }
        if !versions.is_empty() {
            print!("{}", human_table(&rows, "  "));
        } else if errors.is_empty() {
            bail!(self.not_found());
        }
        ensure!(errors.is_empty(), errors.join("\n"));
        Ok(())
    }

    /// Returns what the restore replaces: a file, or an empty directory.
    fn check_target(&self, files: &PathCopier, target: &Path) -> Result<Option<VersionStamp>> {
        let found = stamp_of(files, target)?;
        let advice = match found {
            None => return Ok(None),
            Some(stamp) if stamp.is_empty_directory && self.copy.is_none() => return Ok(found),
            Some(stamp) if stamp.is_directory => format!(
                "name a file in it. Outside of volumes, `bramble volume restore {}` replaces all its files",
                shell_word(&target.to_string_lossy())
            ),
            Some(_) if self.replace => return Ok(found),
            Some(_) => "add --replace".into(),
        };
        Err(anyhow!(
            "{} exists, and nothing was changed. Restore a copy with --as NEW-PATH, or {advice}. --list shows the versions",
            target.display()
        ))
    }

    fn choose(
        &self,
        search: &VersionSearch<'_>,
        present: Option<VersionStamp>,
    ) -> Result<(VersionSource, VersionStamp)> {
        let mut has_gap = false;
        let mut has_same = false;
        let mut emptied = None;
        for version in search.versions(&self.wanted()) {
            match version {
                // A snapshot can have followed the mistake.
                Ok((_, stamp)) if !self.has_choice() && is_same_file(&stamp, present) => has_same = true,
                Ok(version) if !self.has_choice() && version.1.is_empty_directory => {
                    emptied.get_or_insert(version);
                }
                Ok((source, _)) if has_gap && self.id.is_none() => {
                    bail!(
                        "a newer version may exist, so nothing was changed. To take {}, use --id {}",
                        source.describe(),
                        source.id
                    );
                }
                Ok(version) => return Ok(version),
                Err(error) => {
                    eprintln!("WARNING: {error}");
                    has_gap = true;
                }
            }
        }

        match emptied {
            Some(version) if !has_gap && present.is_none() => return Ok(version),
            Some(_) if !has_gap => bail!("{} is empty in all snapshots and backups", self.path.display()),
            _ => {}
        }
        bail!(match (has_gap, has_same) {
            (true, _) => "no version was found, but the search was incomplete".into(),
            (_, true) => {
                "all versions have the size and the time of the present file. Choose one with --date or --id"
                    .into()
            }
            _ => self.not_found(),
        })
    }

    /// Nothing is lost, so the command does not ask. `path` is relative to the mount point.
    fn restore_directory(
        &self,
        search: &VersionSearch<'_>,
        source: &VersionSource,
        path: &str,
    ) -> CommandResult {
        if source.backup.is_some() && search.path == source.directory {
            search.files.remove_bare_below(&search.mount.join(path))?;
            return restore_volume(&self.store, &source.volume, &source.id);
        }

        let mut site = Site::empty(&self.store)?;
        let whole = site
            .whole_part(Path::new(path))?
            .filter(|_| source.backup.is_none());
        let volumes = site.list.volumes.iter().filter_map(|volume| volume.path.as_ref());
        if let Some(inner) = volumes
            .filter(|inner| *inner != path)
            .find(|inner| Path::new(inner).starts_with(path))
        {
            bail!(
                "{} is a volume, and nothing was changed. Name that, and the other paths in {}",
                site.shown_path(Path::new(inner)),
                site.shown_path(Path::new(path))
            );
        }
        site.targets = vec![whole.clone().unwrap_or_else(|| RestoreTarget::Plain(path.into()))];
        site.remark_removed_volumes();
        if source.backup.is_some() {
            for ignored in search.ignored_inside() {
                let remark = format!("WARNING: no backup has {}.", site.shown_path(Path::new(ignored)));
                site.remarks.push(remark);
            }
        }
        if whole.is_none() {
            self.check_volume(search, source)?;
        }
        let point = RestorePoint {
            name: format!("the {} {}", source.kind(), source.id),
            time_s: Some(source.saved_at_s),
        };
        let mut restore = SiteRestore::confirm(&site, &point, true)?;

        if whole.is_some() {
            search.files.remove_bare_below(&search.mount.join(path))?;
            let source = RestoreSource {
                volume: source.volume.clone(),
                snapshot: source.id.clone(),
                path: search
                    .path
                    .strip_prefix(&source.directory)?
                    .to_string_lossy()
                    .into(),
            };
            restore.replace(&[PartVersion {
                source,
                is_directory: true,
                created_s: point.time_s.unwrap_or_default(),
            }])?;
        } else {
            // The daemon copies only whole volumes and plain directories. A rename brings any other copy into its place.
            self.with_version(search, source, 0, |from| {
                let target = search.mount.join(path);
                search.files.copy_parents(from, &target)?;
                let draft = search.files.draft(from, &target, meter("copy"))?;
                let from = draft.path.strip_prefix(search.mount)?.to_string_lossy().into();
                let path = path.into();
                search.files.remove_bare_below(&target)?;
                restore.swap(&[RestorePart::File { path, from }])
            })?;
        }
        restore.await_applications()
    }

    fn check_volume(&self, search: &VersionSearch<'_>, source: &VersionSource) -> CommandResult {
        // A plain directory in its place would prevent the restore of the volume.
        if self.copy.is_none() && !search.mount.join(&source.directory).exists() {
            bail!(
                "the volume {} is gone. Restore a copy of this path with --as NEW-PATH, or the volume with `bramble volume restore` or `bramble backup restore`",
                source.volume
            );
        }
        Ok(())
    }

    /// Gives `copy` the path of a version. That of a backup is downloaded first.
    fn with_version(
        &self,
        search: &VersionSearch<'_>,
        source: &VersionSource,
        size_bytes: u64,
        copy: impl FnOnce(&Path) -> CommandResult,
    ) -> CommandResult {
        self.check_volume(search, source)?;
        let _lock = tree::lock(&search.overview.mount, "undelete")?;

        // restic follows symbolic links, so it must not write where a container can create one.
        let download = search.mount.join(tree::DIR).join("undelete");
        let remove_download = || RealDisk.remove_dir_all(&download).cannot("remove", &download);
        remove_download()?;
        let Some(backup) = &source.backup else {
            return copy(&source.path);
        };
        let meter = Mutex::new(meter("download"));
        let fetched = search.repository.fetch_path(
            backup,
            &source.path,
            (
                &MountedTree::open(
                    search.mount,
                    crate::command::admin::snapshot_space_request(&self.store),
                )?,
                &download,
            ),
            &|bytes| meter.lock().update(bytes, size_bytes),
        );
        drop(meter);
        let copied = fetched.map_err(Error::from).and_then(|from| copy(&from));
        copied.and(remove_download())
    }
}

/// The stamp of a directory says nothing about the files in it.
fn is_same_file(stamp: &VersionStamp, other: Option<VersionStamp>) -> bool {
    !stamp.is_directory && Some(*stamp) == other
}

fn size_text(stamp: &VersionStamp) -> String {
    if stamp.is_directory {
        "directory".into()
    } else {
        human_bytes(stamp.size_bytes)
    }
}

/// Returns an absolute path without symbolic links above its last name. The path need not exist.
pub(super) fn resolve(given: &Path, mount: &Path) -> Result<PathBuf> {
    let mut path = PathBuf::new();
    for part in std::path::absolute(given).cannot("resolve", given)?.components() {
        if path.is_symlink() {
            let shown = path.display();
            // A container could send the file to any place on this machine.
            if path.starts_with(mount) {
                bail!("{shown} is a symbolic link: give the path without it");
            }
            path = path.canonicalize().map_err(|error| anyhow!("{shown}: {error}"))?;
        }
        match part {
            Component::ParentDir => drop(path.pop()),
            part => path.push(part),
        }
    }
    Ok(path)
}

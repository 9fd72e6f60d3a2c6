//! `bramble undelete`: brings back one file or directory that was deleted or overwritten.
//!
//! The administrator gives only a path. `undelete/versions.rs` searches the snapshots and the backups for its
//! versions, the best one first, and `choose` takes the first that can be the wanted one. Versions are
//! compared by their *stamp*: their kind, size and modification time.
//!
//! A file, or a copy with `--as`, is copied through the mount. A directory that returns to its own path may
//! be mounted by containers, so it goes through `SiteRestore`, which swaps it in and waits for their restart.
//!
//! - Nothing is overwritten without `--replace`, except a directory that has no files.
//! - If a snapshot or the repository cannot be searched, a newer version may be there. The command then takes
//!   an older one only if `--id` names it.
//! - The command runs as root, and containers can create symbolic links in the filesystem. So it refuses a
//!   path that leads through such a link.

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
use super::site_restore::{Confirmation, RestorePoint, SiteRestore};
use crate::command::store_arg::StoreArg;
use crate::command::{CommandResult, Explain as _, tree};
use crate::import::path_copier::{IfExists, PathCopier};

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
    // This only checks that the filesystem is mounted.
    tree::open_root(&overview.mount)?;
    let mount = overview.mount.canonicalize().cannot("resolve", &overview.mount)?;

    let path = resolve(&args.path, &mount)?;
    let files = PathCopier::new()?;
    let inside = if path == mount {
        None
    } else {
        path.strip_prefix(&mount).ok()
    };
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
        let if_exists = if taken.is_some() {
            IfExists::Replace
        } else {
            IfExists::Fail
        };
        Ok(files.copy(from, &target, if_exists, meter("copy"))?)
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

    /// Whether the administrator has chosen a version with `--date` or `--id`.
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

    /// `--list`: prints one row for each series of equal versions. `present` is the stamp of what is at the
    /// path now.
    fn list(&self, search: &VersionSearch<'_>, present: Option<VersionStamp>) -> CommandResult {
        let mut versions = Vec::new();
        let mut errors = Vec::new();
        for version in search.versions(&self.wanted()) {
            match version {
                Ok(version) => versions.push(version),
                Err(error) => errors.push(error.to_string()),
            }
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

    /// Fails if the command may not write to `target`. Otherwise returns what it will replace there: nothing,
    /// a file, or a directory without files.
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

    /// Returns the version to restore. `present` is the stamp of what is at the path now.
    ///
    /// A snapshot or a backup may have been taken after the mistake, and then has only its result. So unless
    /// the administrator has chosen a version, this passes over those that equal the present file, and over
    /// empty directories. An empty directory is taken only if there is nothing better, and the path is
    /// missing.
    fn choose(
        &self,
        search: &VersionSearch<'_>,
        present: Option<VersionStamp>,
    ) -> Result<(VersionSource, VersionStamp)> {
        // Whether a place with a better version could not be searched.
        let mut has_gap = false;
        let mut has_same = false;
        let mut emptied = None;
        for version in search.versions(&self.wanted()) {
            match version {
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

    /// Restores a directory to its own `path`, which is relative to the mount point. What is there now has no
    /// files, so nothing is lost, and the command does not ask.
    ///
    /// There are three ways. A whole volume from a backup goes through `backup restore`. A whole volume or a
    /// directory outside of volumes from a snapshot is copied by the daemon. Anything else is copied through
    /// the mount.
    ///
    /// Docker creates empty directories for the missing sources of bind mounts. Each way removes those with
    /// `remove_bare_below`.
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
        let part = site.whole_part(Path::new(path))?;
        // `Some` if the daemon can copy the directory, which it does only from a snapshot.
        let whole = if source.backup.is_none() { part } else { None };

        // No snapshot or backup of a directory has the volumes inside of it.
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
        let mut restore = SiteRestore::confirm(&site, &point, Confirmation::Skip)?;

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
            // The copy is made under another name, and the swap renames it into its place.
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

    /// Fails if the version would return into a volume that is gone. That would create a plain directory in
    /// the volume's place, which prevents a later restore of the volume.
    fn check_volume(&self, search: &VersionSearch<'_>, source: &VersionSource) -> CommandResult {
        if self.copy.is_none() && !search.mount.join(&source.directory).exists() {
            bail!(
                "the volume {} is gone. Restore a copy of this path with --as NEW-PATH, or the volume with `bramble volume restore` or `bramble backup restore`",
                source.volume
            );
        }
        Ok(())
    }

    /// Calls `copy` with a path at which the version can be read. A snapshot's version is read in place. That
    /// of a backup is downloaded first, and deleted afterwards. `size_bytes` serves only for the download's
    /// progress.
    fn with_version(
        &self,
        search: &VersionSearch<'_>,
        source: &VersionSource,
        size_bytes: u64,
        copy: impl FnOnce(&Path) -> CommandResult,
    ) -> CommandResult {
        self.check_volume(search, source)?;
        let _lock = tree::lock(&search.overview.mount, "undelete")?;

        // restic follows symbolic links, so it downloads into Bramble's own directory, where no container can
        // create one. All nodes use this path, under the lock above. An interrupted command may have left
        // files there.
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
            &MountedTree::open(
                search.mount,
                crate::command::admin::snapshot_space_request(&self.store),
            )?,
            &download,
            &|bytes| meter.lock().update(bytes, size_bytes),
        );
        drop(meter);
        let copied = fetched.map_err(Error::from).and_then(|from| copy(&from));
        copied.and(remove_download())
    }
}

/// Whether two stamps show the same file. Directories never count as the same, because their stamp says
/// nothing about the files in them.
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

/// Returns an absolute path without symbolic links above its last name. The path need not exist. It follows
/// such links outside of `mount`, and refuses those inside.
pub(super) fn resolve(given: &Path, mount: &Path) -> Result<PathBuf> {
    let mut path = PathBuf::new();
    for part in std::path::absolute(given).cannot("resolve", given)?.components() {
        if path.is_symlink() {
            let shown = path.display();
            // A container may have made this link, to have root write the file to any place on this machine.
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

//! `bramble undelete`.

mod versions;

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use anyhow::{Error, Result, anyhow, bail, ensure};
use bramble_backup::BackupCall;
use bramble_backup::client::{BackupDaemon as _, MountedTree, ResticRepository, VersionStamp};
use bramble_base::human::calendar::shown_time;
use bramble_base::human::progress::ProgressMeter;
use bramble_base::human::{human_bytes, human_table};
use bramble_proto::VolumeList as ListRequest;
use bramble_proto::volume_request::Action;
use clap::Args;
use parking_lot::Mutex;
use raftstore::clock::SystemClock;
use raftstore::disk::{Disk as _, RealDisk};

use self::versions::{VersionSearch, VersionSource, stamp_of};
use super::backup::LocalDaemon;
use crate::command::store_arg::StoreArg;
use crate::command::{CommandResult, Explain as _, tree};
use crate::import::path_copier::PathCopier;

/// Bring back a file or a directory that was deleted or overwritten.
///
/// Takes the newest version that a snapshot or a backup has, with its owner, mode and times. If the file exists, takes the
/// newest version with another size or time, and needs --as or --replace.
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
    let present = files.metadata(&path)?.as_ref().map(stamp_of);
    if args.list {
        return args.list(&search, present);
    }
    let target = resolve(args.copy.as_ref().unwrap_or(&path), &mount)?;
    let is_taken = args.check_target(&files, &target)?;
    let (source, stamp) = args.choose(&search, present)?;
    println!(
        "Found in {} ({}, changed {}).",
        source.describe(),
        size_text(&stamp),
        shown_time(stamp.mtime.sec)
    );
    args.restore(&search, &source, stamp.size_bytes, &target)?;
    println!("Restored {}, with its owner and mode.", target.display());
    if is_taken {
        println!("If a running container has a bind mount of this single file, restart it.");
    }
    Ok(())
}

impl UndeleteArgs {
    fn accepts(&self, source: &VersionSource) -> bool {
        self.date.is_none_or(|until_s| source.saved_at_s <= until_s)
            && self.id.as_ref().is_none_or(|id| *id == source.id)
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
        for version in search.versions(|source| self.accepts(source)) {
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

    /// Returns whether the restore replaces a file.
    fn check_target(&self, files: &PathCopier, target: &Path) -> Result<bool> {
        let advice = match files.metadata(target)? {
            None => return Ok(false),
            Some(found) if found.is_dir() => "name a file in it",
            Some(_) if self.replace => return Ok(true),
            Some(_) => "add --replace",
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
        let (mut has_gap, mut has_same) = (false, false);
        for version in search.versions(|source| self.accepts(source)) {
            match version {
                // A snapshot can have followed the mistake.
                Ok((_, stamp)) if !self.has_choice() && is_same_file(&stamp, present) => has_same = true,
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
        bail!(match (has_gap, has_same) {
            (true, _) => "no version was found, but the search was incomplete".into(),
            (_, true) => {
                "all versions have the size and the time of the present file. Choose one with --date or --id"
                    .into()
            }
            _ => self.not_found(),
        })
    }

    fn restore(
        &self,
        search: &VersionSearch<'_>,
        source: &VersionSource,
        size_bytes: u64,
        target: &Path,
    ) -> CommandResult {
        // A plain directory in its place would prevent the restore of the volume.
        if self.copy.is_none() && !search.mount.join(&source.directory).exists() {
            bail!(
                "the volume {} is gone. Restore a copy of this path with --as NEW-PATH, or the volume with `bramble volume restore` or `bramble backup restore`",
                source.volume
            );
        }
        let _lock = tree::lock(&search.overview.mount, "undelete")?;
        let meter = |label| ProgressMeter::new(Arc::new(SystemClock), label);
        let copy = |from: &Path| {
            if self.copy.is_none() {
                search.files.copy_parents(from, target)?;
            }
            Ok(search.files.copy(from, target, self.replace, meter("copy"))?)
        };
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
                &MountedTree::open(search.mount, crate::command::admin::room_request(&self.store))?,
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

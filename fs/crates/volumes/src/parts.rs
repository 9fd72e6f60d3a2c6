//! Finds what a restore replaces, and the moments to which it can go back.
//!
//! A *site*, such as a web server with its database, keeps its files in several *parts*: volumes, and
//! directories or files outside of volumes ("plain" ones). A restore must take all parts from the same
//! moment. [`PartSearch`] answers two questions for it, and changes nothing: which part has a given path, and
//! at which moments the snapshots have the parts.
//!
//! A moment is a name that snapshots share. Three things make the search harder than a comparison of names:
//!
//! - The schedules snapshot all volumes in *rounds*, but a volume without changes skips a round. Its earlier
//!   snapshot then stands for that round, if the state machine confirms that nothing had changed.
//! - A volume may have been a plain directory then. All plain files share their snapshots, under
//!   [`OUTSIDE_NAME`].
//! - A part without a snapshot may not have existed then, or its snapshot may have gone early for lack of
//!   space. Only the first case leaves the moment usable as a whole, so it needs evidence.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bramble_base::human::moment::SavedMoment;
use bramble_base::space::{is_restore_undo, is_scheduled_name, is_undo_name, round_name};
use raftstore::kv::KvError;
use raftstore::meta::{
    FileKind, Ino, Inode, OUTSIDE_NAME, ProjectKind, ROOT_INO, Reader, Snapshot, VOLUMES_DIRECTORY,
    snapshot_ino, snapshots_entry,
};
use serde::{Deserialize, Serialize};

use super::service::{Volumes, VolumesError};
use super::undo::REMOVALS_S_MAX;

/// Each backup run takes snapshots of this name, and removes them again.
pub const BACKUP_SNAPSHOT_NAME: &str = "bramble-backup";
/// Snapshots of one moment can take several log entries, but no more time than this.
const MOMENT_S_MAX: u64 = 10;

/// A part: what a snapshot or a restore takes as a whole. Paths are relative to the mount point.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RestoreTarget {
    /// The name of a volume, which may have been removed.
    Volume(String),
    /// A directory or a file outside of volumes. It may be missing.
    Plain(String),
}

impl RestoreTarget {
    /// The name under which its snapshots and backups are listed.
    #[must_use]
    pub fn volume(&self) -> &str {
        match self {
            Self::Volume(name) => name,
            Self::Plain(_) => OUTSIDE_NAME,
        }
    }
}

/// A directory or a file in a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSource {
    pub volume: String,
    pub snapshot: String,
    /// Relative to the top of the snapshot.
    pub path: String,
}

impl RestoreSource {
    /// Where the mount shows it, relative to the mount point.
    #[must_use]
    pub fn mounted_path(&self) -> PathBuf {
        [
            ".snapshots",
            snapshots_entry(&self.volume),
            &self.snapshot,
            &self.path,
        ]
        .iter()
        .collect()
    }
}

/// One part as it was at one moment.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PartVersion {
    pub source: RestoreSource,
    pub is_directory: bool,
    pub created_s: i64,
}

/// The snapshots of one name. A part that had not changed at a round of the schedules has an earlier
/// snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SiteMoment {
    pub name: String,
    pub created_s: i64,
    /// One for each part, in the order of the targets that were searched for.
    pub versions: Vec<Option<PartVersion>>,
    /// The indexes of the parts that have no version because they did not exist then.
    pub absent: BTreeSet<usize>,
}

impl SiteMoment {
    /// The indexes of the parts that existed, or may have, and of which no snapshot is left.
    pub fn lacking(&self) -> impl Iterator<Item = usize> {
        (0..self.versions.len())
            .filter(|index| self.versions[*index].is_none() && !self.absent.contains(index))
    }

    /// Whether these are the undo snapshots from the removal of volumes.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        is_undo_name(&self.name) && !is_restore_undo(&self.name)
    }

    /// Whether each part that existed has a snapshot, and all are of the same moment.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        // Volumes that are removed one after the other share the name of their undo snapshots.
        let spread_s = if self.is_removal() {
            REMOVALS_S_MAX + MOMENT_S_MAX
        } else {
            MOMENT_S_MAX
        };
        let is_near = |version: &PartVersion| version.created_s.abs_diff(self.created_s) <= spread_s;
        self.lacking().next().is_none() && self.versions.iter().flatten().all(is_near)
    }
}

impl SavedMoment for SiteMoment {
    fn time_s(&self) -> i64 {
        self.created_s
    }

    fn has_name(&self, name: &str) -> bool {
        MomentKey::of(&self.name) == MomentKey::of(name)
    }

    fn is_last_resort(&self) -> bool {
        is_restore_undo(&self.name)
    }
}

/// Equal for the snapshots of one moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct MomentKey<'a>(&'a str);

impl<'a> MomentKey<'a> {
    /// Drops the suffix `-auto` of a scheduled name. In one round, only the volumes that follow the initial
    /// default schedule get that suffix.
    fn of(name: &'a str) -> Self {
        Self(round_name(name).unwrap_or(name))
    }
}

/// The inode at `path` below the directory `at`. It follows no symbolic link.
pub(super) fn find(reader: &Reader, mut at: Ino, path: &str) -> Result<Option<Inode>, KvError> {
    for name in Path::new(path) {
        match reader.lookup(at, name.as_encoded_bytes())? {
            Some(entry) => at = entry.ino,
            None => return Ok(None),
        }
    }
    reader.inode(at)
}

/// Whether any of the `directories` is `top`, or lies below it.
pub fn contains_any(reader: &Reader, top: Ino, directories: &[Ino]) -> Result<bool, KvError> {
    for mut at in directories.iter().copied() {
        while at != ROOT_INO
            && at != top
            && let Some(directory) = reader.inode(at)?
        {
            at = directory.parent;
        }
        if at == top {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads the volumes and snapshots once, for any number of searches.
pub struct PartSearch<'a> {
    reader: &'a Reader,
    /// The directory of each volume, and of each removed one whose path is free.
    paths: BTreeMap<String, String>,
    /// The snapshots of each volume, the oldest first.
    snapshots: BTreeMap<String, Vec<Snapshot>>,
    /// The first snapshot of each round of the schedules. It gives the round its name, time and log index.
    rounds: Vec<Snapshot>,
    /// The directories of the volumes and quotas.
    roots: Vec<Ino>,
}

impl<'a> PartSearch<'a> {
    pub fn new(reader: &'a Reader) -> Result<Self, KvError> {
        let mut all = reader.snapshots(None)?;
        all.retain(|snapshot| snapshot.name != BACKUP_SNAPSHOT_NAME);
        all.sort_by_key(|snapshot| snapshot.log_index);

        let mut rounds = BTreeMap::new();
        for snapshot in &all {
            let key = MomentKey::of(&snapshot.name);
            if is_scheduled_name(key.0) {
                rounds.entry(key).or_insert(snapshot);
            }
        }
        let rounds = rounds.into_values().cloned().collect();

        let mut snapshots = BTreeMap::<_, Vec<_>>::new();
        for snapshot in all {
            snapshots
                .entry(snapshot.volume.clone())
                .or_default()
                .push(snapshot);
        }

        let mut paths = BTreeMap::new();
        for name in snapshots.keys() {
            if let Some(path) = reader
                .removed_volume(name)?
                .map(|volume| volume.options.path_for(name))
                && find(reader, ROOT_INO, &path)?.is_none()
            {
                paths.insert(name.clone(), path);
            }
        }
        for volume in reader.volumes()? {
            paths.insert(volume.name.clone(), volume.options.path_for(&volume.name));
        }

        let mut projects = reader.projects()?;
        projects.retain(|project| matches!(project.kind, ProjectKind::Directory | ProjectKind::Volume));
        let roots = projects.iter().map(|project| project.root).collect();
        Ok(Self {
            reader,
            paths,
            snapshots,
            rounds,
            roots,
        })
    }

    /// The path of a part, relative to the mount point. An unknown volume gets the usual path of its name.
    #[must_use]
    pub fn path_of(&self, target: &RestoreTarget) -> PathBuf {
        match target {
            RestoreTarget::Plain(path) => path.into(),
            RestoreTarget::Volume(name) => self
                .paths
                .get(name)
                .map_or_else(|| Path::new(VOLUMES_DIRECTORY).join(name), PathBuf::from),
        }
    }

    /// The part that has `path`: the volume or the directory with a quota in which it lies, or else the path
    /// itself. `None` if the path is Bramble's own, or contains a volume or a quota.
    pub fn locate(&self, path: &Path) -> Result<Option<RestoreTarget>, KvError> {
        let top = path.iter().next().and_then(|name| name.to_str());
        if matches!(top, None | Some(".snapshots" | ".bramble")) || path == Path::new(VOLUMES_DIRECTORY) {
            return Ok(None);
        }

        if let Some((name, _)) = self
            .paths
            .iter()
            .find(|(_, directory)| path.starts_with(directory))
        {
            return Ok(Some(RestoreTarget::Volume(name.clone())));
        }
        for above in path.ancestors().map(Path::to_string_lossy) {
            if find(self.reader, ROOT_INO, &above)?.is_some_and(|inode| self.roots.contains(&inode.ino)) {
                return Ok(Some(RestoreTarget::Plain(above.into())));
            }
        }

        let path = path.to_string_lossy();
        let is_nested = find(self.reader, ROOT_INO, &path)?
            .map_or(Ok(false), |top| contains_any(self.reader, top.ino, &self.roots))?;
        Ok((!is_nested).then(|| RestoreTarget::Plain(path.into())))
    }

    /// Pairs of a snapshot of `volume`, and a snapshot that names and dates a moment which the first one
    /// shows. Each snapshot shows its own moment, and also each later round up to which the volume had not
    /// changed.
    fn shown_moments(&self, volume: &str) -> Result<Vec<(&Snapshot, &Snapshot)>, KvError> {
        let own = self.snapshots.get(volume).map_or(&[][..], Vec::as_slice);
        let mut shown = Vec::new();
        for round in &self.rounds {
            let earlier = &own[..own.partition_point(|snapshot| snapshot.log_index <= round.log_index)];
            if let Some(newest) = earlier.last()
                && self.reader.shows_state_at(newest, round.log_index)?
            {
                shown.push((newest, round));
            }
        }

        // Callers let a later pair replace an earlier one. So a volume's own snapshot of a round prevails.
        shown.extend(own.iter().map(|snapshot| (snapshot, snapshot)));
        Ok(shown)
    }

    /// The moments at which snapshots have any of the parts, the oldest first.
    pub fn moments(&self, targets: &[RestoreTarget]) -> Result<Vec<SiteMoment>, KvError> {
        let mut moments = BTreeMap::new();
        for (index, target) in targets.iter().enumerate() {
            // Where to look, as pairs of a volume and a path in its snapshots. A pair without a path is
            // skipped. A volume may have been a plain directory. Its own snapshots come last, and so prevail.
            let sources = match target {
                RestoreTarget::Volume(name) => [
                    (OUTSIDE_NAME, self.paths.get(name).map(String::as_str)),
                    (name, Some("")),
                ],
                RestoreTarget::Plain(path) => [(OUTSIDE_NAME, Some(path.as_str())), ("", None)],
            };
            for (volume, path) in sources
                .into_iter()
                .filter_map(|(volume, path)| Some((volume, path?)))
            {
                for (snapshot, named) in self.shown_moments(volume)? {
                    let Some(top) = find(self.reader, snapshot.root, path)? else {
                        continue;
                    };
                    let (_, moment) = moments.entry(MomentKey::of(&named.name)).or_insert_with(|| {
                        let moment = SiteMoment {
                            name: named.name.clone(),
                            created_s: named.created.sec,
                            versions: vec![None; targets.len()],
                            absent: BTreeSet::new(),
                        };
                        (named.log_index, moment)
                    });
                    moment.versions[index] = Some(PartVersion {
                        source: RestoreSource {
                            volume: volume.into(),
                            snapshot: snapshot.name.clone(),
                            path: path.into(),
                        },
                        is_directory: top.kind == FileKind::Directory,
                        created_s: named.created.sec,
                    });
                }
            }
        }

        let mut moments: Vec<_> = moments.into_values().collect();
        moments.sort_by_key(|(log_index, _)| *log_index);
        let mut moments: Vec<_> = moments.into_iter().map(|(_, moment)| moment).collect();

        let plain_snapshots: BTreeMap<_, _> = self
            .shown_moments(OUTSIDE_NAME)?
            .into_iter()
            .map(|(snapshot, named)| (MomentKey::of(&named.name), snapshot))
            .collect();
        for (index, target) in targets.iter().enumerate() {
            self.mark_absences(target, index, &plain_snapshots, &mut moments)?;
        }
        Ok(moments)
    }

    /// Marks the moments at which the part `target`, which has the position `index`, certainly did not exist.
    /// A missing version alone is no evidence, because its snapshot may have gone early.
    fn mark_absences(
        &self,
        target: &RestoreTarget,
        index: usize,
        plain_snapshots: &BTreeMap<MomentKey<'_>, &Snapshot>,
        moments: &mut [SiteMoment],
    ) -> Result<(), KvError> {
        let created_s = self.first_creation_s(target.volume())?;
        let top = match target {
            RestoreTarget::Plain(path) => find(self.reader, ROOT_INO, path)?.map(|top| top.ino),
            RestoreTarget::Volume(name) => self.reader.volume(name)?.map(|volume| volume.root),
        };

        for moment in moments
            .iter_mut()
            .filter(|moment| moment.versions[index].is_none())
        {
            let plain = plain_snapshots.get(&MomentKey::of(&moment.name));
            // The name did not exist if a snapshot of the plain files lacks the path, or if the volume was
            // created later. But the same directory can have existed under another name.
            let is_new_name = match target {
                RestoreTarget::Plain(_) => plain.is_some(),
                RestoreTarget::Volume(_) => created_s.is_some_and(|created_s| created_s > moment.created_s),
            };
            let has_existed = match (plain, top) {
                (Some(snapshot), Some(top)) => self.has_existed(snapshot, top)?,
                _ => false,
            };
            if is_new_name && !has_existed {
                moment.absent.insert(index);
            }
        }
        Ok(())
    }

    /// Whether a snapshot of the plain files has the inode under any name, or leaves it out because it was in
    /// a volume then.
    fn has_existed(&self, snapshot: &Snapshot, ino: Ino) -> Result<bool, KvError> {
        for hidden in self.reader.directories_hidden_in(snapshot)? {
            if contains_any(self.reader, hidden, &[ino])? {
                return Ok(true);
            }
        }
        Ok(self.reader.inode(snapshot_ino(snapshot.project, ino))?.is_some())
    }

    /// When the first volume of this name was created. `None` if there is no such volume, or if a snapshot
    /// shows an earlier one of this name.
    fn first_creation_s(&self, name: &str) -> Result<Option<i64>, KvError> {
        let Some(volume) = self.reader.volume(name)? else {
            return Ok(None);
        };
        let oldest = self.snapshots.get(name).and_then(|snapshots| snapshots.first());
        let is_first = oldest.is_none_or(|oldest| oldest.created >= volume.created);
        Ok(is_first.then_some(volume.created.sec))
    }
}

impl Volumes {
    /// See [`PartSearch::locate`].
    pub async fn locate(&self, path: &str) -> Result<Option<RestoreTarget>, VolumesError> {
        self.flush().await?;
        Ok(PartSearch::new(&self.reader().await?)?.locate(Path::new(path))?)
    }

    /// See [`PartSearch::moments`].
    pub async fn moments(&self, targets: &[RestoreTarget]) -> Result<Vec<SiteMoment>, VolumesError> {
        Ok(PartSearch::new(&self.reader().await?)?.moments(targets)?)
    }
}

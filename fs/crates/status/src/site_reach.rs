//! Finds out how far back the snapshots can take each stack of Swarm, for `status --verbose` and the page.
//!
//! A stack is the set of services that make up one site. It can write to several *parts* of the tree:
//! volumes, and directories outside of volumes. To take the site back, a restore needs a *moment*: a time at
//! which snapshots have all of these parts. This module collects the writable mounts of each stack, maps them
//! to parts, and counts such moments. It also notices the stacks that cannot be restored as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bramble_base::human::calendar::shown_time;
use bramble_base::human::moment::SavedMoment as _;
use bramble_swarm::FilesLocation;
use bramble_volumes::{PartSearch, RestoreTarget};
use raftstore::kv::KvError;
use raftstore::meta::Reader;
use serde::{Deserialize, Serialize};

use crate::host::SwarmView;

/// Limits the work, because each of these stacks costs a search of each snapshot.
const SITES_MAX: usize = 32;

/// The moments to which one stack can go back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteReach {
    pub stack: String,
    /// The number of snapshots that have all its volumes and directories at one moment.
    pub moments: usize,
    /// The times of the oldest and of the newest one: seconds since 1970.
    pub span_s: Option<(i64, i64)>,
    /// Whether the stack also writes outside of Bramble, in only a part of a volume, or where another stack
    /// writes. A restore with `--stack` then refuses it.
    pub is_split: bool,
}

impl SiteReach {
    pub(crate) fn sentence(&self) -> String {
        let stack = &self.stack;
        if self.is_split {
            return format!("{stack} can go back only in parts");
        }
        match self
            .span_s
            .map(|(first_s, last_s)| (shown_time(first_s), shown_time(last_s)))
        {
            None => format!("{stack} has no snapshot of all its files"),
            Some((first, _)) if self.moments == 1 => format!("{stack} can go back to {first}"),
            Some((first, last)) => format!(
                "{stack} can go back to {} moments from {first} to {last}",
                self.moments
            ),
        }
    }
}

/// Covers the stacks that write to Bramble. `mount` is the mount point of the filesystem.
pub(crate) fn of_stacks(reader: &Reader, swarm: &SwarmView, mount: &Path) -> Result<Vec<SiteReach>, KvError> {
    // Collect each stack's writable mounts in Bramble, and note the stacks that also write elsewhere.
    let mut stacks = BTreeMap::<_, BTreeSet<_>>::new();
    let mut split = BTreeSet::new();
    for service in &swarm.services {
        let Some(stack) = &service.stack else { continue };
        for files in &service.files {
            // Swarm fills in a template such as `{{.Task.Slot}}` for each container, so its path is unknown
            // here.
            if !files.is_writable || files.path.contains("{{") || files.volume.contains("{{") {
                continue;
            }
            let is_named = files.location == FilesLocation::ByName && reader.volume(&files.volume)?.is_some();
            let is_unnamed = files.volume.is_empty() && files.path.is_empty();
            if files.location == FilesLocation::Bramble || is_named {
                stacks
                    .entry(stack)
                    .or_default()
                    .insert((&files.path, &files.volume));
            } else if files.location != FilesLocation::System && !is_unnamed {
                split.insert(stack);
            }
        }
    }
    if stacks.is_empty() {
        return Ok(Vec::new());
    }

    // Find the parts that a restore would replace (targets), and the paths that the stack really uses.
    let search = PartSearch::new(reader)?;
    let mut targets_of = BTreeMap::new();
    let mut paths_of = BTreeMap::new();
    for (stack, mounts) in stacks.into_iter().take(SITES_MAX) {
        let mut targets = Vec::new();
        let mut paths = Vec::new();
        for (path, volume) in mounts {
            if let Ok(path) = Path::new(path).strip_prefix(mount) {
                targets.extend(search.locate(path)?);
                paths.push(path.to_owned());
            } else {
                let target = RestoreTarget::Volume(volume.clone());
                paths.push(search.path_of(&target));
                targets.push(target);
            }
        }
        targets_of.insert(stack, targets);
        paths_of.insert(stack, paths);
    }

    let mut sites = Vec::new();
    for (stack, targets) in targets_of {
        let tops: Vec<_> = targets.iter().map(|target| search.path_of(target)).collect();
        let is_in_part = |path: &PathBuf| tops.iter().any(|top| path.starts_with(top));
        let own = &paths_of[stack];

        // The stack uses whole parts: each of its paths lies in a part, and it mounts the top of each part.
        let is_exact = own.iter().all(is_in_part) && tops.iter().all(|top| own.contains(top));
        let is_shared = paths_of
            .iter()
            .any(|(other, paths)| *other != stack && paths.iter().any(is_in_part));

        let times_s: Vec<_> = search
            .moments(&targets)?
            .iter()
            .filter(|moment| moment.is_whole() && !moment.is_last_resort())
            .map(|moment| moment.created_s)
            .collect();
        sites.push(SiteReach {
            stack: stack.clone(),
            moments: times_s.len(),
            span_s: times_s.first().copied().zip(times_s.last().copied()),
            is_split: split.contains(stack) || !is_exact || is_shared,
        });
    }
    Ok(sites)
}

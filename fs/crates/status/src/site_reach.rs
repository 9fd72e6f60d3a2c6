//! Finds out how far back the snapshots can take each stack of Swarm.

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

/// Each status looks into each snapshot of these.
const SITES_MAX: usize = 32;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteReach {
    pub stack: String,
    /// The number of snapshots that have all its volumes and directories at one moment.
    pub moments: usize,
    /// The times of the oldest and of the newest one: seconds since 1970.
    pub span_s: Option<(i64, i64)>,
    /// It also writes outside of the tree, in a part of a volume, or where another stack writes. So `--stack` refuses it.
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

pub(crate) fn of_stacks(reader: &Reader, swarm: &SwarmView, mount: &Path) -> Result<Vec<SiteReach>, KvError> {
    let mut stacks = BTreeMap::<_, BTreeSet<_>>::new();
    let mut split = BTreeSet::new();
    for service in &swarm.services {
        let Some(stack) = &service.stack else { continue };
        for files in &service.files {
            // Only the containers know what a template stands for.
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
        let tops = Vec::from_iter(targets.iter().map(|target| search.path_of(target)));
        let is_in_part = |path: &PathBuf| tops.iter().any(|top| path.starts_with(top));
        let own = &paths_of[stack];
        let is_exact = own.iter().all(is_in_part) && tops.iter().all(|top| own.contains(top));
        let is_shared = paths_of
            .iter()
            .any(|(other, paths)| *other != stack && paths.iter().any(is_in_part));

        let times_s = Vec::from_iter(
            search
                .moments(&targets)?
                .iter()
                .filter(|moment| moment.is_whole() && !moment.is_last_resort())
                .map(|moment| moment.created_s),
        );
        sites.push(SiteReach {
            stack: stack.clone(),
            moments: times_s.len(),
            span_s: times_s.first().copied().zip(times_s.last().copied()),
            is_split: split.contains(stack) || !is_exact || is_shared,
        });
    }
    Ok(sites)
}

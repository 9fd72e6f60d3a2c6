//! Chooses the directories that `bramble volume adopt` turns into volumes, and their names.
//!
//! Not each wanted path can be a volume. It may be a file, lie under a quota, or share hard links with
//! another directory, and a volume cannot contain another one. A *survey* by the daemon tells that for one
//! path. The plan follows these rules:
//!
//! - If a path is a file, lies under a quota or shares hard links, its parent is tried, and so on upwards.
//!   The root of the filesystem never becomes a volume.
//! - If one chosen directory contains another, only the outer one becomes a volume.
//! - Each path that gets no volume of its own gets a line that says why.
//!
//! A survey can read a whole tree, so no path is surveyed twice, and none inside a directory that is chosen
//! already. This module changes nothing.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Result;
use bramble_base::human::printable;
use bramble_volumes::{DirectoryUse, DockerAccess, PathSurvey, VolumeStatus};
use raftstore::meta::{Ino, ProjectLimits};

/// The longest name that is derived from a path. It leaves space for a suffix such as `-2`.
const NAME_CHARS_MAX: usize = 100;

pub(super) struct PlannedVolume {
    /// The directory's path and size.
    pub(super) used: DirectoryUse,
    /// The directory's inode, under which the daemon reports the progress.
    pub(super) root: Ino,
    /// The limits that the directory has now, which the volume takes over. 0 means no limit.
    pub(super) quota: ProjectLimits,
}

#[derive(Default)]
pub(super) struct AdoptionPlan {
    pub(super) volumes: Vec<PlannedVolume>,
    /// The names of the existing volumes that contain some of the paths.
    pub(super) existing: BTreeSet<String>,
    /// A line for each path that is in a volume already, or goes into the new volume of a directory above it.
    pub(super) notes: Vec<String>,
    /// A line for each path that no volume will have.
    pub(super) refusals: Vec<String>,
}

impl AdoptionPlan {
    /// Each path gets the nearest directory at or above it that can be a volume. The paths are relative to the mount point.
    pub(super) fn new(
        paths: BTreeSet<PathBuf>,
        mut survey: impl FnMut(&Path) -> Result<PathSurvey>,
    ) -> Result<Self> {
        use PathSurvey::{ContainsProject, InVolume, InsideQuota, Missing, NoDirectory, Plain, SharesLinks};
        let mut surveys = BTreeMap::new();
        for path in &paths {
            // The set yields a directory before the paths in it, so a volume around this path is known by
            // now.
            if outermost_volume(&surveys, path).is_some() {
                continue;
            }
            // The filter leaves out the empty path, which is the root.
            for above in path.ancestors().filter(|above| above.parent().is_some()) {
                let found = match surveys.entry(above) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(unknown) => unknown.insert(survey(above)?),
                };
                if !matches!(found, NoDirectory | InsideQuota | SharesLinks) {
                    break;
                }
            }
        }

        let mut plan = Self::default();
        for path in &paths {
            // Why the path is not a volume of its own. The text is used only if that is so.
            let why = match surveys.get(&**path) {
                Some(Missing) => "it does not exist, or belongs to Bramble itself",
                Some(NoDirectory) => "it is no directory",
                Some(InsideQuota) => "a directory above it has a quota",
                Some(ContainsProject) => {
                    "it contains a volume, a quota, or a removed volume that still has snapshots. Name the directories beside that one"
                }
                Some(SharesLinks) => "it shares hard links with another directory",
                _ if path.parent().is_none() => "it is the whole tree. Name the directories in it",
                _ => "a volume cannot contain another one",
            };
            match outermost_volume(&surveys, path) {
                Some((_, InVolume(name))) => {
                    plan.existing.insert(name.clone());
                    plan.notes
                        .push(format!("{} is already in the volume {name}", shown(path)));
                }
                Some((top, _)) if top == path => {}
                Some((top, _)) => plan
                    .notes
                    .push(format!("{} goes with {}: {why}", shown(path), shown(top))),
                None => plan
                    .refusals
                    .push(format!("{} stays outside of volumes: {why}", shown(path))),
            }
        }

        // Several paths can lead to the same directory. The map has each once.
        let tops: BTreeMap<_, _> = paths
            .iter()
            .filter_map(|path| outermost_volume(&surveys, path))
            .collect();
        for found in tops.into_values() {
            if let Plain { used, root, quota } = found.clone() {
                plan.volumes.push(PlannedVolume { used, root, quota });
            }
        }
        Ok(plan)
    }
}

/// The outermost surveyed directory at or above `path` that can become a volume or is in one, with its
/// survey.
fn outermost_volume<'a>(
    surveys: &'a BTreeMap<&Path, PathSurvey>,
    path: &'a Path,
) -> Option<(&'a Path, &'a PathSurvey)> {
    let known = path
        .ancestors()
        .filter_map(|above| Some((above, surveys.get(above)?)));
    known
        .filter(|(_, found)| matches!(found, PathSurvey::Plain { .. } | PathSurvey::InVolume(_)))
        .last()
}

/// Whether the volume looks like one that version 0.3 has adopted, which set no label: it keeps its directory
/// when it is removed, and its name is derived from its path.
pub(super) fn lacks_label(volume: &VolumeStatus) -> bool {
    let stem = volume
        .path
        .as_deref()
        .map(|path| take_name(path, &mut BTreeSet::new()));
    volume.keep
        && DockerAccess::of(&volume.labels).is_none()
        && stem.is_some_and(|stem| volume.name.starts_with(&stem))
}

fn shown(path: &Path) -> String {
    format!("/{}", printable(path))
}

/// Derives a free name from a path, and adds it to `taken`.
pub(super) fn take_name(path: &str, taken: &mut BTreeSet<String>) -> String {
    let plain = path.replace(|c: char| !c.is_ascii_alphanumeric() && !"_.".contains(c), "-");
    let stem = match plain.trim_matches(['-', '_', '.']) {
        "" => "directory",
        stem => &stem[..stem.len().min(NAME_CHARS_MAX)],
    };

    let mut name = stem.to_owned();
    let mut number = 1;
    while !taken.insert(name.clone()) {
        number += 1;
        name = format!("{stem}-{number}");
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_gets_the_nearest_directory_that_can_be_a_volume() {
        let paths = [
            "",
            "a",
            "gone/x",
            "html",
            "html/up",
            "media/art",
            "media/in",
            "proxy/acme",
            "web/x",
        ];
        let plan = AdoptionPlan::new(paths.map(PathBuf::from).into(), |path| {
            Ok(match path.to_str().unwrap() {
                "a" | "media/in" => PathSurvey::SharesLinks,
                "gone/x" => PathSurvey::Missing,
                "proxy/acme" => PathSurvey::NoDirectory,
                "web/x" => PathSurvey::InVolume("web".into()),
                path => PathSurvey::Plain {
                    used: DirectoryUse {
                        path: path.into(),
                        ..DirectoryUse::default()
                    },
                    root: 0,
                    quota: ProjectLimits::default(),
                },
            })
        })
        .unwrap();
        assert_eq!(
            Vec::from_iter(plan.volumes.iter().map(|volume| &volume.used.path)),
            ["html", "media", "proxy"]
        );
        assert_eq!((plan.notes.len(), plan.refusals.len()), (5, 3));
    }

    #[test]
    fn names_are_valid_and_free() {
        let mut taken = BTreeSet::from(["db".into()]);
        let names =
            ["db", "my site/db", "my-site/db", ".config", "写真"].map(|path| take_name(path, &mut taken));
        assert_eq!(
            names,
            ["db-2", "my-site-db", "my-site-db-2", "config", "directory"]
        );
    }
}

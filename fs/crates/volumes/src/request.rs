//! Turns a user's options into the request for a new volume.
//!
//! That has two steps. [`NewVolume::parse`] checks the text alone. `resolve` then interprets the option
//! `path`, which depends on this node's mount point and on the directories that exist.

use std::collections::BTreeMap;
use std::path::Path;

use raftstore::kv::KvError;
use raftstore::meta::{NO_PROJECT, ROOT_INO, Reader, VolumeError, VolumeOptions};

use super::options::with_plain_names;
use super::{OptionError, ScheduleChoice, VolumesError, parse_options, take_exclusive, take_schedule};

/// The valid options for a new volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NewVolume {
    pub options: VolumeOptions,
    /// The option `path` as the user gave it. `options.path` has lost the leading slash, which shows whether
    /// it begins with the mount point.
    given_path: Option<String>,
    /// The user gave `keep=false`, so the volume's removal deletes the files. That differs from giving no
    /// such option: a directory that existed before its volume is kept by default.
    pub(super) is_purged: bool,
    pub exclusive: bool,
    pub(super) schedule: Option<ScheduleChoice>,
}

impl NewVolume {
    pub fn parse(given: &BTreeMap<String, String>) -> Result<Self, OptionError> {
        let mut given = with_plain_names(given)?;
        let schedule = take_schedule(&mut given)?;
        let exclusive = take_exclusive(&mut given)?.unwrap_or(false);
        let options = parse_options(&given)?;
        Ok(Self {
            given_path: given.get("path").cloned(),
            is_purged: given.contains_key("keep") && !options.keep,
            options,
            exclusive,
            schedule,
        })
    }

    /// The options, with a path that is relative to `mount`.
    pub(super) fn resolve(mut self, reader: &Reader, mount: &Path) -> Result<VolumeOptions, VolumesError> {
        if let Some(given) = &self.given_path {
            let path = BTreeMap::from([("path".into(), below_mount(reader, mount, given)?.into())]);
            let parsed = parse_options(&path).map_err(|error| VolumeError::BadOption(error.to_string()))?;
            self.options.path = parsed.path;
        }
        Ok(self.options)
    }
}

/// Removes the mount point from the start of a path, so that users can give `/mnt/cluster/data` for `data`.
pub(super) fn below_mount<'a>(reader: &Reader, mount: &Path, path: &'a str) -> Result<&'a str, KvError> {
    let inside = Path::new(path).strip_prefix(mount).ok().and_then(Path::to_str);
    Ok(match inside {
        // Earlier releases took the whole path as relative, and so made `mnt/cluster/data` inside the
        // mount. A volume or a quota that is there keeps its directory.
        Some(_) if is_in_project(reader, path)? => path,
        Some("") => "/",
        Some(rest) => rest,
        None => path,
    })
}

/// Whether `path`, taken as relative to the mount point, exists in a volume or under a quota.
fn is_in_project(reader: &Reader, path: &str) -> Result<bool, KvError> {
    let mut at = ROOT_INO;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        match reader.lookup(at, name.as_bytes())? {
            Some(entry) => at = entry.ino,
            None => return Ok(false),
        }
    }
    Ok(reader.inode(at)?.is_some_and(|inode| inode.project != NO_PROJECT))
}

//! Finds the volumes that have reached a limit, for `status`.

use raftstore::kv::KvError;
use raftstore::meta::{Project, Reader};

use crate::human::human_bytes;

/// A write is refused as a whole, so up to this much stays free in a full volume.
const WRITE_BYTES_MAX: u64 = 1 << 20;
/// Most volumes that `status` names.
const SHOWN_MAX: usize = 10;

/// A warning for each full volume.
pub fn full_volume_warnings(reader: &Reader) -> Result<Vec<String>, KvError> {
    let mut warnings = Vec::new();
    for volume in reader.volumes()? {
        let Some(Project { limits, usage, .. }) = reader.project(volume.project)? else {
            continue;
        };
        let free_bytes = limits.bytes.saturating_sub(usage.allocated_bytes);
        let (used, option) = if limits.bytes > 0 && free_bytes <= WRITE_BYTES_MAX.min(limits.bytes / 8) {
            (
                format!(
                    "{} of {}",
                    human_bytes(usage.allocated_bytes),
                    human_bytes(limits.bytes)
                ),
                "--size SIZE",
            )
        } else if limits.inodes > 0 && usage.inodes >= limits.inodes {
            (
                format!("{} of {} files", usage.inodes, limits.inodes),
                "--inodes NUMBER",
            )
        } else {
            continue;
        };
        if warnings.len() == SHOWN_MAX {
            warnings.push("more volumes are full: `bramble volume ls` shows them".into());
            break;
        }
        let name = volume.name;
        warnings.push(format!(
            "volume {name} is full ({used}): delete files in it, or run `bramble volume set {name}` with {option}"
        ));
    }
    Ok(warnings)
}

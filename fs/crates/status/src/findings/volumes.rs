//! Findings about the quotas of volumes, and about snapshots that compete with writes for space.
//!
//! Snapshots that no person has named count as free space, and are removed early when a write needs it. The
//! administrator should learn what that has cost:
//!
//! - An *undo*: the snapshot that could take back a removal or a restore.
//! - *History*: the scheduled snapshots of a volume, if less than a day of them is left.
//! - A write, if a snapshot had to stay because an application has read it within the last day.

use std::collections::BTreeSet;

use bramble_base::human::calendar::shown_time;
use bramble_base::human::{human_bytes, human_list, printable};
use bramble_volumes::{KeptSnapshot, SnapshotLoss, SnapshotShortage};
use raftstore::meta::{OUTSIDE_NAME, is_volume_name};

use super::{Finding, FindingKind};
use crate::document::VolumeUse;

const NAMED_UNDOS_MAX: usize = 3;
const NEARLY_FULL_PERCENT: u128 = 90;

/// The volume is at or near its limit for bytes or for inodes. The advice doubles the limit that is closer.
pub(super) fn full(volume: &VolumeUse) -> Option<Finding> {
    let percent =
        |used: u64, limit: Option<u64>| limit.map(|limit| u128::from(used) * 100 / u128::from(limit.max(1)));
    let of_bytes = percent(volume.used_bytes, volume.limit_bytes);
    let of_inodes = percent(volume.inodes, volume.inodes_max);

    let state = if volume.is_full() {
        "full"
    } else if of_bytes.max(of_inodes)? >= NEARLY_FULL_PERCENT {
        "nearly full"
    } else {
        return None;
    };

    let (used, option) = if of_bytes >= of_inodes {
        let used = volume.used_bytes;
        let limit = volume.limit_bytes?;
        let size = match used.max(limit).saturating_mul(2) {
            bytes if bytes >= 1 << 30 => format!("{}G", bytes.div_ceil(1 << 30)),
            bytes => format!("{}M", bytes.div_ceil(1 << 20)),
        };
        (
            format!("{} of {}", human_bytes(used), human_bytes(limit)),
            format!("--size {size}"),
        )
    } else {
        let used = volume.inodes;
        let limit = volume.inodes_max?;
        (
            format!("{used} of {limit} files"),
            format!("--inodes {}", used.max(limit).saturating_mul(2)),
        )
    };

    let name = &volume.name;
    let command = format!("bramble volume set {name} {option}");
    let finding = Finding::new(
        FindingKind::VolumeFull,
        name,
        format!("The volume {name} is {state} ({used})"),
    );
    Some(
        finding
            // An acknowledgement of "nearly full" ends when the volume is full.
            .extent(volume.is_full().into(), 0)
            .advise(format!("Delete files in it, or run `{command}`"))
            .run(command),
    )
}

pub(super) fn snapshot_shortage(shortage: &SnapshotShortage) -> impl Iterator<Item = Finding> {
    let (undos, histories): (Vec<_>, Vec<_>) = shortage.losses.iter().partition(|loss| loss.is_undo);
    let refusal = shortage
        .refused_for
        .as_ref()
        .map(|kept| refused_write(kept).urgent_if(shortage.is_refusing));
    [refusal, lost_undos(&undos), lost_history(&histories)]
        .into_iter()
        .flatten()
}

fn refused_write(kept: &KeptSnapshot) -> Finding {
    let name = format!("{}@{}", kept.volume, kept.name);
    let text = format!(
        "A write has failed for lack of room, although `df` offers it. The snapshot {name} holds that room, and stays for a \
         day because a program has read it"
    );
    let command = format!("bramble volume rm {name}");
    Finding::new(FindingKind::SnapshotsGivenUp, "", text)
        .about(&name)
        .advise(format!(
            "To bring files back, copy them with cp -a, which needs no room. When you have all that you need, run \
             `{command}`"
        ))
        .run("bramble volume ls")
}

fn lost_undos(losses: &[&SnapshotLoss]) -> Option<Finding> {
    let last = losses.last()?;
    let newest = losses.iter().rev().take(NAMED_UNDOS_MAX);
    let mut names: Vec<_> = newest
        .map(|loss| format!("{}@{}", loss.volume, loss.name))
        .collect();
    if losses.len() > NAMED_UNDOS_MAX {
        names.push(format!("{} more", losses.len() - NAMED_UNDOS_MAX));
    }

    let text = format!(
        "A removal or a restore can no longer be undone, because writes needed the room of its snapshot: {}, last at {}",
        human_list(names),
        shown_time(last.at_s)
    );
    let finding = Finding::new(FindingKind::SnapshotsGivenUp, "", text)
        .about("undo")
        // Each later loss ends an acknowledgement.
        .extent(last.at_s.unsigned_abs(), 0)
        .advise("If you need those files, take them from a backup. Keep more room on the devices")
        .run("bramble df");
    Some(finding)
}

/// Also names the largest writer. The volume whose snapshots hold most loses one first, so that is the volume
/// with the most losses.
fn lost_history(losses: &[&SnapshotLoss]) -> Option<Finding> {
    let largest = losses.iter().rev().max_by_key(|loss| loss.repeats)?;
    let last = losses.last()?;
    let locations = losses.iter().map(|loss| match loss.volume.as_str() {
        OUTSIDE_NAME => "the files outside of volumes",
        volume => volume,
    });
    let public_text = format!(
        "Writes needed the room of snapshots, last at {}. Less than a day of history is left for {}",
        shown_time(last.at_s),
        human_list(locations)
    );

    let (writer, command) = match &largest.directory {
        Some(directory) if is_volume_name(directory) => (
            format!("the directory {directory}"),
            format!("bramble volume create {directory} --path {directory} --snapshots none"),
        ),
        Some(directory) => (
            format!("the directory {}", printable(directory)),
            "bramble volume create NAME --path DIRECTORY --snapshots none".into(),
        ),
        None if largest.volume == OUTSIDE_NAME => (
            "the files outside of volumes".into(),
            "bramble volume set / --snapshots none".into(),
        ),
        None => (
            format!("the volume {}", largest.volume),
            format!("bramble volume set {} --snapshots none", largest.volume),
        ),
    };
    let text = format!("{public_text}. The largest writer is {writer}");
    let finding = Finding::new(FindingKind::SnapshotsGivenUp, "", text)
        .about(&human_list(losses.iter().map(|loss| &loss.volume).collect::<BTreeSet<_>>()))
        .advise(format!(
            "If its old files are not worth keeping, give it no history: `{command}`. Otherwise keep more room on the devices"
        ))
        .run("bramble df");
    Some(if largest.directory.is_some() {
        finding.in_public(public_text).with_path_in_advice()
    } else {
        finding
    })
}

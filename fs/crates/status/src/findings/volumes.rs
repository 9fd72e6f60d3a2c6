//! Findings about the limits and the snapshots of volumes.

use bramble_base::human::calendar::shown_time;
use bramble_base::human::human_bytes;
use bramble_volumes::SnapshotShortage;

use super::{Finding, FindingKind};
use crate::document::VolumeUse;

const NEARLY_FULL_PERCENT: u128 = 90;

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
        let (used, limit) = (volume.used_bytes, volume.limit_bytes?);
        let size = match used.max(limit).saturating_mul(2) {
            bytes if bytes >= 1 << 30 => format!("{}G", bytes.div_ceil(1 << 30)),
            bytes => format!("{}M", bytes.div_ceil(1 << 20)),
        };
        (
            format!("{} of {}", human_bytes(used), human_bytes(limit)),
            format!("--size {size}"),
        )
    } else {
        let (used, limit) = (volume.inodes, volume.inodes_max?);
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
            .extent(volume.is_full().into(), 0)
            .advise(format!("Delete files in it, or run `{command}`"))
            .run(command),
    )
}

pub(super) fn given_up(shortage: SnapshotShortage) -> Option<Finding> {
    let losses = [
        shortage.is_skipping.then(|| "skip new snapshots".to_owned()),
        shortage
            .removed_at_s
            .map(|at_s| format!("have removed snapshots early, last at {}", shown_time(at_s))),
    ];
    let losses = losses
        .into_iter()
        .flatten()
        .reduce(|one, other| format!("{one} and {other}"))?;
    let text = format!("For lack of space, the schedules {losses}");
    let advice = "Keep more room on the devices. `bramble volume ls` shows the snapshots that are left";
    Some(
        Finding::new(FindingKind::SnapshotsGivenUp, "", text)
            .extent(shortage.removed_at_s.unwrap_or(0).unsigned_abs(), 0)
            .advise(advice)
            .run("bramble volume ls"),
    )
}

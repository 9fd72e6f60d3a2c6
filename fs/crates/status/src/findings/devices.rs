//! Findings about the device of a node: it is full, slow, worn or damaged, or the store lies in memory.
//!
//! Each function is one rule, and returns nothing if all is well. The trends come from the node's own history
//! of its device (`wear/history.rs`). Chunks that a node merely lacks are no damage, because a node that was
//! off fetches chunks too.

use bramble_base::device::volatile::IN_MEMORY_ADVICE;
use bramble_base::human::{DAY_S, human_bytes};
use bramble_chunk::{ScrubPass, ScrubProgress};

use super::{Finding, FindingKind};
use crate::device_space::{NEARLY_FULL_PERCENT, URGENTLY_FULL_PERCENT, use_suffix, used_percent};
use crate::document::{MemberStatus, SnapshotUse, Status};

/// A device that will be full within so many days is reported. That is enough time to order a larger one.
const FORECAST_DAYS: u64 = 14;
/// A device is slow if its syncs take this many times as long as in its first week.
const SLOW_FACTOR: u64 = 3;
/// Faster syncs vary more with the load than with the device, and disturb nobody.
const SLOW_SYNC_US_MIN: u64 = 10_000;
/// An acknowledged full device counts again when it has grown by more than this part of its capacity.
const ACKNOWLEDGED_GROWTH_PERCENT: u64 = 4;
const WORN_PERCENT: u64 = 90;
/// A repeated repair is reported for this long.
const REPAIR_REPORTED_S: u64 = 30 * DAY_S;

/// The device is full, nearly full, or forecast to fill soon. The advice depends on what fills it, and on the
/// node's role.
pub(super) fn full(status: &Status, node: &MemberStatus) -> Option<Finding> {
    // `node.full` means no space for missing chunks. If a snapshot that stays for its readers holds that
    // space, the finding about that snapshot has the remedy.
    let is_full = node.full && !status.snapshot_shortage.is_refusing;
    let lacks_space = is_full || node.lacks_space || node.is_full_without_data();
    let is_handoff_node = status.cluster.is_handoff_node(node);
    let fills_soon =
        is_handoff_node && !lacks_space && node.chunks_full_in_s().is_some_and(|left_s| left_s < DAY_S);

    let percent = used_percent(node).unwrap_or(0);
    let forecast = node.report.as_ref().and_then(|report| report.wear.full_in_days);
    let forecast = match forecast {
        _ if fills_soon => ". It will be full within a day".to_owned(),
        Some(0 | 1) => ". It will be full within two days".to_owned(),
        Some(days @ ..=FORECAST_DAYS) => format!(". It will be full in {days} days"),
        _ if lacks_space || percent >= NEARLY_FULL_PERCENT => String::new(),
        _ => return None,
    };

    let name = &node.name;
    let free = human_bytes(node.available_bytes);
    let uses = use_suffix(node);
    let text = format!("The device of {name} is {percent} % full, with {free} left{uses}{forecast}");
    let finding = Finding::new(FindingKind::DeviceFull, name, text)
        .extent(percent, ACKNOWLEDGED_GROWTH_PERCENT)
        .run("bramble df")
        .urgent_if(lacks_space || percent >= URGENTLY_FULL_PERCENT);

    let deletion = deletion_advice(node, &status.largest_snapshots);
    Some(if is_handoff_node {
        finding.advise("Large writes need room there until a node with data is back. Delete what other programs keep on that device")
    } else if node
        .device_parts()
        .is_some_and(|parts| parts.is_mostly_other_processes())
    {
        finding.advise(format!(
            "Delete what other programs keep on that device. `docker system df` on {name} shows Docker's part"
        ))
    } else if node.without_data && node.handoff_copies > 0 {
        finding.advise(format!(
            "{name} drops its chunks once the nodes with data have them. These must run, and have room"
        ))
    } else if node.without_data {
        finding.advise(format!(
            "{name} keeps no data, but needs room for the journal and for handoff copies. Delete what other programs keep on that device"
        ))
    } else if status
        .cluster
        .proposed_witness()
        .is_some_and(|small| small.id == node.id)
    {
        finding
            .advise(format!("{} Or make room: {deletion}", node.witness_advice()))
            .run(node.witness_command())
    } else {
        finding.advise(deletion)
    })
}

/// Says what to delete, by the largest part of the store.
fn deletion_advice(node: &MemberStatus, snapshots: &[SnapshotUse]) -> String {
    let mut advice = String::from(match node.device_parts() {
        None => "Delete files in the cluster, or what other programs keep on that device",
        Some(parts) if parts.internal_bytes > parts.data_bytes() => {
            "Most of Bramble's part is not file data. `du` on the store shows its journal, metadata and caches"
        }
        Some(parts) if parts.snapshots_bytes > Some(parts.files_bytes) => {
            "Remove snapshots with `bramble volume rm`"
        }
        Some(_) => "Delete files in the cluster. `bramble df` lists the largest volumes",
    });

    if !snapshots.is_empty() {
        let named = snapshots
            .iter()
            .map(|snapshot| format!("{} ({})", snapshot.name, human_bytes(snapshot.saved_bytes)));
        advice += ". Snapshots keep deleted files. The largest: ";
        advice += &named.collect::<Vec<_>>().join(", ");

        // The sizes above are before compression, so they would promise too much.
        let compressed = node.device_parts().filter(|parts| parts.saved_bytes > 0);
        if let Some(bytes) = compressed.and_then(|parts| parts.snapshots_bytes) {
            advice += &format!(
                ". After compression, all snapshots take {} of this device",
                human_bytes(bytes)
            );
        }
    }
    advice
}

pub(super) fn in_memory(node: &MemberStatus) -> Option<Finding> {
    node.report.as_ref()?.store_in_memory.then(|| {
        let text = format!(
            "The store of {} lies in memory, so a power cut loses its synced data",
            node.name
        );
        Finding::new(FindingKind::StoreInMemory, &node.name, text)
            .urgent()
            .advise(IN_MEMORY_ADVICE)
    })
}

/// The device has been far slower than those of the other nodes for an hour (`load/slowness.rs`).
pub(super) fn slower_than_others(status: &Status, node: &MemberStatus) -> Option<Finding> {
    let name = &node.name;
    let slowness = status.slowness_for_an_hour(node)?;
    let text = format!("For an hour or more, the device of {name} has been {slowness}");
    let finding = Finding::new(FindingKind::DeviceSlow, name, text)
        .about("others")
        .extent(slowness.sync_us, slowness.sync_us)
        .advise("`bramble top` shows whether another program uses it. If none does, order a new device");
    Some(finding.run("bramble top"))
}

/// Signs that a device will fail: repeated damage, syncs far slower than in its first week, and its own
/// estimate.
pub(super) fn aging(node: &MemberStatus) -> Vec<Finding> {
    let name = &node.name;
    let mut findings = Vec::new();
    let Some(wear) = node.report.as_ref().map(|report| &report.wear) else {
        return findings;
    };
    let mut add = |kind, text: String, command: &str, (extent, margin)| {
        findings.push(
            Finding::new(kind, name, text)
                .about("aging")
                .extent(extent, margin)
                .advise("Order a new device")
                .run(command),
        );
    };

    if wear.repair_days > 1 && wear.repaired_s_ago.is_some_and(|ago_s| ago_s < REPAIR_REPORTED_S) {
        let text = format!("{name} has repaired damage again");

        // The extent must grow with each new repair, to end an acknowledgement. The time of the last repair
        // also covers the journal and the metadata, but advances only once a day. The count of chunks covers
        // the repairs in between.
        let repaired_at_s = wear.running_s.saturating_sub(wear.repaired_s_ago.unwrap_or(0));
        let extent = repaired_at_s.saturating_add(wear.chunks_repaired);
        add(
            FindingKind::DamageRepeated,
            text,
            "bramble scrub --now",
            (extent, 0),
        );
    }

    if let (Some(new_us), Some(day_us @ SLOW_SYNC_US_MIN..)) = (wear.sync_new_us, wear.sync_day_us)
        && let Some(factor @ SLOW_FACTOR..) = day_us.checked_div(new_us)
    {
        let text = format!("{name} syncs {factor} times slower than when its device was new");
        add(
            FindingKind::DeviceSlow,
            text,
            "bramble status --verbose",
            (factor, factor),
        );
    }

    if let Some(percent @ WORN_PERCENT..) = wear.life_used_percent {
        let text = format!("The device of {name} reports that {percent} % of its life is used");
        add(
            FindingKind::DeviceWorn,
            text,
            "bramble status --verbose",
            (percent, 0),
        );
    }
    findings
}

/// Damaged chunks on the node `name`. `location` stands in the text: that name again, or "this node".
pub(super) fn unrepaired(name: &str, location: &str, chunks: u64) -> Option<Finding> {
    let text = |location| format!("{chunks} chunks are damaged on {location} and not repaired yet");
    let advice = "If this lasts, the device is full, or no node that answers has a good copy";
    (chunks > 0).then(|| {
        let finding = Finding::new(FindingKind::ChunksDamaged, name, text(location)).extent(chunks, 0);
        finding.in_public(text(name)).advise(advice).run("bramble scrub")
    })
}

impl Status {
    pub(crate) fn scrub_problem(&self) -> Option<String> {
        scrub_warning(&self.chunks.scrub)
    }
}

/// Reports damage that the current scrub has found, or else the last one.
pub(crate) fn scrub_warning(scrub: &ScrubProgress) -> Option<String> {
    let pass = if scrub.pass.bad > 0 {
        scrub.pass
    } else {
        scrub.last?
    };
    let ScrubPass { bad, repaired, .. } = pass;
    (bad > 0).then(|| {
            format!(
                "reading all chunks has found {bad} damaged ones on this node, and {repaired} were repaired at once. If that \
                 happens again, replace the device"
            )
        })
}

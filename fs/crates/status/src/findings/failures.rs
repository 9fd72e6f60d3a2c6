//! Findings about failures that are over, but will probably come again: repeated absences, blackouts, a lost
//! session, and errors of ext4.
//!
//! Each node reports its own absences of the last day (`events/`). A loss of power that hit all nodes is a
//! *blackout*. It counts against the power supply that they share, and against no single node.

use bramble_base::human::{DAY_S, human_time};

use super::{Finding, FindingKind};
use crate::document::{MemberStatus, Status};
use crate::events::EventKind;

const ABSENCES_A_DAY_MIN: usize = 3;
/// A lost session is reported for this long. That is enough for a new leader, and for a monitoring system
/// that asks every few minutes.
const FENCE_REPORTED_S: u64 = 600;
const FILESYSTEM_ERROR_REPORTED_S: u64 = 30 * DAY_S;

/// The losses of power that all answering nodes had, and that no running node has seen. One node alone proves
/// no blackout.
fn blackout_count(status: &Status) -> usize {
    let unseen = |node: &MemberStatus| Some(node.report.as_ref()?.presence.as_ref()?.unseen_power_losses);
    let counts: Vec<_> = status.cluster.nodes.iter().filter_map(unseen).collect();
    if counts.len() < 2 {
        return 0;
    }
    counts.into_iter().min().unwrap_or(0)
}

pub(super) fn blackouts(status: &Status) -> Option<Finding> {
    let count = blackout_count(status);
    (count >= ABSENCES_A_DAY_MIN).then(|| {
        let text = format!("All nodes lost power together {count} times within a day");
        Finding::new(FindingKind::Blackouts, "", text)
            .advise("Check what they share: socket, power strip and power supply")
            .run("bramble events")
            .extent(count as u64, 0)
    })
}

/// The node was away several times within a day, for causes of its own.
pub(super) fn unstable(status: &Status, node: &MemberStatus) -> Option<Finding> {
    let name = &node.name;
    let mut absences = node.report.as_ref()?.presence.as_ref()?.absences.clone();

    // Remove one loss of power for each blackout, which says nothing about this node.
    let power_losses = absences.extract_if(.., |kind| *kind == EventKind::PowerLoss);
    power_losses.take(blackout_count(status)).for_each(drop);

    let count = absences.len();
    if count < ABSENCES_A_DAY_MIN {
        return None;
    }

    // The newest absence comes first.
    let last = absences.first()?;
    let (cause, advice) = last.cause()?;
    let text = if absences.iter().all(|kind| kind == last) {
        format!("{name} {cause} {count} times within a day")
    } else {
        format!("{name} was away {count} times within a day. The last time, it {cause}")
    };
    Some(
        Finding::new(FindingKind::NodeUnstable, name, text)
            .advise(advice)
            .run("bramble events")
            .extent(count as u64, 0),
    )
}

/// The node has lost its session lately, and so had to end its mount.
pub(super) fn fenced(node: &MemberStatus) -> Option<Finding> {
    let name = &node.name;
    (node.report.as_ref()?.fenced_s_ago? < FENCE_REPORTED_S).then(|| {
        let text = format!(
            "{name} has lost its session, and has mounted the filesystem again. Its unsynced changes are lost"
        );
        Finding::new(FindingKind::MountEnded, name, text)
            .advise("`bramble events` names the programs that it has ended. Repeat the jobs among them")
            .run("bramble events")
    })
}

pub(super) fn filesystem_errors(node: &MemberStatus) -> Option<Finding> {
    let name = &node.name;
    let wear = &node.report.as_ref()?.wear;
    let ago_s = wear
        .filesystem_error_s_ago
        .filter(|ago_s| *ago_s < FILESYSTEM_ERROR_REPORTED_S)?;
    let count = wear.filesystem_errors?;

    let text = format!(
        "ext4 recorded an error on the device of {name} {} ago ({count} in total)",
        human_time(ago_s)
    );
    let advice = "Check the unmounted filesystem with `fsck -f`. If errors come again, replace the device";
    Some(
        Finding::new(FindingKind::FilesystemErrors, name, text)
            .advise(advice)
            .run("journalctl -k -g EXT4-fs")
            .extent(count, 0),
    )
}

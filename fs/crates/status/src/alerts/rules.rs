//! Which findings cause an alert, and when. docs/ALERTS.md has this table for administrators.

use bramble_base::human::DAY_S;

use crate::findings::FindingKind;

/// The delay of an alert that is switched off. Older programs obey it too.
pub const NEVER_S: u64 = u64::MAX;
/// The delay of the findings that [`RULES`] lacks.
pub(super) const OTHER_DELAY_S: u64 = DAY_S;
/// Shortens the default delay of an urgent finding.
pub(super) const URGENT_DELAY_S_MAX: u64 = 600;

#[derive(Clone, Copy)]
pub(super) struct AlertRule {
    pub(super) kind: FindingKind,
    /// The finding must last this long, unless the administrator has set another time.
    pub(super) delay_s: u64,
    /// The text when the finding is over. `{}` stands for its subject.
    pub(super) over: Option<&'static str>,
}

const fn rule(kind: FindingKind, delay_s: u64, over: &'static str) -> AlertRule {
    AlertRule {
        kind,
        delay_s,
        over: Some(over),
    }
}

#[rustfmt::skip]
pub(super) const RULES: &[AlertRule] = &[
    rule(FindingKind::NoQuorum,       60,    "The files can be used again on {}."),
    rule(FindingKind::SecondCluster,  60,    "The second cluster has stopped."),
    rule(FindingKind::NoSpace,        60,    "Reservations no longer prevent writes."),
    rule(FindingKind::DataUnreachable, 60,   "All data can be reached again."),
    rule(FindingKind::NodeAway,       600,   "{} is back."),
    rule(FindingKind::NodeSlow,       600,   "{} keeps up with the others again."),
    rule(FindingKind::LinkDown,       600,   "{} reaches the other nodes again."),
    rule(FindingKind::NotMounted,     600,   "The filesystem is mounted on {} again."),
    rule(FindingKind::ContainersCutOff, 600, "No container on {} waits for a restart."),
    rule(FindingKind::VolumeShadowed, 600,   "No local volume on {} hides the cluster's files."),
    rule(FindingKind::DeviceFailed,   60,    "{} has a working device again."),
    rule(FindingKind::StoreInMemory,  60,    "The store of {} is on a device now."),
    rule(FindingKind::NodeUnstable,   0,     "{} was away fewer than three times in the last day."),
    rule(FindingKind::FilesystemErrors, 0,   "ext4 has recorded no new errors on {}."),
    rule(FindingKind::LowVoltage,     0,     "The voltage of {} has not dropped again."),
    rule(FindingKind::ClockDiffers,   600,   "The clock of {} agrees with the others."),
    rule(FindingKind::DeviceFull,     600,   "The device of {} has enough space again."),
    rule(FindingKind::VolumeFull,     600,   "The volume {} needs no more space."),
    rule(FindingKind::SnapshotsGivenUp, 600, "The schedules take and keep all their snapshots again."),
    rule(FindingKind::DamageRepeated, 0,     "The device of {} has had no new damage."),
    rule(FindingKind::DeviceSlow,     0,     "{} syncs fast enough again."),
    rule(FindingKind::DeviceWorn,     0,     "{} has a new device."),
    rule(FindingKind::ChunksDamaged,  600,   "{} has no damaged chunks now."),
    rule(FindingKind::FilesDamaged,   600,   "{} knows of no damaged files now."),
    rule(FindingKind::AlertsFailing,  DAY_S, "No message waits for {} now."),
    rule(FindingKind::BackupFailing,  7200,  "No backup fails now."),
    rule(FindingKind::BackupOverdue,  7200,  "No backup is overdue now."),
    rule(FindingKind::BackupUnproven, 7200,  "No trial restore fails or is overdue now."),
    rule(FindingKind::FilesNotSaved,  DAY_S, "No files outside of volumes need a backup now."),
    rule(FindingKind::DockerDown,     600,   "Docker works on {} again."),
    rule(FindingKind::SwarmDown,      600,   "Swarm has a leader again."),
    rule(FindingKind::SwarmDegraded,  600,   "Swarm has recovered a machine or a manager."),
    rule(FindingKind::ServiceDown,    60,    "The service {} lacks no replicas now."),
    rule(FindingKind::AddressDown,    600,   "The virtual address works again."),
    rule(FindingKind::KeepalivedDown, 600,   "{} can take the virtual address again."),
    rule(FindingKind::Blackouts,      0,     "There were fewer than three blackouts in the last day."),
];

impl AlertRule {
    /// Each finding has a rule, because people take silence for health. `None` if only a newer program knows the name.
    pub(super) fn named(name: &str) -> Option<Self> {
        let listed = RULES.iter().find(|rule| rule.kind.name() == name);
        listed.copied().or_else(|| {
            Some(Self {
                kind: FindingKind::named(name)?,
                delay_s: OTHER_DELAY_S,
                over: None,
            })
        })
    }

    pub(super) fn is_about_node(&self, subject: &str) -> bool {
        !subject.is_empty() && self.kind.is_about_node()
    }

    /// Whether the finding compares a measured value with a threshold, which the value can cross each day.
    pub(super) fn has_threshold(&self) -> bool {
        use FindingKind::{Blackouts, DeviceFull, DeviceSlow, NodeUnstable, VolumeFull};
        matches!(
            self.kind,
            DeviceFull | VolumeFull | DeviceSlow | NodeUnstable | Blackouts
        )
    }
}

//! Which findings cause an alert, and when. docs/ALERTS.md has this table for administrators.

use bramble_base::human::DAY_S;

use crate::findings::FindingKind;

pub(super) struct AlertRule {
    pub(super) kind: FindingKind,
    /// The finding must last this long, unless the administrator has set another time.
    pub(super) delay_s: u64,
    /// The text when the finding is over. `{}` stands for its subject.
    pub(super) over: &'static str,
}

const fn rule(kind: FindingKind, delay_s: u64, over: &'static str) -> AlertRule {
    AlertRule { kind, delay_s, over }
}

#[rustfmt::skip]
pub(super) const RULES: [AlertRule; 22] = [
    rule(FindingKind::NoQuorum,       60,    "The files can be used again on {}."),
    rule(FindingKind::SecondCluster,  60,    "The second cluster has stopped."),
    rule(FindingKind::DataUnreachable, 60,   "All data can be reached again."),
    rule(FindingKind::NodeAway,       600,   "{} is back."),
    rule(FindingKind::NotMounted,     600,   "The filesystem is mounted on {} again."),
    rule(FindingKind::DeviceFailed,   60,    "{} has a working device again."),
    rule(FindingKind::StoreInMemory,  60,    "The store of {} is on a device now."),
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
];

impl AlertRule {
    pub(super) fn named(name: &str) -> Option<&'static Self> {
        RULES.iter().find(|rule| rule.kind.name() == name)
    }

    pub(super) fn is_about_node(&self) -> bool {
        use FindingKind::{
            AlertsFailing, BackupFailing, BackupOverdue, BackupUnproven, DataUnreachable, FilesNotSaved,
            NoQuorum, SecondCluster, SnapshotsGivenUp, VolumeFull,
        };
        let is_about_backups = matches!(
            self.kind,
            BackupFailing | BackupOverdue | BackupUnproven | FilesNotSaved
        );
        !is_about_backups
            && !matches!(
                self.kind,
                NoQuorum | SecondCluster | DataUnreachable | VolumeFull | SnapshotsGivenUp | AlertsFailing
            )
    }

    /// Whether the finding compares a measured value with a threshold, which the value can cross each day.
    pub(super) fn has_threshold(&self) -> bool {
        use FindingKind::{DeviceFull, DeviceSlow, VolumeFull};
        matches!(self.kind, DeviceFull | VolumeFull | DeviceSlow)
    }
}

//! The lines about backups in `status` and on the page: when each volume was last saved, and when a trial
//! restore has last proven its backup.

use bramble_backup::{VolumeBackupStatus, shown_backup_name};
use bramble_base::human::{human_table, human_time};

use crate::document::Status;

impl Status {
    /// Seconds from the wall time `at_s` to this status. 0 for a later time, because the clock of the node
    /// that recorded it can be ahead.
    pub fn age_s(&self, at_s: i64) -> u64 {
        u64::try_from(self.at_s.saturating_sub(at_s)).unwrap_or(0)
    }

    /// Such as `saved 5 hours ago, proven 3 days ago`.
    pub fn backup_ages(&self, volume: &VolumeBackupStatus) -> String {
        let age = |what: &str, at_s: Option<i64>| match at_s {
            Some(at_s) => format!("{what} {} ago", human_time(self.age_s(at_s))),
            None => format!("not {what} yet"),
        };
        format!(
            "{}, {}",
            age("saved", volume.saved_at_s),
            age("proven", volume.proven_at_s)
        )
    }

    /// Such as `pi-2 is saving web`.
    pub fn backup_activity(&self) -> Option<String> {
        let node = self.backups.running_on.as_ref()?;
        let step = self.backups.step.as_ref()?;
        Some(format!("{node} is {step}"))
    }

    /// Empty while backups are off.
    pub(super) fn backup_lines(&self) -> String {
        let Some(repository) = &self.backups.repository else {
            return String::new();
        };

        let activity = self.backup_activity().map(|activity| format!("; {activity}"));
        let heading = format!("backups   to {repository}{}\n", activity.unwrap_or_default());
        let volumes = self.backups.parts();
        let rows = volumes.map(|volume| {
            [
                format!("          {}", shown_backup_name(&volume.name)),
                self.backup_ages(volume),
            ]
        });
        heading + &human_table(&rows.collect::<Vec<_>>(), "   ")
    }
}

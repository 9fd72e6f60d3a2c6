//! Says what a restore will do, before it does anything. A pure function.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bramble_base::human::calendar::shown_time;
use bramble_base::human::{human_list, human_time};
use bramble_base::timing::SUSPENSION_MAX;

use super::programs::{SiteProgram, SitePrograms};
use crate::cli::site::StayReason;

/// The snapshot or the backup to which a site goes back.
pub(in crate::cli) struct RestorePoint {
    /// Such as "the snapshot good".
    pub(in crate::cli) name: String,
    /// `None` if its parts are of different moments.
    pub(in crate::cli) time_s: Option<i64>,
}

pub(super) struct RestorePlan<'a> {
    pub(super) point: &'a RestorePoint,
    pub(super) parts: Vec<String>,
    pub(super) stays: &'a [(String, StayReason)],
    pub(super) programs: &'a SitePrograms,
    /// What else has the files open. It is known only if no container has them.
    pub(super) other_users: BTreeSet<String>,
    /// When each service of the site has last got other containers.
    pub(super) updates_s: BTreeMap<String, i64>,
    /// The nodes that have not answered, if the restore must wait for them.
    pub(super) silent_nodes: Vec<String>,
    pub(super) now_s: i64,
}

/// Formats a time with its age: `2026-12-25 03:00 UTC (2 hours ago)`.
pub(in crate::cli) fn time_with_age(time_s: i64, now_s: i64) -> String {
    let age_s = now_s.saturating_sub(time_s).max(0).unsigned_abs();
    format!("{} ({} ago)", shown_time(time_s), human_time(age_s))
}

impl RestorePlan<'_> {
    pub(super) fn has_users(&self) -> bool {
        !self.programs.is_empty() || !self.other_users.is_empty()
    }

    fn names_of(&self, is_meant: impl Fn(&SiteProgram) -> bool) -> Vec<&String> {
        let meant = self.programs.iter().filter(|(_, program)| is_meant(program));
        meant.map(|(name, _)| name).collect()
    }

    fn update_warnings(&self) -> impl Iterator<Item = String> {
        let is_later = |time_s: i64| self.point.time_s.is_some_and(|point_s| time_s > point_s);
        let later = self
            .updates_s
            .iter()
            .filter(move |(_, time_s)| is_later(**time_s));
        later.map(|(service, time_s)| {
            format!(
                "WARNING: {service} was updated later, at {}. If that has broken the site, first run `docker service rollback \
                 {service}`.",
                time_with_age(*time_s, self.now_s)
            )
        })
    }

    fn file_lines(&self) -> Vec<String> {
        let time = match self.point.time_s {
            Some(time_s) => time_with_age(time_s, self.now_s),
            None => "different moments".into(),
        };
        let mut lines = vec![
            format!(
                "This replaces {} with {} of {time}.",
                human_list(&self.parts),
                self.point.name
            ),
            "All later changes there are lost.".into(),
        ];

        for (name, reason) in self.stays {
            let reason = match reason {
                StayReason::ReadOnly => "the stack only reads it",
                StayReason::Newer => "it is newer than that moment",
                StayReason::Ignored => "the backups ignore it",
            };
            lines.push(format!("{name} stays as it is, because {reason}."));
        }
        lines
    }

    fn program_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let restarted = self.names_of(|program| program.is_supervised);
        if !restarted.is_empty() {
            lines.push(format!("It restarts {}.", human_list(restarted)));
        }
        for (name, program) in self.programs {
            if let Some(attempts) = program.attempts_max {
                lines.push(format!(
                    "That uses up one of the {attempts} in `max_attempts` of {name}. After the last one, only `docker service \
                     update --force {name}` starts it."
                ));
            }
        }

        let left = self.names_of(|program| !program.is_supervised);
        if !left.is_empty() {
            lines.push(format!(
                "These lose their files and get no restart, because they are paused or meant to run once: {}.",
                human_list(left)
            ));
        }
        if !self.other_users.is_empty() {
            lines.push(format!(
                "It restarts or ends what uses the files: {}.",
                human_list(&self.other_users)
            ));
        } else if !self.programs.is_empty() {
            lines.push("It restarts or ends any other program that has one of the files open.".into());
        }
        lines
    }
}

impl fmt::Display for RestorePlan<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines: Vec<_> = self.update_warnings().collect();
        lines.extend(self.file_lines());
        lines.extend(self.program_lines());
        if !self.silent_nodes.is_empty() {
            lines.push(format!(
                "It first waits up to {} for the unsynced changes of {}.",
                human_time(SUSPENSION_MAX.as_secs()),
                human_list(&self.silent_nodes)
            ));
        }
        out.write_str(&lines.join("\n"))
    }
}

#[cfg(test)]
mod tests;

//! The text that tells the administrator what a restore will do, before it changes anything.
//!
//! `SiteRestore::confirm` fills a [`RestorePlan`], prints it, and then asks. In this order, the text has:
//! warnings of containers that were updated after the restored moment, the files that are replaced and those
//! that stay, what happens to each application, and the nodes whose applications are unknown. This module
//! only formats, and does no I/O.

use std::fmt;

use bramble_base::human::calendar::shown_time;
use bramble_base::human::{human_list, human_time};
use bramble_base::timing::SUSPENSION_MAX;
use bramble_processes::RestoreEffect;

use super::applications::SiteApplication;
use super::users::SiteUsers;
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
    /// The names of the volumes and paths that the restore replaces.
    pub(super) parts: Vec<String>,
    /// Whether any of the parts is more than an empty directory now.
    pub(super) has_files: bool,
    /// Whether any part is outside of volumes. Such a restore first waits for the nodes that do not answer.
    pub(super) has_plain_parts: bool,
    /// The paths that the restore leaves as they are, each with the reason.
    pub(super) stays: &'a [(String, StayReason)],
    /// Further sentences, which are printed as they are.
    pub(super) remarks: &'a [String],
    pub(super) users: &'a SiteUsers,
    pub(super) now_s: i64,
}

/// Formats a time with its age: `2026-12-25 03:00 UTC (2 hours ago)`.
pub(in crate::cli) fn time_with_age(time_s: i64, now_s: i64) -> String {
    let age_s = now_s.saturating_sub(time_s).max(0).unsigned_abs();
    format!("{} ({} ago)", shown_time(time_s), human_time(age_s))
}

/// What happens to the applications that Docker does not list with a mount of the files.
pub(super) fn other_application_lines(users: &SiteUsers) -> Vec<String> {
    let mut lines = Vec::new();
    for (effect, start) in [
        (
            RestoreEffect::Restart,
            "It also restarts these, which use the files",
        ),
        (
            RestoreEffect::End,
            "It kills these, which use the files, and nothing starts them again",
        ),
        (
            RestoreEffect::Keep,
            "These keep the old files until you restart them",
        ),
    ] {
        let meant = users.others.iter().filter(|(_, own)| **own == effect);
        let names: Vec<_> = meant.map(|(name, _)| name).collect();
        if !names.is_empty() {
            lines.push(format!("{start}: {}.", human_list(names)));
        }
    }
    lines
}

impl RestorePlan<'_> {
    fn names_of(&self, is_meant: impl Fn(&SiteApplication) -> bool) -> Vec<&String> {
        let meant = self
            .users
            .applications
            .iter()
            .filter(|(_, application)| is_meant(application));
        meant.map(|(name, _)| name).collect()
    }

    /// Warns of services and containers that were updated after the restored moment. A restore brings back
    /// only files, so if the update has broken the site, the old files would meet the same new image.
    fn update_warnings(&self) -> Vec<String> {
        let is_later =
            |(_, time_s): &(&String, &i64)| self.point.time_s.is_some_and(|point_s| **time_s > point_s);

        let mut lines = Vec::new();
        for (service, time_s) in self.users.service_updates_s.iter().filter(is_later) {
            lines.push(format!(
                "WARNING: {service} was updated later, at {}. If that has broken the site, first run `docker service rollback \
                 {service}`.",
                time_with_age(*time_s, self.now_s)
            ));
        }

        let created = self.users.container_creations_s.iter().filter(is_later);
        let created: Vec<_> = created.map(|(name, _)| name).collect();
        if !created.is_empty() {
            lines.push(format!(
                "WARNING: Compose has created {} later. If a newer image has broken the site, first go back to the earlier one.",
                human_list(created)
            ));
        }
        lines
    }

    /// What the restore replaces, and which paths stay for which reason.
    fn file_lines(&self) -> Vec<String> {
        let time = match self.point.time_s {
            Some(time_s) => time_with_age(time_s, self.now_s),
            None => "different moments".into(),
        };
        let parts = human_list(&self.parts);
        let point = &self.point.name;
        let mut lines = if self.has_files {
            vec![
                format!("This replaces {parts} with {point} of {time}."),
                "All later changes there are lost.".into(),
            ]
        } else {
            vec![format!("This brings {parts} back from {point} of {time}.")]
        };

        for (reason, of_one, of_several) in [
            (
                StayReason::ReadOnly,
                "the stack only reads it",
                "the stack only reads them",
            ),
            (
                StayReason::Newer,
                "it is newer than that moment",
                "they are newer than that moment",
            ),
            (
                StayReason::Ignored,
                "the backups ignore it",
                "the backups ignore them",
            ),
            (
                StayReason::Dropped,
                "no container of the stack has it any more",
                "no container of the stack has them any more",
            ),
            (
                StayReason::Unremoved,
                "the removal has left it alone",
                "the removal has left them alone",
            ),
            (
                StayReason::Occupied,
                "it has files and --replace is missing",
                "they have files and --replace is missing",
            ),
        ] {
            let meant = self.stays.iter().filter(|(_, own)| *own == reason);
            let staying: Vec<_> = meant.map(|(name, _)| name).collect();
            match staying.as_slice() {
                [] => {}
                [name] => lines.push(format!("{name} stays as it is, because {of_one}.")),
                names => lines.push(format!(
                    "{} stay as they are, because {of_several}.",
                    human_list(names)
                )),
            }
        }
        lines
    }

    /// Which applications restart, and which do not.
    fn application_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let restarted = self.names_of(|application| application.is_supervised);
        if !restarted.is_empty() {
            lines.push(format!("It restarts {}.", human_list(restarted)));
        }
        for (name, application) in &self.users.applications {
            if application.needs_update {
                lines.push(format!(
                    "Swarm would not restart {name}, so the command updates it. `docker service rollback` then no longer undoes the \
                     update before that."
                ));
            } else if let Some(attempts) = application.attempts_max {
                lines.push(format!(
                    "That uses up one of the {attempts} in `max_attempts` of {name}. After the last one, only `docker service \
                     update --force {name}` starts it."
                ));
            }
        }

        let left = self.names_of(|application| !application.is_supervised);
        if !left.is_empty() {
            lines.push(format!(
                "These lose their files and get no restart, because they are paused or meant to run once: {}.",
                human_list(left)
            ));
        }
        if !self.users.stopped.is_empty() {
            lines.push(format!(
                "These are stopped, and stay so: {}.",
                human_list(&self.users.stopped)
            ));
        }
        lines.extend(other_application_lines(self.users));
        lines
    }

    /// What happens on the nodes that could not say who uses the files.
    fn node_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let silent = &self.users.silent_nodes;
        let unknown: Vec<_> = silent.iter().chain(&self.users.unknown_nodes).collect();
        if !unknown.is_empty() {
            lines.push(format!(
                "It also restarts or kills what uses the files on {}.",
                human_list(unknown)
            ));
        }
        if self.has_plain_parts && !silent.is_empty() {
            lines.push(format!(
                "It first waits up to {} for the unsynced changes of {}.",
                human_time(SUSPENSION_MAX.as_secs()),
                human_list(silent)
            ));
        }
        lines
    }
}

impl fmt::Display for RestorePlan<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = [
            self.update_warnings(),
            self.file_lines(),
            self.remarks.to_vec(),
            self.application_lines(),
            self.node_lines(),
        ];
        out.write_str(&lines.concat().join("\n"))
    }
}

#[cfg(test)]
mod tests;

//! Findings about backups: they fail, are overdue, are not proven, or leave files out.
//!
//! A backup is *proven* when a trial restore of it has passed. The *parts* of a backup are the volumes, and
//! the files outside of volumes. Each finding covers all parts, so that one cause sends one message. Errors
//! can contain paths and secrets, so the public texts leave them out.

use bramble_backup::{BackupsStatus, VolumeBackupStatus, shown_backup_name};
use bramble_base::human::printable;
use bramble_base::human::{DAY_S, human_time};

use super::{Finding, FindingKind};
use crate::document::Status;

/// A backup is overdue at this age. Backups run nightly, and one missed night is tolerated.
const SAVE_AGE_S_MAX: u64 = 2 * DAY_S + 2 * 3600;
/// A trial restore is overdue at this age. One missed week is tolerated.
const TRIAL_AGE_S_MAX: u64 = 15 * DAY_S;
const NAMES_SHOWN: usize = 4;

pub(super) fn all(status: &Status) -> impl Iterator<Item = Finding> {
    let backups = &status.backups;

    // These three have the same kind, so only the worst is reported.
    let unproven = damaged(backups)
        .or_else(|| doubtful(backups))
        .or_else(|| untried(status));
    [failing(backups), overdue(status), unproven, outside(backups)]
        .into_iter()
        .flatten()
}

fn names<'a>(volumes: impl IntoIterator<Item = &'a VolumeBackupStatus>) -> String {
    let names: Vec<_> = volumes
        .into_iter()
        .map(|volume| shown_backup_name(&volume.name))
        .collect();
    match names.split_at_checked(NAMES_SHOWN) {
        Some((shown, rest @ [_, ..])) => format!("{} and {} more", shown.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// The last run has failed, as a whole or for some parts.
fn failing(backups: &BackupsStatus) -> Option<Finding> {
    let failed = || backups.parts().filter(|volume| volume.save_error.is_some());
    let (text, error) = match (failed().next(), &backups.error) {
        (Some(first), None) => (
            format!("The last backup of {} has failed", names(failed())),
            first.save_error.as_ref()?,
        ),
        (_, error) => ("The last backup has failed".to_owned(), error.as_ref()?),
    };

    let advice = "Is the repository reachable, and does it have space? `bramble backup now` tries again";
    let finding = Finding::new(FindingKind::BackupFailing, "", format!("{text}: {error}"));
    Some(
        finding
            .about(&text)
            .in_public(text)
            .advise(advice)
            .run("bramble backup now"),
    )
}

fn overdue(status: &Status) -> Option<Finding> {
    let backups = &status.backups;

    // A part without a backup has waited since it was created, or since backups were switched on.
    let age_s = |volume: &VolumeBackupStatus| {
        status.age_s(
            volume
                .saved_at_s
                .unwrap_or(volume.created_at_s.max(backups.since_s)),
        )
    };
    let late = || backups.parts().filter(|volume| age_s(volume) > SAVE_AGE_S_MAX);
    let time = human_time(late().map(age_s).min()?);
    let finding = Finding::new(
        FindingKind::BackupOverdue,
        "",
        format!("There has been no backup of {} for {time}", names(late())),
    )
    .extent(late().count() as u64, 0);

    Some(match &backups.running_on {
        Some(node) => finding.advise(format!(
            "{node} still works on a backup. Is the connection to the repository too slow?"
        )),
        None => finding
            .advise("`bramble backup now` makes one, or says why it cannot")
            .run("bramble backup now"),
    })
}

/// A trial restore or the check of the repository has failed.
fn damaged(backups: &BackupsStatus) -> Option<Finding> {
    let failed = backups.parts().find(|volume| volume.trial_error.is_some());
    let (text, error, command) = match failed {
        Some(volume) => (
            format!(
                "The trial restore of {} has failed",
                shown_backup_name(&volume.name)
            ),
            volume.trial_error.as_ref()?,
            format!("bramble backup test {}", volume.name),
        ),
        None => (
            "The check of the backup repository has failed".to_owned(),
            backups.check_error.as_ref()?,
            "bramble backup test".to_owned(),
        ),
    };

    let advice = format!(
        "`{command}` tries again. If the repository is damaged, keep it, and start a new one with \
         `bramble backup to REPOSITORY`"
    );
    let finding = Finding::new(FindingKind::BackupUnproven, "", format!("{text}: {error}"));
    Some(finding.about(&text).in_public(text).advise(advice).run(command))
}

/// The backups work, but have left warnings about the repository.
fn doubtful(backups: &BackupsStatus) -> Option<Finding> {
    (!backups.warnings.is_empty()).then(|| {
        Finding::new(FindingKind::BackupUnproven, "", backups.warnings.join(" "))
            .about("doubtful")
            .extent(backups.warnings.len() as u64, 0)
            .in_public("The backup repository is locked, is on a node's own disk, or has a doubtful backup")
            .advise("`bramble backup now` checks again")
            .run("bramble backup now")
    })
}

/// No trial restore of any part has passed for too long.
fn untried(status: &Status) -> Option<Finding> {
    let backups = &status.backups;
    let first_s = backups.parts().map(|volume| volume.created_at_s).min()?;
    let last_s = backups.parts().filter_map(|volume| volume.proven_at_s).max();
    let age_s = status.age_s(last_s.unwrap_or(first_s).max(backups.since_s));
    (age_s > TRIAL_AGE_S_MAX).then(|| {
        let text = format!("No trial restore has passed for {}", human_time(age_s));
        Finding::new(FindingKind::BackupUnproven, "", text)
            .advise("`bramble backup test` makes one")
            .run("bramble backup test")
    })
}

/// Files outside of volumes that the backups leave out.
fn outside(backups: &BackupsStatus) -> Option<Finding> {
    let text = "Some files belong to no volume, and no backup has them yet";
    let advice = "`bramble backup now` saves them. If the files need no backup, run \
                  `bramble backup to --ignore DIR`";
    (!backups.outside.is_empty()).then(|| {
        Finding::new(
            FindingKind::FilesNotSaved,
            "",
            format!("{text}: {}", printable(backups.outside.join(", "))),
        )
        .about(&backups.outside.concat())
        .in_public(text)
        .advise(advice)
    })
}

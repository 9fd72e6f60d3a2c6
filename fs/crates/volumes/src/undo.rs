//! Takes the snapshot that undoes a removal or a restore.
//!
//! Both commands delete files. So the log entry that does it first takes an *undo* snapshot of each volume
//! concerned, with a name such as `before-removal-2026-12-22T140005Z-auto`. Because it is the same entry, no
//! change falls between the snapshot and the deletion. If the snapshot is refused, nothing is deleted.
//!
//! Snapshots with the same name count as one moment, to which `volume restore` can take several volumes back.
//! The schedules remove undo snapshots after a week.

use bramble_base::human::calendar::format_time;
use bramble_base::space::{AUTOMATIC_SUFFIX, is_undo_name};
use raftstore::meta::{SNAPSHOTS_MAX, Snapshot, VolumeError, VolumeOp};

use super::service::{Volumes, VolumesError};

/// Docker removes the volumes of a stack one after the other. Removals within this time of the first one
/// share the name of their snapshots, and so form one moment.
pub(super) const REMOVALS_S_MAX: u64 = 60;

/// The command that an undo snapshot is taken for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UndoCause {
    Removal,
    Restore,
}

impl UndoCause {
    /// As in the name of the snapshot.
    fn word(self) -> &'static str {
        match self {
            Self::Removal => "removal",
            Self::Restore => "restore",
        }
    }
}

/// Chooses the name for the undo snapshots of the `saved` volumes. `snapshots` are all that exist.
fn undo_name(cause: UndoCause, saved: &[&str], snapshots: &[Snapshot], now_s: i64) -> String {
    let name_at = |time_s| {
        let time = format_time(time_s, "%Y-%m-%dT%H%M%SZ");
        format!("before-{}-{time}{AUTOMATIC_SUFFIX}", cause.word())
    };
    let volumes_with = |name: &str| {
        let named = snapshots.iter().filter(|snapshot| snapshot.name == name);
        named.map(|snapshot| snapshot.volume.as_str()).collect::<Vec<_>>()
    };

    // Join the newest recent removal, unless one of these volumes was in it. That volume has been created and
    // removed again since, which is another moment.
    if cause == UndoCause::Removal {
        for age_s in 0..REMOVALS_S_MAX {
            let name = name_at(now_s.saturating_sub_unsigned(age_s));
            let with_name = volumes_with(&name);
            if with_name.iter().any(|volume| saved.contains(volume)) {
                break;
            }
            if !with_name.is_empty() {
                return name;
            }
        }
    }

    // Otherwise take the first name from now on that no snapshot has.
    let mut time_s = now_s;
    while !volumes_with(&name_at(time_s)).is_empty() {
        time_s += 1;
    }
    name_at(time_s)
}

impl Volumes {
    /// Submits `ops`, which delete files, in one log entry with a snapshot of each of the `saved` volumes.
    /// Returns the name of these snapshots, or `None` if `saved` is empty.
    pub(super) async fn submit_with_undo(
        &self,
        cause: UndoCause,
        saved: &[&str],
        ops: Vec<VolumeOp>,
    ) -> Result<Option<String>, VolumesError> {
        let snapshots = self.parts.cluster.reader().snapshots(None)?;
        let name = undo_name(cause, saved, &snapshots, self.parts.clock.wall().sec);

        let mut all = Vec::new();
        for volume in saved {
            let own: Vec<_> = snapshots
                .iter()
                .filter(|snapshot| snapshot.volume == *volume)
                .collect();
            // A volume that has the most snapshots allowed gives up its oldest undo.
            if own.len() >= SNAPSHOTS_MAX {
                let undos = own.iter().filter(|snapshot| is_undo_name(&snapshot.name));
                if let Some(oldest) = undos.min_by_key(|snapshot| snapshot.log_index) {
                    self.remove_snapshot(volume, &oldest.name).await?;
                }
            }
            all.push(VolumeOp::Snapshot {
                volume: (*volume).into(),
                name: name.clone(),
            });
        }
        all.extend(ops);

        match self.submit(VolumeOp::Together(all)).await {
            Ok(_) => Ok((!saved.is_empty()).then_some(name)),
            Err(VolumesError::Refused(error @ (VolumeError::TooLarge | VolumeError::TooMany(_)))) => {
                let advice = match cause {
                    UndoCause::Removal => "`bramble volume rm --with-snapshots` needs none",
                    UndoCause::Restore => "Nothing was changed",
                };
                let text = format!("no snapshot can keep the present files: {error}. {advice}");
                Err(VolumeError::BadOption(text).into())
            }
            Err(error) => Err(error),
        }
    }
}

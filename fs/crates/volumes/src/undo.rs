//! Takes the snapshot that undoes a removal or a restore.

use bramble_base::human::calendar::format_time;
use bramble_base::space::{AUTOMATIC_SUFFIX, is_undo_name};
use raftstore::meta::{SNAPSHOTS_MAX, Snapshot, VolumeError, VolumeOp};

use super::service::{Volumes, VolumesError};

/// Docker removes the volumes of a stack one after the other. Those of this time form one moment.
pub(super) const REMOVALS_S_MAX: u64 = 60;

fn undo_name(cause: &str, saved: &[&str], snapshots: &[Snapshot], now_s: i64) -> String {
    let name_at = |time_s| {
        let time = format_time(time_s, "%Y-%m-%dT%H%M%SZ");
        format!("before-{cause}-{time}{AUTOMATIC_SUFFIX}")
    };
    let volumes_with = |name: &str| {
        let named = snapshots.iter().filter(|snapshot| snapshot.name == name);
        Vec::from_iter(named.map(|snapshot| snapshot.volume.as_str()))
    };

    if cause == "removal" {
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

    let mut time_s = now_s;
    while !volumes_with(&name_at(time_s)).is_empty() {
        time_s += 1;
    }
    name_at(time_s)
}

impl Volumes {
    /// Makes `ops`, which delete files, together with a snapshot of each of the `saved` volumes. Returns the snapshots' name.
    pub(super) async fn submit_with_undo(
        &self,
        cause: &str,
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
            let undos = own
                .iter()
                .filter(|snapshot| own.len() >= SNAPSHOTS_MAX && is_undo_name(&snapshot.name));
            if let Some(oldest) = undos.min_by_key(|snapshot| snapshot.log_index) {
                self.remove_snapshot(volume, &oldest.name).await?;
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
                    "removal" => "`bramble volume rm --with-snapshots` needs none",
                    _ => "Nothing was changed",
                };
                let text = format!("no snapshot can keep the present files: {error}. {advice}");
                Err(VolumeError::BadOption(text).into())
            }
            Err(error) => Err(error),
        }
    }
}

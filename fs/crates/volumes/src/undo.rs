//! Takes the snapshot that undoes a removal or a restore.

use bramble_base::human::calendar::format_time;
use bramble_base::space::{AUTOMATIC_SUFFIX, is_undo_name};
use raftstore::meta::{SNAPSHOTS_MAX, VolumeError, VolumeOp};

use super::service::{Volumes, VolumesError};

impl Volumes {
    /// Makes `ops`, which delete files, together with a snapshot of each of the `saved` volumes. Returns the snapshots' name.
    pub(super) async fn submit_with_undo(
        &self,
        cause: &str,
        saved: &[&str],
        ops: Vec<VolumeOp>,
    ) -> Result<Option<String>, VolumesError> {
        let snapshots = self.parts.cluster.reader().snapshots(None)?;
        let mut wall_s = self.parts.clock.wall().sec;
        let name = loop {
            let name = format!(
                "before-{cause}-{}{AUTOMATIC_SUFFIX}",
                format_time(wall_s, "%Y-%m-%dT%H%M%SZ")
            );
            if snapshots.iter().all(|snapshot| snapshot.name != name) {
                break name;
            }
            wall_s += 1;
        };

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

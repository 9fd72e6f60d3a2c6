//! The snapshots that nobody has asked for: those of removals, of restores, and of a new cluster's schedule. They cause no ENOSPC.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use bramble_base::human::calendar::format_time;
use bramble_base::space::{AUTOMATIC_SUFFIX, is_automatic_name, is_undo_name};
use bramble_posix::RoomMaker;
use raftstore::kv::KvError;
use raftstore::meta::{Reader, SNAPSHOTS_MAX, Snapshot, VolumeError, VolumeOp};
use tokio::time::Instant;

use super::service::{Volumes, VolumesError};

/// Removing a smaller snapshot does not help a full device.
pub(super) const HELD_BYTES_MIN: u64 = 1 << 20;
/// Whole chunks count as free at once. So this pause saves the next snapshot if the last one was enough.
const NEXT_REMOVAL_PAUSE: Duration = Duration::from_secs(5);
/// The nodes count the dead parts of other chunks within this time.
const FREEING_TIME: Duration = Duration::from_secs(50);
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct RoomSearch {
    /// When this node has last seen automatic snapshots hold space, or the cleanup after them. Any node can have removed them.
    held_at: Option<Instant>,
    removed_at: Option<Instant>,
}

/// The automatic snapshots in the order in which they go. Those of one moment go together. None go if all together hold
/// less than `lacking_bytes`.
fn removable_groups(reader: &Reader, lacking_bytes: u64) -> Result<Vec<Vec<Snapshot>>, KvError> {
    let mut groups = BTreeMap::<String, (Vec<Snapshot>, u64)>::new();
    for snapshot in reader
        .snapshots(None)?
        .into_iter()
        .filter(|snapshot| is_automatic_name(&snapshot.name))
    {
        // A copy shares no rows. The snapshot of a removed tree gets its files only as the leader deletes them.
        let (saved, source) = (
            reader.snapshot_saved_bytes(&snapshot)?,
            reader.snapshot_source(&snapshot)?,
        );
        let tree = reader.project(source.unwrap_or(snapshot.project))?;
        let tree = tree.filter(|tree| source.is_none() || tree.kind.is_removed());
        let (members, held_bytes) = groups.entry(snapshot.name.clone()).or_default();
        *held_bytes += saved.unwrap_or(0) + tree.map_or(0, |tree| tree.usage.allocated_bytes);
        members.push(snapshot);
    }
    let held_bytes: u64 = groups.values().map(|(_, held_bytes)| held_bytes).sum();
    // Many small ones can fill a device, too.
    let bytes_min = HELD_BYTES_MIN.min(held_bytes / groups.len().max(1) as u64);
    groups.retain(|_, (_, bytes)| held_bytes >= HELD_BYTES_MIN.max(lacking_bytes) && *bytes >= bytes_min);
    let mut useful = Vec::from_iter(groups.into_values().map(|(members, _)| members));
    useful.sort_by_key(|members| (!is_undo_name(&members[0].name), members[0].log_index));
    Ok(useful)
}

impl Volumes {
    /// Makes `ops`, which delete files, together with a snapshot of each of the `saved` volumes. Returns the snapshots' name.
    pub(super) async fn submit_with_undo(
        &self,
        cause: &str,
        saved: &[&str],
        ops: Vec<VolumeOp>,
    ) -> Result<Option<String>, VolumesError> {
        let (reader, mut wall_s) = (self.parts.cluster.reader(), self.parts.clock.wall().sec);
        let (snapshots, mut all) = (reader.snapshots(None)?, Vec::new());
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
        for volume in saved {
            let own = Vec::from_iter(snapshots.iter().filter(|snapshot| snapshot.volume == *volume));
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
            Err(VolumesError::Refused(error @ (VolumeError::TooLarge | VolumeError::TooMany(_)))) => {
                let advice = match cause {
                    "removal" => "`bramble volume rm --with-snapshots` needs none",
                    _ => "Nothing was changed",
                };
                return Err(VolumeError::BadOption(format!(
                    "no snapshot can keep the present files: {error}. {advice}"
                ))
                .into());
            }
            answer => drop(answer?),
        }
        Ok((!saved.is_empty()).then_some(name))
    }

    /// Removes the first automatic snapshots that hold space. Returns whether there were any.
    pub(super) async fn give_up_automatic(&self, lacking_bytes: u64) -> Result<bool, VolumesError> {
        let reader = self.parts.cluster.reader();
        'groups: for group in removable_groups(&reader, lacking_bytes)? {
            for snapshot in &group {
                // A copy out of the snapshot can be what needs the room.
                if self.opener_below(&reader, snapshot.root).await?.is_some() {
                    continue 'groups;
                }
            }
            for Snapshot { volume, name, .. } in &group {
                match self.remove_snapshot(volume, name).await {
                    // Another node was faster.
                    Ok(()) | Err(VolumesError::Refused(VolumeError::UnknownSnapshot { .. })) => {}
                    Err(error) => return Err(error),
                }
            }
            (self.parts.report)(&format!(
                "removed the snapshots {}, because space is short",
                group[0].name
            ));
            return Ok(true);
        }
        Ok(false)
    }

    pub(super) async fn note_automatic_snapshots(&self) {
        if removable_groups(&self.parts.cluster.reader(), 0).is_ok_and(|groups| !groups.is_empty()) {
            self.room.lock().await.held_at = Some(Instant::now());
        }
    }

    async fn search_room(&self, lacking_bytes: u64) -> Result<bool, VolumesError> {
        let (mut search, reader) = (self.room.lock().await, self.parts.cluster.reader());
        let is_within = |at: Option<Instant>, time| at.is_some_and(|at| at.elapsed() < time);
        let (is_held, is_cleaning) = (
            !removable_groups(&reader, 0)?.is_empty(),
            reader.has_sweeps()? || reader.has_doomed()?,
        );
        if is_held && !is_cleaning && !is_within(search.removed_at, NEXT_REMOVAL_PAUSE) {
            if !self.give_up_automatic(lacking_bytes).await? {
                return Ok(is_within(search.removed_at, FREEING_TIME));
            }
            search.removed_at = Some(Instant::now());
        }
        if is_held || is_cleaning && is_within(search.held_at, FREEING_TIME) {
            search.held_at = Some(Instant::now());
        }
        Ok(is_within(search.held_at, FREEING_TIME))
    }
}

#[async_trait]
impl RoomMaker for Volumes {
    async fn make_room(&self, lacking_bytes: u64) -> bool {
        let may_free_more = self.search_room(lacking_bytes).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot remove a snapshot for a call that needs its space");
            false
        });
        if may_free_more {
            tokio::time::sleep(ROOM_POLL_INTERVAL).await;
        }
        may_free_more
    }
}

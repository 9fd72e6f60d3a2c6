//! Counts the bytes that files have allocated and not written, as with fallocate.
//!
//! Such an extent of zeros has no chunk, and takes no space yet. But the application expects that a later
//! write to it succeeds, so the nodes keep that much space free. Each file with such extents has a row with
//! their sum, its *reservation*, and one counter has the total. An operation collects its changes, and writes
//! them at its end. Files of snapshots cannot be written, and reserve nothing.
//!
//! A cluster from before this rule has extents that were never counted. After the upgrade, the leader counts
//! them in the background, in the order of their keys (a *row scan*). Operations meanwhile count only the
//! extents that the scan has passed, and the scan counts what it finds when it gets to the others. Each step
//! of the scan stores its position in the same log entry as its sums. So each extent counts exactly once.

use crate::kv::Pair;
use crate::meta::history::{self, RESERVATIONS_SCAN};
use crate::meta::keys::{self, Counter};
use crate::meta::*;

use super::step::{Fail, Step};

impl Step<'_, '_> {
    /// Counts an extent of a file if it consists of allocated zeros. `rows` is 1 for a new extent, and -1 for
    /// a deleted one. `project` is the number of the file's volume, quota or snapshot.
    pub(super) fn count_reservation(
        &mut self,
        (project, ino): (ProjectId, Ino),
        extent: Extent,
        rows: i64,
    ) -> Result<(), Fail> {
        if extent.source == Source::Zero
            && self.context.level >= RESERVATIONS_LEVEL
            && history::row_scan(self.txn, RESERVATIONS_SCAN)?
                .is_none_or(|scan| keys::extent(ino, extent.end()) < scan.next_key)
        {
            self.change_reservation((project, ino), extent.len, rows)?;
        }
        Ok(())
    }

    /// Counts one row of the table of extents, for the row scan.
    pub(super) fn count_old_reservation(&mut self, (key, coded): &Pair) -> Result<(), Fail> {
        let extent = tables::extent(key, coded)?;
        if extent.source == Source::Zero
            && let Some(file) = self.find(tables::number("an extent", key, 1)?)?
        {
            self.change_reservation((file.project, file.ino), extent.len, 1)?;
        }
        Ok(())
    }

    fn change_reservation(
        &mut self,
        (project, ino): (ProjectId, Ino),
        len: u64,
        rows: i64,
    ) -> Result<(), Fail> {
        let record = self.projects.record(self.txn, project)?;
        if record.is_none_or(|record| record.kind != ProjectKind::Snapshot) {
            let change = self.reserved_bytes.entry(ino).or_default();
            *change = change.saturating_add(rows * i64::try_from(len).unwrap_or(i64::MAX));
        }
        Ok(())
    }

    /// Writes the collected changes.
    pub(super) fn put_reservations(&mut self) -> Result<(), Fail> {
        if self.reserved_bytes.is_empty() {
            return Ok(());
        }
        let mut total = tables::reserved_bytes(self.txn)?;
        for (ino, change) in std::mem::take(&mut self.reserved_bytes) {
            let old = tables::reserved_bytes_of(self.txn, ino)?;
            // This can saturate. A snapshot that is a full copy has files whose extents were never counted.
            // After its removal they no longer count as part of a snapshot, so freeing these extents
            // subtracts them.
            let new = old.saturating_add_signed(change);
            total = total.saturating_sub(old).saturating_add(new);
            self.put_unless_zero(keys::reservation(ino), new)?;
        }
        self.put_unless_zero(keys::counter(Counter::ReservedBytes), total)
    }

    fn put_unless_zero(&mut self, key: Vec<u8>, bytes: u64) -> Result<(), Fail> {
        match bytes {
            0 => self.txn.delete(key.into()),
            _ => self.txn.put(key.into(), value::encode(&bytes)?),
        }
        Ok(())
    }
}

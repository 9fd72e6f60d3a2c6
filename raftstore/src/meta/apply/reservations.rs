//! Counts the bytes that files have allocated and not written. Nodes keep that much space free.
//!
//! After an upgrade, a row scan counts the existing extents in the order of their keys. Operations count only the extents
//! that it has passed, so each one counts exactly once.

use crate::kv::Pair;
use crate::meta::history::{self, RESERVATIONS_SCAN};
use crate::meta::keys::{self, Counter};
use crate::meta::*;

use super::step::{Fail, Step};

impl Step<'_, '_> {
    /// Counts an extent of a file in `project`. `rows` is 1 for a new extent, and -1 for a deleted one.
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
            // A file of a removed snapshot frees extents that have never counted.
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

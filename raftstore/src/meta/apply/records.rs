//! Writes shared records: small named values, such as the settings of alerts and backups, which `apply` does
//! not interpret.
//!
//! A write is a compare-and-swap. It must carry the stored version plus one, and gets EBUSY otherwise. So of
//! two nodes that change a record at the same time, one has to read it again, unless both write the same
//! bytes. A record that was never written has version 0.

use crate::meta::keys::{self, Table};
use crate::meta::{NAME_BYTES_MAX, Refusal, Reply, SHARED_RECORD_BYTES_MAX, SharedRecord, tables, value};

use super::step::{Fail, Step, malformed};

/// Most shared records in a cluster.
const RECORDS_MAX: usize = 64;

pub(super) fn set(step: &mut Step<'_, '_>, name: &str, record: &SharedRecord) -> Result<Reply, Fail> {
    if name.len() > NAME_BYTES_MAX || record.value.len() > SHARED_RECORD_BYTES_MAX {
        return Err(malformed("a shared record or its name is too long"));
    }

    let key = keys::shared_record(name);
    let old: SharedRecord = tables::get(step.txn, "a shared record", &key)?.unwrap_or_default();
    // `apply` does not detect repeats of the cluster's own proposals, which have no session. So a write that
    // has happened already must succeed again. If another write has come in between, the repeat gets EBUSY
    // below, and so cannot undo that write.
    if old == *record {
        return Ok(Reply::Done);
    }
    if record.version.checked_sub(1) != Some(old.version) {
        return Err(Refusal::Busy.into());
    }

    if old.version == 0 {
        let mut rows = tables::prefixed(step.txn, &keys::table(Table::SharedRecord));
        if rows.try_fold(0, |count, row| row.map(|_| count + 1))? >= RECORDS_MAX {
            return Err(Refusal::NoSpace.into());
        }
    }
    step.txn.put(key.into(), value::encode(record)?);
    Ok(Reply::Done)
}

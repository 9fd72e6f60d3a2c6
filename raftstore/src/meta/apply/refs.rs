//! Counts the references of files to chunks, which decide when a chunk is garbage.
//!
//! For each chunk and each file that uses it, one row has the number of bytes that the file's extents refer
//! to (that it *shows*). A chunk is *live* while it has such a row. If a snapshot keeps an extent that its
//! file has lost, the file in the snapshot gets a row, under an inode number of its own. The data of a small
//! write in the log (a *payload*) counts like a chunk, and keeps its part of the journal.
//!
//! An operation collects its changes in [`RefChanges`], and writes their sums at its end. An overwrite or a
//! move of bytes removes an extent and puts parts of it back, and the chunk must not seem dead in between.
//! The events tell this node's chunk store what to fetch or delete. Payloads cause none.
//!
//! The counts stay exact because they change in the same transaction as the extents. If a count would fall
//! below zero, the operation is refused and rolled back. `ChunkDead` alone does not permit a deletion: the
//! node that wrote the chunk may still propose a new reference, so the chunk store also waits until that
//! node's session has ended or has given the chunk up.

use std::collections::BTreeMap;

use crate::meta::types::*;
use crate::meta::{Event, Txn, history, keys, tables, value};

use super::step::{Fail, add};

/// For each chunk and file: by how many bytes the operation has changed the reference.
#[derive(Default)]
pub(super) struct RefChanges(BTreeMap<ChunkId, BTreeMap<Ino, i64>>);

impl RefChanges {
    /// Adds `bytes` to the bytes that `ino` shows of a chunk.
    pub(super) fn change(&mut self, id: ChunkId, ino: Ino, bytes: i64) {
        let delta = self.0.entry(id).or_default().entry(ino).or_default();
        *delta = delta.saturating_add(bytes);
    }

    /// Whether the operation has touched this reference, even if the changes cancel out.
    pub(super) fn has_change(&self, id: ChunkId, ino: Ino) -> bool {
        self.0.get(&id).is_some_and(|files| files.contains_key(&ino))
    }

    /// Writes the changed counts. Sends events for chunks that got their first reference, or a further one,
    /// or lost any.
    pub(super) fn commit(&mut self, txn: &mut Txn<'_>, events: &mut Vec<Event>) -> Result<(), Fail> {
        for (id, files) in std::mem::take(&mut self.0) {
            let mut new_counts = Vec::new();
            let mut adds_or_deletes_row = false;
            let mut had_reference = false;
            let mut has_reference = false;
            let last_ino = files.keys().next_back().copied().unwrap_or_default();
            let has_shrunk = id.payload_index().is_none() && files.values().any(|delta| *delta < 0);
            // A reference that only passes to a snapshot is no new use of the chunk. `split_ino` is `Some`
            // for the inodes of snapshots.
            let has_grown = id.payload_index().is_none()
                && files
                    .iter()
                    .any(|(ino, delta)| *delta > 0 && history::split_ino(*ino).is_none());

            // `had_reference` and `has_reference` cover only the files that this operation has touched.
            for (ino, delta) in files {
                let old = tables::chunk_ref(txn, id, ino)?;
                let new = add("a chunk's count of live bytes", old, delta)?;
                adds_or_deletes_row |= (old == 0) != (new == 0);
                had_reference |= old > 0;
                has_reference |= new > 0;
                if old != new {
                    new_counts.push((ino, new));
                }
            }

            // Other files may refer to the chunk, too. To find that out takes a scan, so it is done only if
            // an event can depend on it. It must happen before the rows change.
            let may_have_event =
                has_shrunk || has_grown || (adds_or_deletes_row && id.payload_index().is_none());
            let was_live = may_have_event && (had_reference || txn.has_prefix(&keys::chunk(id))?);
            for (ino, live_bytes) in new_counts {
                let key = keys::chunk_ref(id, ino).into();
                match live_bytes {
                    0 => txn.delete(key),
                    _ => txn.put(key, value::encode(&live_bytes)?),
                }
            }
            if was_live && has_grown {
                events.push(Event::ChunkShared { id });
            }
            if may_have_event {
                let is_live = has_reference || tables::chunk_is_live_near(txn, id, last_ino)?;
                match (was_live, is_live) {
                    (false, true) => events.push(Event::ChunkAdded { id }),
                    (true, false) => events.push(Event::ChunkDead { id }),
                    (true, true) if has_shrunk => events.push(Event::ChunkShrunk { id }),
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

//! Counts the references of files to chunks.

use std::collections::BTreeMap;

use crate::meta::types::*;
use crate::meta::{Event, Txn, history, keys, tables, value};

use super::step::{Fail, add};

/// Changes of the number of bytes that each file shows of each chunk. They are collected during an operation
/// and written at its end. Otherwise a chunk would seem unused for a moment when an extent is cut or moved.
#[derive(Default)]
pub(super) struct RefChanges(BTreeMap<ChunkId, BTreeMap<Ino, i64>>);

impl RefChanges {
    /// Adds `bytes` to the bytes that `ino` shows of a chunk.
    pub(super) fn change(&mut self, id: ChunkId, ino: Ino, bytes: i64) {
        let delta = self.0.entry(id).or_default().entry(ino).or_default();
        *delta = delta.saturating_add(bytes);
    }

    pub(super) fn has_change(&self, id: ChunkId, ino: Ino) -> bool {
        self.0.get(&id).is_some_and(|files| files.contains_key(&ino))
    }

    /// Writes the changed counts. Sends events for chunks that got their first reference, or a further one, or lost any.
    pub(super) fn commit(&mut self, txn: &mut Txn<'_>, events: &mut Vec<Event>) -> Result<(), Fail> {
        for (id, files) in std::mem::take(&mut self.0) {
            let mut changed = Vec::new();
            let (mut rows_change, mut had_reference, mut has_reference) = (false, false, false);
            let last_ino = files.keys().next_back().copied().unwrap_or_default();
            let has_shrunk = id.payload_index().is_none() && files.values().any(|delta| *delta < 0);
            let has_grown = id.payload_index().is_none()
                && files
                    .iter()
                    .any(|(ino, delta)| *delta > 0 && history::split_ino(*ino).is_none());
            for (ino, delta) in files {
                let old = tables::chunk_ref(txn, id, ino)?;
                let new = add("a chunk's count of live bytes", old, delta)?;
                rows_change |= (old == 0) != (new == 0);
                had_reference |= old > 0;
                has_reference |= new > 0;
                if old != new {
                    changed.push((ino, new));
                }
            }
            let may_have_event = has_shrunk || has_grown || (rows_change && id.payload_index().is_none());
            let was_live = may_have_event && (had_reference || txn.has_prefix(&keys::chunk(id))?);
            for (ino, live_bytes) in changed {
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
                match (
                    was_live,
                    has_reference || tables::chunk_is_live_near(txn, id, last_ino)?,
                ) {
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

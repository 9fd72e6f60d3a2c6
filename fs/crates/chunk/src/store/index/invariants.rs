//! Checks that the store's [`Index`] agrees with itself.
//!
//! The index keeps running sums for each pack (a file of chunks) and for the whole store. A wrong sum would
//! show only much later, as a wrong `df` or a pack that is never deleted. So this check computes all sums
//! again from the single chunks, and compares them. A *shadow* has the counts that a chunk would have without
//! the expiring snapshots.
//!
//! The check visits all chunks, so only the simulation and unit tests turn it on. It then runs after changes
//! of the index. Each constant below is the rule that a failure reports.

use std::collections::BTreeMap;

use raftstore::invariants::{BrokenInvariant, Invariants, broken, require};
use raftstore::meta::ChunkId;

use super::{Index, Location, Pack};

const RECORDS: &str = "Each chunk has blocks of its own among the records of a known pack.";
const PACKS: &str = "Each pack counts its live chunks, and their live, garbage and expiring blocks.";
const TOTALS: &str = "Each total is the sum of the chunks or of their shadows.";
const SHADOWS: &str = "A shadow has the size of its chunk, and more unused blocks.";
const DAMAGED: &str = "The list of damaged chunks has exactly those that are marked as damaged.";
const EMPTY: &str = "Each pack without a live chunk is listed as empty.";

impl Invariants for Index {
    fn check(&self) -> Result<(), BrokenInvariant> {
        let mut chunks: Vec<_> = self.chunks.after(None).collect();

        let damaged = chunks.iter().filter(|(_, at)| at.is_damaged());
        require(
            damaged.map(|(id, _)| id).eq(&self.damaged),
            DAMAGED,
            &self.damaged,
        )?;

        chunks.sort_unstable_by_key(|(_, at)| (at.pack, at.block));
        self.check_records(&chunks)?;
        self.check_shadows()?;
        self.check_packs(&chunks)?;
        self.check_totals(&chunks)
    }

    fn parts(&self) -> usize {
        self.chunks.len() + self.shadows.len() + self.packs.len()
    }
}

impl Index {
    /// Checks that records neither overlap nor reach beyond their pack. `chunks` are sorted by pack and
    /// block.
    fn check_records(&self, chunks: &[(ChunkId, Location)]) -> Result<(), BrokenInvariant> {
        for records in chunks.chunk_by(|(_, a), (_, b)| a.pack == b.pack) {
            let number = records[0].1.pack;
            let pack = self
                .packs
                .get(&number)
                .ok_or_else(|| broken(RECORDS, &records[0]))?;

            // The first block has the pack's header.
            let mut end = 1;
            for (id, at) in records {
                require(at.block() >= end, RECORDS, (id, at))?;
                end = at.block() + at.size().blocks();
            }
            require(end <= 1 + pack.record_blocks, RECORDS, (number, pack, end))?;
        }
        Ok(())
    }

    fn check_shadows(&self) -> Result<(), BrokenInvariant> {
        for (id, shadow) in &self.shadows {
            let chunk = self.get(*id);
            let fits = chunk.is_some_and(|at| {
                shadow.counts.size() == at.size() && shadow.counts.unused_blocks() > at.unused_blocks()
            });
            require(fits, SHADOWS, (id, chunk, shadow))?;
        }
        Ok(())
    }

    fn check_packs(&self, chunks: &[(ChunkId, Location)]) -> Result<(), BrokenInvariant> {
        let mut sums = BTreeMap::<u32, Pack>::new();
        for &(id, at) in chunks {
            let sum = sums.entry(at.pack).or_default();
            sum.live_chunks += 1;
            sum.live_blocks += at.size().blocks();
            sum.inner_garbage_blocks += at.garbage_blocks();
            sum.expiring_blocks += self.shadow(id).map_or(0, |shadow| shadow.expiring_blocks(at));
        }

        for (number, pack) in &self.packs {
            let sum = Pack {
                blocks: pack.blocks,
                record_blocks: pack.record_blocks,
                sealed: pack.sealed,
                ..sums.get(number).copied().unwrap_or_default()
            };
            require(*pack == sum, PACKS, (number, pack, sum))?;

            // Otherwise its file would never be deleted.
            require(pack.live_chunks > 0 || self.empty.contains(number), EMPTY, number)?;
        }
        Ok(())
    }

    fn check_totals(&self, chunks: &[(ChunkId, Location)]) -> Result<(), BrokenInvariant> {
        let total = |name: &str, stored: u64, sum: u64| require(stored == sum, TOTALS, (name, stored, sum));
        total("chunks", self.chunks.len() as u64, chunks.len() as u64)?;

        let saved = chunks.iter().map(|(_, at)| at.saved_blocks_in_use());
        total("saved", self.saved_blocks, saved.sum())?;

        let unmeasured = chunks.iter().map(|(_, at)| u64::from(at.unmeasured_blocks()));
        total("unmeasured", self.unmeasured_blocks, unmeasured.sum())?;

        let expiring = self.packs.values().map(|pack| u64::from(pack.expiring_blocks));
        total("expiring", self.expiring_blocks, expiring.sum())?;

        let shadows = self.shadows.values();
        let unmeasured = shadows.map(|shadow| u64::from(shadow.counts.unmeasured_blocks()));
        total(
            "unmeasured in shadows",
            self.unmeasured_shadow_blocks,
            unmeasured.sum(),
        )
    }
}

#[cfg(test)]
mod tests;

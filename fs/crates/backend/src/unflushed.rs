//! Lets a read see the bytes that were written on this node and are not committed yet.
//!
//! A file's *extents*, the replicated map of where its ranges are stored, show only its committed bytes.
//! `write-behind` keeps the newer ones in memory, in layers: the newest layer takes writes, and older ones
//! wait for their commit. A layer has written pieces, and perhaps a *cut*: the offset at which the file was
//! truncated before these pieces were written.
//!
//! [`Unflushed`] is a view of the layers for the range of one read. The POSIX layer reads the committed
//! bytes, and then calls [`Unflushed::put_over`]. That applies the layers from the oldest to the newest, each
//! with its cut first, so the result is as if the writes and truncations had happened in their order.
//!
//! A layer can commit during a read. So the reader takes this view before it reads the extents: otherwise the
//! layer's bytes could be in neither. The view keeps its pieces, and applying a layer that has committed
//! meanwhile only writes the same bytes again.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;

/// Converts the distance between two offsets of a file into an index of a buffer. Saturates if it does not
/// fit into `usize`.
pub fn index(distance: u64) -> usize {
    usize::try_from(distance).unwrap_or(usize::MAX)
}

/// The parts of `range` outside of all `pieces`, which are offsets and lengths in any order.
pub fn uncovered_ranges(range: Range<u64>, pieces: impl Iterator<Item = (u64, u64)>) -> Vec<Range<u64>> {
    let sorted: BTreeSet<(u64, u64)> = pieces.collect();
    let mut at = range.start;
    let mut gaps = Vec::new();
    for (offset, len) in sorted {
        gaps.push(at..offset.min(range.end));
        at = at.max(offset.saturating_add(len));
    }
    gaps.push(at..range.end);

    // Pieces that touch, overlap, or lie outside of the range have left empty gaps.
    gaps.retain(|gap| !gap.is_empty());
    gaps
}

/// The part of one layer of written bytes that is visible in a range.
#[derive(Debug, Clone, Default)]
pub struct LayerView {
    /// The file was truncated here: nothing of the layers below is visible from this offset on.
    cut: Option<u64>,
    /// Written bytes with their offsets in the file, in ascending order.
    pieces: Vec<(u64, Bytes)>,
}

impl LayerView {
    pub fn new(cut: Option<u64>, pieces: Vec<(u64, Bytes)>) -> Self {
        Self { cut, pieces }
    }
}

/// Written bytes that a read must put over the committed ones.
#[derive(Debug, Clone, Default)]
pub struct Unflushed {
    layers: Vec<LayerView>,
}

impl Unflushed {
    /// `layers` are ordered, oldest first.
    pub fn new(layers: Vec<LayerView>) -> Self {
        Self { layers }
    }

    /// Whether no layer exists, so that the committed bytes are all that a read needs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    /// The offset from which an uncommitted truncation hides the committed bytes. At most `end`.
    #[must_use]
    pub fn committed_end(&self, end: u64) -> u64 {
        let cuts = self.layers.iter().filter_map(|layer| layer.cut);
        cuts.fold(end, u64::min)
    }

    /// Whether the newest layer alone covers all of `start..end`, so that no committed bytes are needed.
    /// Older layers are not examined, so false only means that the caller must read the committed bytes.
    #[must_use]
    pub fn covers(&self, start: u64, end: u64) -> bool {
        let Some(newest) = self.layers.last() else {
            return start >= end;
        };

        let mut at = start;
        for (offset, data) in &newest.pieces {
            if *offset > at {
                break;
            }
            at = at.max(offset + data.len() as u64);
        }
        at >= end
    }

    /// Offset and length of each written piece.
    pub fn written(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let pieces = self.layers.iter().flat_map(|layer| &layer.pieces);
        pieces.map(|(offset, data)| (*offset, data.len() as u64))
    }

    /// Puts the written bytes over `data`, whose first byte is at offset `start` of the file.
    pub fn put_over(&self, start: u64, data: &mut [u8]) {
        for layer in &self.layers {
            if let Some(cut) = layer.cut {
                let from = index(cut.saturating_sub(start)).min(data.len());
                data[from..].fill(0);
            }

            // A piece can begin before `data`, and end after it.
            for (offset, piece) in &layer.pieces {
                let skipped = index(start.saturating_sub(*offset)).min(piece.len());
                let at = index(offset.saturating_sub(start)).min(data.len());
                let len = (piece.len() - skipped).min(data.len() - at);
                data[at..at + len].copy_from_slice(&piece[skipped..skipped + len]);
            }
        }
    }
}

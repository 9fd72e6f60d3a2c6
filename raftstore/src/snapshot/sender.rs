//! The sending side of a Raft snapshot: turns a consistent view of the metadata into numbered frames, for a
//! node that cannot catch up from the log.
//!
//! One scan reads all rows in the order of their keys. The sender yields a header, then frames with as many
//! rows as fit, and last the numbers of all rows and bytes (the *totals*), by which the receiver knows that
//! it has everything. Where a frame ends depends only on the rows, so nodes with the same state produce the
//! same frames.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::SnapshotError;
use super::frame::{SnapshotFrame, Totals, fits, pair_bytes};
use crate::kv::{Pair, Read, STORE_PREFIX, Scan};
use crate::raft::SnapshotMeta;

/// Returns a snapshot's frames in order. The iterator blocks on the device, and needs memory for one frame.
/// It ends after an error of the engine, without an end frame, so the receiver cannot take a part for the
/// whole.
pub struct SnapshotSender {
    stage: Stage,
    scan: Scan<'static>,
    /// A pair that did not fit into the last frame. It begins the next one.
    left_over: Option<Pair>,
    /// Number of the next frame.
    number: u32,
    totals: Totals,
}

/// What the sender yields next. `Pairs` includes the end frame.
enum Stage {
    Header(Box<SnapshotMeta>),
    Pairs,
    Done,
}

impl SnapshotSender {
    /// `read` must be a frozen view, and `meta` the log position of that same view. Then entries that are
    /// applied during the transfer do not show in the frames.
    pub(super) fn new(meta: &SnapshotMeta, read: Arc<dyn Read>) -> Self {
        // Skip the keys that begin with `STORE_PREFIX`. They describe this node's own store and are not
        // replicated. The receiver needs only the last log id and the membership, which are in the header.
        let range = (Bound::Included(vec![STORE_PREFIX + 1]), Bound::Unbounded);
        Self {
            stage: Stage::Header(Box::new(meta.clone())),
            scan: read.scan_owned(range, false),
            left_over: None,
            number: 0,
            totals: Totals::default(),
        }
    }

    /// Returns `None` after the end frame. An error leaves the stage at `Done`, so nothing follows it.
    fn next_frame(&mut self) -> Result<Option<SnapshotFrame>, SnapshotError> {
        match std::mem::replace(&mut self.stage, Stage::Done) {
            Stage::Header(meta) => {
                self.stage = Stage::Pairs;
                Ok(Some(SnapshotFrame::Header(meta)))
            }
            Stage::Pairs => {
                let pairs = self.next_pairs()?;
                if pairs.is_empty() {
                    return Ok(Some(SnapshotFrame::End(self.totals)));
                }
                self.stage = Stage::Pairs;
                Ok(Some(SnapshotFrame::Pairs(pairs)))
            }
            Stage::Done => Ok(None),
        }
    }

    /// The pairs of the next frame: at least one, however large it is, or none at the end of the scan.
    fn next_pairs(&mut self) -> Result<Vec<Pair>, SnapshotError> {
        let mut pairs = Vec::new();
        let mut bytes = 0;
        while let Some(pair) = self
            .left_over
            .take()
            .map(Ok)
            .or_else(|| self.scan.next())
            .transpose()?
        {
            bytes += pair_bytes(&pair);
            if !pairs.is_empty() && !fits(bytes) {
                self.left_over = Some(pair);
                break;
            }
            self.totals.add(&pair);
            pairs.push(pair);
        }
        Ok(pairs)
    }
}

impl Iterator for SnapshotSender {
    type Item = Result<Bytes, SnapshotError>;

    fn next(&mut self) -> Option<Self::Item> {
        let frame = self
            .next_frame()
            .transpose()?
            .and_then(|frame| frame.encode(self.number));
        self.number += 1;
        Some(frame)
    }
}

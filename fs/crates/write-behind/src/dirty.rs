//! A [`Layer`]: a set of uncommitted writes and truncations of one file, reduced to their effect.
//!
//! Later bytes replace earlier ones in memory, so a page that a database overwrites a hundred times commits
//! once. Any sequence of writes and truncations reduces to one truncation, at the smallest size, followed by
//! ranges that do not overlap. A truncation drops the ranges beyond its size at once, so all remaining ranges
//! lie on top of it. The file's size is no part of a layer: the inode has it. A later, larger truncation
//! drops the ranges beyond its size too, but need not be kept: all bytes beyond the smallest size read as
//! zeros unless a range covers them.
//!
//! `dirty_file.rs` stacks the layers of a file over its committed contents. [`runs`] joins the ranges of a
//! layer for their commit.

use std::collections::BTreeMap;

use bramble_backend::{LayerView, index};
use bytes::{Bytes, BytesMut};

/// Estimated memory for a range, in addition to its bytes.
pub(super) const RANGE_OVERHEAD_BYTES: usize = 128;
/// Estimated memory for the record of one change in the mount log, also while that log is being shortened.
/// The mount log is memory that outlives this process. It keeps each uncommitted change, so that a restarted
/// daemon can continue the mount.
const RECORD_BYTES: usize = 1024;

/// Changes of a file's contents: first a truncation (the *cut*), then writes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Layer {
    /// The file was truncated here: nothing of the layers below is visible from this offset on.
    cut: Option<u64>,
    /// Written bytes by offset. They do not overlap.
    ranges: BTreeMap<u64, Bytes>,
    /// The sum of the lengths in `ranges`.
    bytes: usize,
    /// Estimated memory for all changes, also for the replaced ones. Replacing bytes does not free their
    /// memory: the mount log keeps them until the commit, and what remains of a range keeps its whole buffer.
    pub(super) logged_bytes: usize,
}

impl Layer {
    pub(super) fn is_empty(&self) -> bool {
        self.cut.is_none() && self.ranges.is_empty()
    }

    /// Estimated memory for the changes that are still visible. The cut counts like a range without bytes.
    /// The check of quotas also uses this as a bound of what the layer adds.
    pub(super) fn cost_bytes(&self) -> usize {
        self.bytes + (self.ranges.len() + usize::from(self.cut.is_some())) * RANGE_OVERHEAD_BYTES
    }

    pub(super) fn cut(&self) -> Option<u64> {
        self.cut
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        self.ranges.iter().map(|(offset, data)| (*offset, data))
    }

    /// The total length of the ranges, without any overhead or replaced bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn range_count(&self) -> usize {
        self.ranges.len()
    }

    /// Whether no two ranges overlap, and `bytes` is their sum.
    pub(super) fn is_consistent(&self) -> bool {
        let mut end = 0;
        let mut bytes = 0;
        for (offset, data) in self.ranges() {
            if offset < end {
                return false;
            }
            end = offset + data.len() as u64;
            bytes += data.len();
        }
        bytes == self.bytes
    }

    pub(super) fn write(&mut self, offset: u64, data: Bytes) {
        if data.is_empty() {
            return;
        }
        self.clear(offset, offset + data.len() as u64);
        self.bytes += data.len();
        self.logged_bytes += data.len() + RECORD_BYTES;
        self.ranges.insert(offset, data);
    }

    pub(super) fn truncate(&mut self, size: u64) {
        self.clear(size, u64::MAX);
        self.logged_bytes += RECORD_BYTES;
        self.cut = Some(self.cut.map_or(size, |cut| cut.min(size)));
    }

    /// Adds the changes of a later layer. Its cut comes first, because its ranges lie on top of that cut.
    pub(super) fn absorb(&mut self, later: Self) {
        let logged_bytes = self.logged_bytes + later.logged_bytes;
        if let Some(size) = later.cut {
            self.truncate(size);
        }
        for (offset, data) in later.ranges {
            self.write(offset, data);
        }
        // The calls above have counted the later layer's changes again, but the mount log has no new records.
        self.logged_bytes = logged_bytes;
    }

    /// Drops the written bytes in `start..end`. A range that reaches beyond keeps its outer parts.
    fn clear(&mut self, start: u64, end: u64) {
        // The ranges do not overlap, so only the last one before `start` can reach into the interval.
        let before = self.ranges.range(..start).next_back().map(|(offset, _)| *offset);
        let inside = self.ranges.range(start..end).map(|(offset, _)| *offset);
        let touched: Vec<u64> = before.into_iter().chain(inside).collect();

        for offset in touched {
            let Some(data) = self.ranges.get(&offset).cloned() else {
                continue;
            };
            let data_end = offset + data.len() as u64;
            if data_end <= start {
                continue;
            }

            self.ranges.remove(&offset);
            self.bytes -= data.len();
            let mut keep = |from: u64, to: u64| {
                if from < to {
                    let part = data.slice(index(from - offset)..index(to - offset));
                    self.bytes += part.len();
                    self.ranges.insert(from, part);
                }
            };
            keep(offset, start.min(data_end));
            keep(end.max(offset), data_end);
        }
    }

    /// The ranges that overlap `start..end`, and the cut if it lies before `end`. The ranges are not clipped,
    /// so they can reach beyond both ends.
    pub(super) fn view(&self, start: u64, end: u64) -> LayerView {
        let end = end.max(start);
        let before = self.ranges.range(..start).next_back();
        let pieces = before
            .into_iter()
            .chain(self.ranges.range(start..end))
            .filter(|(offset, data)| **offset + data.len() as u64 > start)
            .map(|(offset, data)| (*offset, data.clone()))
            .collect();
        LayerView::new(self.cut.filter(|cut| *cut < end), pieces)
    }
}

/// Joins ranges that touch each other into *runs* of at most `bytes_max`, each with its offset. Splits longer
/// ranges. `ranges` must be sorted by offset. Copies bytes only if it joins ranges.
pub(super) fn runs<'a>(
    ranges: impl Iterator<Item = (u64, &'a Bytes)>,
    bytes_max: usize,
) -> Vec<(u64, Bytes)> {
    let mut runs = Vec::new();
    let mut parts: Vec<Bytes> = Vec::new();
    let mut start = 0;
    let mut len = 0;
    for (mut offset, data) in ranges {
        let mut data = data.clone();
        while !data.is_empty() {
            // A gap, or a full run, begins a new run.
            if start + len as u64 != offset || len >= bytes_max {
                runs.extend(join(start, &mut parts));
                start = offset;
                len = 0;
            }

            let part = data.split_to(data.len().min(bytes_max - len));
            offset += part.len() as u64;
            len += part.len();
            parts.push(part);
        }
    }
    runs.extend(join(start, &mut parts));
    runs
}

/// Empties `parts` into one run that begins at `start`. `None` if there are no parts.
fn join(start: u64, parts: &mut Vec<Bytes>) -> Option<(u64, Bytes)> {
    if parts.len() < 2 {
        return Some((start, parts.pop()?));
    }
    let mut run = BytesMut::with_capacity(parts.iter().map(Bytes::len).sum());
    for part in parts.drain(..) {
        run.extend_from_slice(&part);
    }
    Some((start, run.freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_ranges_become_runs_of_bounded_length() {
        let ranges: Vec<(u64, Bytes)> = vec![
            (0, Bytes::from_static(b"abc")),
            (3, Bytes::from_static(b"defgh")),
            (10, Bytes::from_static(b"z")),
        ];
        let found = runs(ranges.iter().map(|(offset, data)| (*offset, data)), 4);
        let expected: Vec<(u64, Bytes)> = vec![
            (0, Bytes::from_static(b"abcd")),
            (4, Bytes::from_static(b"efgh")),
            (10, Bytes::from_static(b"z")),
        ];
        assert_eq!(found, expected);
    }
}

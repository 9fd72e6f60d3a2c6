//! Invariant 3: a loss leaves a moment of the writer, and no change passes the bytes of a closed file.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};

use super::changes::{ByteEdit, Change};
use super::history::{BranchHistory, is_mixture};
use super::state::{BranchState, FileId};

/// Checks of states that lack the writer's last changes. Without any, the runs would not test the order.
static PARTIAL_STATES: AtomicU64 = AtomicU64::new(0);
static EARLIER_MOMENTS: AtomicU64 = AtomicU64::new(0);

pub type FoundBytes<'a> = BTreeMap<FileId, &'a [u8]>;

pub fn checked_orders() -> [(String, u64); 2] {
    [
        ("orders of partial states", &PARTIAL_STATES),
        ("exact earlier moments", &EARLIER_MOMENTS),
    ]
    .map(|(name, count)| (name.to_owned(), count.load(Ordering::Relaxed)))
}

/// The numbers are versions.
#[derive(Default)]
pub struct OrderRecord {
    /// The files that may count as those of a database. Their overwrites can stay behind.
    page_files: BTreeMap<usize, Vec<FileId>>,
    /// Truncations of committed bytes.
    cuts: Vec<(usize, FileId)>,
    /// When the last fsync of each file has begun.
    last_syncs: BTreeMap<FileId, usize>,
}

impl BranchHistory {
    /// Call this after the newest version was added.
    pub(super) fn note_order(&mut self, change: &Change, path: &str, page_files: Vec<FileId>) {
        let version = self.versions.len() - 1;
        self.order.page_files.insert(version, page_files);
        let (Change::Edit(ByteEdit::Empty | ByteEdit::SetLen(_)), Some(id)) =
            (change, self.newest().resolve(path))
        else {
            return;
        };
        // Each of these versions may be the committed one.
        let committed = &self.versions[self.oldest_bytes(self.synced, version - 1, id)..version];
        let length = |state: &BranchState| state.0.get(&id).map_or(0, |inode| inode.bytes.len());
        if committed
            .iter()
            .all(|state| length(self.newest()) < length(state))
        {
            self.order.cuts.push((version, id));
        }
    }

    pub(super) fn begin_sync(&mut self, id: FileId) {
        self.order.last_syncs.insert(id, self.returned);
    }

    fn has_pages(&self, version: usize, id: FileId) -> bool {
        self.order
            .page_files
            .get(&version)
            .is_some_and(|files| files.contains(&id))
    }

    fn is_synced_since(&self, version: usize, id: FileId) -> bool {
        self.order.last_syncs.get(&id).is_some_and(|at| *at >= version)
    }

    fn is_within(&self, versions: RangeInclusive<usize>, id: FileId, bytes: &[u8]) -> bool {
        let last = (*versions.end()).min(self.versions.len() - 1);
        is_mixture(bytes, 0..usize::MAX, &self.versions[*versions.start()..=last], id)
    }

    /// Checks the bytes that were `found` beside the names of `version`. `has_names_of` is given if all files were small.
    pub(super) fn check_order(
        &self,
        version: usize,
        found: &FoundBytes<'_>,
        has_names_of: Option<&impl Fn(usize) -> bool>,
    ) -> Result<(), String> {
        let newest = self.versions.len() - 1;
        for &(cut, id) in self.order.cuts.iter().filter(|(cut, _)| *cut > self.synced) {
            let is_committed = |bytes: &&[u8]| !self.is_within(self.synced..=cut - 1, id, bytes);
            if !found.get(&id).is_some_and(is_committed) || self.is_synced_since(cut, id) {
                continue;
            }
            for (other, bytes) in found {
                // A node drops the bytes of a file that it has removed.
                let closed = self.oldest_bytes(self.synced, cut, *other);
                if self.newest().links(*other) > 0 && !self.is_at_least(closed, *other, bytes) {
                    return Err(format!(
                        "the truncation of version {cut} has passed closed bytes of {other}"
                    ));
                }
            }
        }
        let is_partial = version < newest
            || found
                .iter()
                .any(|(id, bytes)| !self.is_at_least(newest, *id, bytes));
        PARTIAL_STATES.fetch_add(is_partial.into(), Ordering::Relaxed);
        let Some(has_names_of) = has_names_of else {
            return Ok(());
        };
        let is_moment = |moment: usize| {
            found.iter().all(|(id, bytes)| {
                // A commit can come in the middle of the next call.
                let has_pages = self.has_pages(moment, *id) || self.has_pages(moment + 1, *id);
                let first = if has_pages { self.synced } else { moment };
                let last = if self.is_synced_since(moment, *id) {
                    newest
                } else {
                    moment + 1
                };
                self.is_within(first..=last, *id, bytes)
            })
        };
        if !(self.synced..=newest).any(|moment| has_names_of(moment) && is_moment(moment)) {
            return Err("the files are small, but show no moment of their writer".to_owned());
        }
        EARLIER_MOMENTS.fetch_add(is_partial.into(), Ordering::Relaxed);
        Ok(())
    }
}

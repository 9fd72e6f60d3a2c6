//! The versions of a branch in one round, and what a loss may leave of them. The rules are those of docs/SEMANTICS.md.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use rustix::fs::RenameFlags;

use super::changes::{ByteEdit, Change};
use super::order::{FoundBytes, OrderRecord};
use super::state::{BranchState, FileId, ListedFile, Listing, TOP, differences};
use crate::os::HostId;

/// If the names of one version survive, so do the bytes that a file had in another: it was synced, closed, renamed or linked.
struct CarriedBytes {
    names_version: usize,
    bytes_version: usize,
    id: FileId,
}

/// The numbers are indexes of `versions`.
#[derive(Default)]
pub struct BranchHistory {
    /// The call that makes the last one may not have returned.
    pub versions: Vec<BranchState>,
    /// The last version whose call has returned.
    pub returned: usize,
    /// No loss can take this version.
    pub synced: usize,
    /// The same for its names and attributes.
    pub synced_names: usize,
    carried_bytes: Vec<CarriedBytes>,
    /// The last append or copy of each file whose result depends on unsynced bytes. A loss can give it other contents.
    derived: BTreeMap<FileId, usize>,
    /// The last version that a loss has left.
    pub after_loss: usize,
    /// Observations that only a loss can explain. The writer must then get an error.
    pub needs_loss: Vec<String>,
    /// The node that has made each version.
    writers: BTreeMap<usize, HostId>,
    pub(super) order: OrderRecord,
}

/// Whether each byte of `found`, and its length, is that of `range` in one of the `versions` of a file.
pub fn is_mixture(found: &[u8], range: Range<usize>, versions: &[BranchState], id: FileId) -> bool {
    let mut contents = Vec::from_iter(versions.iter().filter_map(|state| Some(&state.0.get(&id)?.bytes)));
    contents.dedup_by(|one, other| Arc::ptr_eq(one, other));
    let parts = contents
        .iter()
        .map(|bytes| &bytes[range.start.min(bytes.len())..range.end.min(bytes.len())]);
    let parts = Vec::from_iter(parts);
    let is_known = |(at, byte): (usize, &u8)| parts.iter().any(|part| part.get(at).unwrap_or(&0) == byte);
    parts.contains(&found)
        || (parts.iter().any(|part| part.len() <= found.len())
            && parts.iter().any(|part| part.len() >= found.len())
            && found.iter().enumerate().all(is_known))
}

impl BranchHistory {
    pub fn new(mut state: BranchState) -> Self {
        let named = BTreeSet::from_iter(state.paths().into_values().chain([TOP]));
        state.0.retain(|id, _| named.contains(id));
        Self {
            versions: vec![state],
            ..Self::default()
        }
    }

    pub fn newest(&self) -> &BranchState {
        self.versions.last().unwrap()
    }

    /// Adds the version that a call is about to make. Returns false if the change is impossible. The `page_files` are open, and
    /// have had an fsync.
    pub fn begin(&mut self, writer: HostId, path: &str, change: &Change, page_files: Vec<FileId>) -> bool {
        let Some(state) = change.apply(self.newest(), path) else {
            return false;
        };
        let (version, id) = (self.versions.len(), |path| state.resolve(path).unwrap());
        match change {
            Change::RenameTo(to, RenameFlags::EXCHANGE) => {
                self.carry(version, version, id(path));
                self.carry(version, version, id(to));
            }
            Change::RenameTo(to, _) | Change::LinkTo(to) => self.carry(version, version, id(to)),
            Change::Edit(ByteEdit::Append(_)) if self.is_dirty(id(path)) => {
                _ = self.derived.insert(id(path), version)
            }
            Change::Edit(ByteEdit::Copy { source, .. }) if self.is_dirty(id(source)) => {
                self.derived.insert(id(path), version);
            }
            _ => {}
        }
        self.versions.push(state);
        self.writers.insert(version, writer);
        self.note_order(change, path, page_files);
        true
    }

    fn carry(&mut self, names_version: usize, bytes_version: usize, id: FileId) {
        self.carried_bytes.push(CarriedBytes {
            names_version,
            bytes_version,
            id,
        });
    }

    /// The close of a file has returned, whose last edit has made this version. No later change passes these bytes. With
    /// `is_large`, that edit had too many bytes to stay pending.
    pub fn note_close(&mut self, id: FileId, edited: usize, is_large: bool) {
        if !self.newest().has_name(id) {
            return;
        }
        if is_large && edited == self.returned {
            self.synced_names = self.returned;
            self.carry(self.returned, edited, id);
        } else {
            self.carry(self.returned + 1, edited, id);
        }
    }

    pub fn note_return(&mut self) {
        self.returned = self.versions.len() - 1;
    }

    /// An fsync has covered the names, the closed files, and the bytes of `file`.
    pub fn note_sync(&mut self, file: Option<FileId>) {
        self.synced_names = self.returned;
        for carried in &mut self.carried_bytes {
            carried.names_version = carried.names_version.min(self.returned);
        }
        if let Some(id) = file {
            self.carry(self.returned, self.returned, id);
        }
    }

    /// An fsync has covered everything, and has reported no loss.
    pub fn note_full_sync(&mut self) {
        if let Some(observation) = self.needs_loss.first() {
            panic!("invariants 2 and 4: fsync reports no loss, but {observation}");
        }
        (self.synced, self.synced_names) = (self.returned, self.returned);
    }

    /// The nodes that have made the versions after this one.
    pub fn writers_after(&self, version: usize) -> BTreeSet<HostId> {
        self.writers.range(version + 1..).map(|(_, host)| *host).collect()
    }

    /// The oldest version that can have the committed bytes of a file, once the names of `names_version` are committed.
    pub fn oldest_bytes(&self, synced: usize, names_version: usize, id: FileId) -> usize {
        let carried = self
            .carried_bytes
            .iter()
            .filter(|carried| carried.id == id && carried.names_version <= names_version);
        carried
            .map(|carried| carried.bytes_version)
            .fold(synced, usize::max)
    }

    pub fn is_dirty(&self, id: FileId) -> bool {
        let mut contents = self.versions[self.synced..]
            .iter()
            .filter_map(|state| Some(&state.0.get(&id)?.bytes));
        contents
            .next()
            .is_some_and(|first| contents.any(|later| !Arc::ptr_eq(first, later)))
    }

    pub fn is_derived_after(&self, version: usize, id: FileId) -> bool {
        self.derived.get(&id).is_some_and(|at| *at > version)
    }

    /// Whether no loss can give `path` to another file.
    pub fn has_synced_name(&self, path: &str) -> bool {
        let id = self.newest().resolve(path);
        self.versions[self.synced..]
            .iter()
            .all(|state| state.resolve(path) == id)
    }

    /// The state that a loss or a snapshot has left: the names of one version, with the bytes that they promise. With
    /// `is_small`, the writer's node has never had more bytes than one batch carries.
    pub fn explain(&self, what: &str, found: &Listing, is_small: bool) -> BranchState {
        let mut failure = "no version since the last fsync has its names and attributes".to_owned();
        let without_bytes =
            |(path, file): (&String, &ListedFile)| (path.clone(), file.mode, file.links, file.xattr.clone());
        let has_names_of = |version: usize| {
            let listing = self.versions[version].listing();
            listing
                .iter()
                .map(without_bytes)
                .eq(found.iter().map(without_bytes))
        };
        for version in (self.synced_names..self.versions.len())
            .rev()
            .filter(|version| has_names_of(*version))
        {
            let mut state = self.versions[version].clone();
            let paths = state.paths();
            if let Some((path, _)) = paths
                .iter()
                .find(|(path, id)| !self.may_have(version, **id, &found[*path].bytes))
            {
                failure = format!("{path} lacks the bytes of its last fsync, close, rename or link");
                continue;
            }
            let bytes = FoundBytes::from_iter(paths.iter().map(|(path, id)| (*id, &found[path].bytes[..])));
            if let Err(wrong) = self.check_order(version, &bytes, is_small.then_some(&has_names_of)) {
                failure = wrong;
                continue;
            }
            // Nobody can tell what is left of a removed file.
            state
                .0
                .retain(|id, _| paths.values().any(|named| named == id) || !self.is_dirty(*id));
            for (path, id) in paths {
                // Equal bytes stay shared with the earlier versions.
                if state.0[&id].bytes != found[&path].bytes {
                    state.edit(id).bytes = found[&path].bytes.clone();
                }
            }
            return state;
        }
        panic!(
            "invariants 2 and 3: {what}: {failure}{}",
            differences(found, &self.newest().listing())
        );
    }

    fn may_have(&self, names_version: usize, id: FileId, bytes: &[u8]) -> bool {
        self.is_at_least(self.oldest_bytes(self.synced, names_version, id), id, bytes)
    }

    /// Whether these bytes of a file need no version before `oldest`.
    pub(super) fn is_at_least(&self, oldest: usize, id: FileId, bytes: &[u8]) -> bool {
        self.is_derived_after(oldest, id) || is_mixture(bytes, 0..usize::MAX, &self.versions[oldest..], id)
    }

    /// Continues with the state that the writer has found.
    pub fn settle(&mut self, state: BranchState, has_loss: bool) {
        self.versions.push(state);
        self.note_return();
        if has_loss {
            self.needs_loss.clear();
            self.after_loss = self.returned;
        }
        self.note_full_sync();
    }
}

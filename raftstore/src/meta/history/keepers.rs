//! Tells whether the bytes of a chunk would still be needed if all snapshots that expire were gone.
//!
//! A snapshot that Bramble has taken by itself, as on a schedule, *expires*: it can be removed early if a
//! write needs its space, so `df` offers that space as free. The caller says which these are. Other snapshots
//! are *lasting*. To count the space, the chunk store asks for each reference to a chunk what keeps it in
//! use: its [`Keeper`].
//!
//! A snapshot copies nothing. When a row changes, `apply` saves the old version under the newest snapshot's
//! number, and the chunk reference of a saved extent names only that snapshot. But older snapshots of the
//! same volume can show the version, too: all that have the file, back to the row's previous saved version.
//! The bytes last if one of these snapshots lasts.
//!
//! In doubt, the answer errs towards lasting, so that `df` offers no space that cannot be freed. An answer
//! can still be out of date, because the rows may change while they are read. That only makes a count of
//! space wrong: no chunk is deleted because of a keeper.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{HistoryKind, HistoryPoint, VersionOrder, last_project, split_ino, versions};
use crate::kv::KvError;
use crate::meta::keys::{self, Table};
use crate::meta::tables::prefixed;
use crate::meta::{Extent, Ino, ProjectId, Reader, value};

/// Most entries in `Keepers::known_files`.
const KNOWN_FILES_MAX: usize = 1024;

/// The numbers of the oldest and the newest snapshot of one history (the snapshots of one volume) that show
/// some bytes. These bytes become free when all snapshots of the history from `first` to `last` are gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotSpan {
    pub first: ProjectId,
    pub last: ProjectId,
}

impl SnapshotSpan {
    #[must_use]
    pub fn of_one(snapshot: ProjectId) -> Self {
        Self {
            first: snapshot,
            last: snapshot,
        }
    }
}

/// What keeps some bytes of a chunk in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keeper {
    /// A file outside of snapshots.
    File,
    /// A snapshot that does not expire.
    LastingSnapshot,
    /// Only snapshots that expire, or that have been removed.
    Expiring(SnapshotSpan),
}

/// The list of snapshots at one moment, from which the keepers are computed. It is out of date after
/// [`Event::Snapshots`](crate::meta::Event::Snapshots).
pub struct Keepers {
    reader: Reader,
    /// For each snapshot, all snapshots of its volume, oldest first. This includes removed ones whose saved
    /// rows are not cleaned up yet.
    histories: BTreeMap<ProjectId, Arc<[HistoryPoint]>>,
    lasting: BTreeSet<ProjectId>,
    /// The expiring snapshots that are full copies after all, and so have inodes of their own. That is rare.
    expiring_copies: BTreeSet<ProjectId>,
    /// Caches [`Keepers::last_without`], because each chunk of a database names the same few files.
    known_files: Mutex<BTreeMap<(Ino, HistoryKind), Option<ProjectId>>>,
}

impl Keepers {
    /// `expiring` has the numbers of the snapshots that expire. The snapshot that a running clone has taken
    /// for itself has no name, and counts as expiring, too.
    pub fn read(reader: &Reader, expiring: &BTreeSet<ProjectId>) -> Result<Self, KvError> {
        let mut histories = BTreeMap::new();
        for pair in prefixed(reader.kv(), &keys::table(Table::History)) {
            let points: Vec<HistoryPoint> = value::decode("a history", &pair?.1)?;
            let points: Arc<[HistoryPoint]> = points.into();
            for point in points.iter() {
                histories.insert(point.snapshot, Arc::clone(&points));
            }
        }

        let mut lasting = BTreeSet::new();
        let mut expiring_copies = BTreeSet::new();
        for snapshot in reader.snapshots(None)? {
            if !expiring.contains(&snapshot.project) {
                lasting.insert(snapshot.project);
            } else if split_ino(snapshot.root).is_none() {
                expiring_copies.insert(snapshot.project);
            }
        }

        Ok(Self {
            reader: reader.clone(),
            histories,
            lasting,
            expiring_copies,
            known_files: Mutex::default(),
        })
    }

    /// Whether a snapshot that was lasting in the `earlier` list is not lasting in this one. The rows that it
    /// showed can then have other keepers.
    #[must_use]
    pub fn has_lost_lasting(&self, earlier: &Self) -> bool {
        !earlier.lasting.is_subset(&self.lasting)
    }

    /// Whether the snapshot with this number exists, and does not expire.
    #[must_use]
    pub fn is_lasting(&self, snapshot: ProjectId) -> bool {
        self.lasting.contains(&snapshot)
    }

    /// The keeper of all bytes of a chunk reference, which names the file `ino`. This does not look at single
    /// extents, so it can name too many snapshots, but never too few.
    pub fn of_file(&self, ino: Ino) -> Result<Keeper, KvError> {
        // The reference of a saved extent has the snapshot's number in the high bits of its inode number.
        if let Some((snapshot, ino)) = split_ino(ino) {
            return Ok(self.of_saved_row(ino, snapshot, self.last_without(ino, snapshot)?));
        }
        if !self.expiring_copies.is_empty()
            && let Some(file) = self.reader.inode(ino)?
            && self.expiring_copies.contains(&file.project)
        {
            return Ok(Keeper::Expiring(SnapshotSpan::of_one(file.project)));
        }
        Ok(Keeper::File)
    }

    /// The exact keeper of one of the file's [own extents](Reader::own_extents).
    pub fn of_extent(&self, file: Ino, extent: &Extent) -> Result<Keeper, KvError> {
        let Some((snapshot, ino)) = split_ino(file) else {
            return self.of_file(file);
        };
        let row = keys::extent(ino, extent.end());
        let oldest = HistoryKind::of(snapshot).numbers().start;
        let earlier_versions = (
            std::ops::Bound::Included(keys::saved_row(&row, oldest)),
            std::ops::Bound::Excluded(keys::saved_row(&row, snapshot)),
        );
        let previous = self.reader.kv().scan(earlier_versions, true).next().transpose()?;
        let previous = previous.map(|(key, _)| last_project(&key)).transpose()?;
        Ok(self.of_saved_row(ino, snapshot, previous))
    }

    /// The newest snapshot in the history of `snapshot` that was taken before the inode existed. The inode's
    /// number alone does not tell, because nodes reserve numbers long before they use them.
    fn last_without(&self, ino: Ino, snapshot: ProjectId) -> Result<Option<ProjectId>, KvError> {
        let kind = HistoryKind::of(snapshot);
        if let Some(known) = self.known_files.lock().get(&(ino, kind)) {
            return Ok(*known);
        }

        let mut versions = versions(
            self.reader.kv(),
            &keys::inode(ino),
            kind.numbers().start,
            VersionOrder::OldestFirst,
        );
        let last = match versions.next().transpose()? {
            // The oldest version says that the inode did not exist at the time of this snapshot.
            Some((number, None)) => Some(number),
            _ => None,
        };

        let mut known = self.known_files.lock();
        if known.len() >= KNOWN_FILES_MAX {
            known.clear();
        }
        known.insert((ino, kind), last);
        Ok(last)
    }

    /// The keeper of a row of `ino` that is saved under the number `saved_under`. The snapshots up to
    /// `previous` show an older version of the row, or none.
    fn of_saved_row(&self, ino: Ino, saved_under: ProjectId, previous: Option<ProjectId>) -> Keeper {
        let Some(history) = self.histories.get(&saved_under) else {
            // The snapshot is newer than this list, so it is not known to expire.
            return Keeper::LastingSnapshot;
        };

        let showing = history.iter().filter(|point| {
            !point.is_removed
                && point.snapshot <= saved_under
                && Some(point.snapshot) > previous
                && ino < point.next_ino
        });

        let mut span = None;
        for point in showing {
            if self.lasting.contains(&point.snapshot) {
                return Keeper::LastingSnapshot;
            }
            span.get_or_insert(SnapshotSpan::of_one(point.snapshot)).last = point.snapshot;
        }
        // Without a span, only removed snapshots had the row, and its deletion is under way.
        Keeper::Expiring(span.unwrap_or(SnapshotSpan::of_one(saved_under)))
    }
}

//! Which version of each directory's listing the kernel has cached, and where each listing ends.
//!
//! The kernel itself compares only mtime, and programs can set that. So the node compares versions, under the
//! directory's lease: at each opendir, and for an open directory whenever the kernel asks for its attributes.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use raftstore::clock::Timestamp;
use raftstore::meta::{Ino, Inode, ROOT_INO};

use super::OpenCache;

/// A directory with more entries is not cached: after a listing from its cache, the kernel asks for the attributes
/// of each entry alone.
const CACHED_ENTRIES_MAX: u64 = 64;
/// Closed directories that are remembered. The kernel reads the others again.
const CLOSED_MAX: usize = 4096;

/// The count of changes, the time of the last one, and the target of `..`. A count can come twice if a session is
/// lost with uncommitted changes.
type ListingVersion = (u64, Timestamp, Ino);

fn version(directory: &Inode) -> ListingVersion {
    (directory.data_version, directory.contents_time, directory.parent)
}

/// The entries that the kernel has received since it last dropped a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReceivedEntries {
    None,
    Of(ListingVersion),
    Mixed,
}

#[derive(Debug)]
struct CachedListing {
    received: ReceivedEntries,
    /// The kernel stores entries, and drops them at an opendir, only when the calling thread runs again. A slow
    /// thread can do so at any time before its close. So a new handle may keep the cache only if a single handle
    /// has renewed it, and nothing has changed since.
    is_reliable: bool,
    /// The handle that renews the cache, until it is closed.
    renewing: Option<u64>,
}

#[derive(Debug, Default)]
struct ListingTable {
    directories: HashMap<Ino, CachedListing>,
    /// Directories that were open when the closed ones were last forgotten.
    kept: usize,
    /// By directory and handle: the first cookie that its listing leaves out.
    ends: BTreeMap<(Ino, u64), u64>,
}

#[derive(Debug, Default)]
pub(super) struct Listings(Mutex<ListingTable>);

impl Listings {
    /// A program has opened the directory as `handle`. `handles_of` counts the handles of a directory.
    pub(super) fn opened(
        &self,
        directory: &Inode,
        handle: u64,
        handles_of: impl Fn(Ino) -> usize,
    ) -> OpenCache {
        let mut table = self.0.lock();
        if let Some(known) = table.directories.get(&directory.ino)
            && known.is_reliable
            && known.renewing.is_none()
            && known.received == ReceivedEntries::Of(version(directory))
        {
            return OpenCache::Keep;
        }
        if handles_of(directory.ino) > 1 {
            return OpenCache::Bypass;
        }
        // A setting changes the root's listing without a new version.
        if directory.size > CACHED_ENTRIES_MAX || directory.ino == ROOT_INO {
            table.directories.remove(&directory.ino);
            return OpenCache::Bypass;
        }
        if table.directories.len() >= table.kept + CLOSED_MAX {
            table.directories.retain(|ino, _| handles_of(*ino) > 0);
            table.kept = table.directories.len();
        }
        let renewed = CachedListing {
            received: ReceivedEntries::None,
            is_reliable: true,
            renewing: Some(handle),
        };
        table.directories.insert(directory.ino, renewed);
        OpenCache::Renew
    }

    /// An earlier daemon has opened the directory, and may have let the kernel cache it.
    pub(super) fn take_over(&self, ino: Ino) {
        let unknown = CachedListing {
            received: ReceivedEntries::Mixed,
            is_reliable: false,
            renewing: None,
        };
        self.0.lock().directories.insert(ino, unknown);
    }

    pub(super) fn closed(&self, ino: Ino, handle: u64) {
        let mut table = self.0.lock();
        table.ends.remove(&(ino, handle));
        if let Some(known) = table.directories.get_mut(&ino) {
            known.renewing.take_if(|renewing| *renewing == handle);
        }
    }

    /// The kernel receives the entries after `cookie`. Returns the first cookie that is newer than the listing.
    pub(super) fn read(&self, directory: &Inode, handle: u64, cookie: u64) -> u64 {
        let (ino, table) = (directory.ino, &mut *self.0.lock());
        if cookie == 0 {
            // Handles share the kernel's cache, so an older listing could mark the newer one as complete too early.
            let is_cached = table.directories.contains_key(&ino);
            let (first, last) = if is_cached {
                (0, u64::MAX)
            } else {
                (handle, handle)
            };
            for (_, end) in table.ends.range_mut((ino, first)..=(ino, last)) {
                *end = directory.next_cookie;
            }
        }
        if let Some(known) = table.directories.get_mut(&ino) {
            let current = ReceivedEntries::Of(version(directory));
            let is_first = known.received == ReceivedEntries::None && cookie == 0;
            known.received = if is_first || known.received == current {
                current
            } else {
                ReceivedEntries::Mixed
            };
        }
        *table.ends.entry((ino, handle)).or_insert(directory.next_cookie)
    }

    /// Whether the kernel may have old entries. Then the caller must make it drop them if the directory is open.
    pub(super) fn take_outdated(&self, directory: &Inode) -> bool {
        let mut table = self.0.lock();
        let Some(known) = table.directories.get_mut(&directory.ino) else {
            return false;
        };
        if [ReceivedEntries::None, ReceivedEntries::Of(version(directory))].contains(&known.received) {
            return false;
        }
        known.received = ReceivedEntries::None;
        known.is_reliable = false;
        true
    }
}

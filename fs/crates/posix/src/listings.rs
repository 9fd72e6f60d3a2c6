//! The directory listings in progress: where each ends, and which attributes its pages bring.
//!
//! The kernel keeps no listing, and takes the attributes of the entries with each page (READDIRPLUS). So a
//! walk through a tree renews the kernel's cached names by the directory, and not one by one.
//!
//! But current attributes need the file's *lease*, this node's permission to use it, and a node that writes
//! the file must commit before it gives that up. A plain `ls` must not cause this. So at first, a page brings
//! only the attributes for which this node has a lease already. If the listing thread looks up a name in the
//! directory between two pages, as `ls -l` does, it evidently wants attributes. The following pages then ask
//! for the missing leases. Without such a lookup, the late pages of a large directory bring no attributes at
//! all.
//!
//! A *cookie* is the position of a name in its directory. New names get higher cookies.
//!
//! The choice of attributes affects only speed: the kernel asks separately for those that a page has not
//! brought. An entry of this table lasts until its handle is closed. If a new daemon continues a listing, it
//! lacks the entry, and the listing then ends at the names that exist at that moment.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use raftstore::meta::{Ino, Inode};

/// Without a lookup, only this many entries bring attributes. `du` and `find` read a whole directory before
/// their first `stat`. With more entries, the first attributes would expire before that.
const UNASKED_ATTRIBUTES_MAX: usize = 2048;

/// The attributes that a page of a listing brings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListedAttributes {
    None,
    /// Those under the leases that this node has.
    Leased,
    /// Those of all entries, even if their leases must be recalled from other nodes.
    All,
}

#[derive(Debug)]
struct Listing {
    /// The directory's next cookie when the listing began. The listing leaves out the names from there on, so
    /// that it ends even if an application keeps creating names.
    end: u64,
    /// The entries that the kernel has received.
    entries: usize,
    /// The thread that has asked for the last page.
    thread: Option<u32>,
    /// That thread has looked a name in the directory up.
    has_lookups: bool,
}

/// By directory and handle.
#[derive(Debug, Default)]
pub(super) struct Listings(Mutex<BTreeMap<(Ino, u64), Listing>>);

impl Listings {
    /// The kernel asks for the entries after `cookie`. Returns the first cookie that is newer than the
    /// listing.
    pub(super) fn read(&self, directory: &Inode, handle: u64, cookie: u64) -> u64 {
        let mut listings = self.0.lock();
        let key = (directory.ino, handle);
        // The listing begins, or begins again after `rewinddir`.
        if cookie == 0 {
            listings.remove(&key);
        }

        let listing = listings.entry(key).or_insert(Listing {
            end: directory.next_cookie,
            entries: 0,
            thread: None,
            has_lookups: false,
        });
        listing.end
    }

    /// A thread receives a page with this many entries. Returns which attributes the page should bring.
    pub(super) fn next_page(
        &self,
        thread: u32,
        directory: Ino,
        handle: u64,
        entries: usize,
    ) -> ListedAttributes {
        let mut listings = self.0.lock();
        let Some(listing) = listings.get_mut(&(directory, handle)) else {
            return ListedAttributes::None;
        };
        let earlier_entries = listing.entries;
        listing.entries += entries;
        listing.thread = Some(thread);

        if listing.has_lookups {
            ListedAttributes::All
        } else if earlier_entries < UNASKED_ATTRIBUTES_MAX {
            ListedAttributes::Leased
        } else {
            ListedAttributes::None
        }
    }

    /// A thread has looked a name up in `directory`. Its listings of that directory now want attributes.
    pub(super) fn note_lookup(&self, thread: u32, directory: Ino) {
        for (_, listing) in self.0.lock().range_mut((directory, 0)..=(directory, u64::MAX)) {
            listing.has_lookups |= listing.thread == Some(thread);
        }
    }

    pub(super) fn closed(&self, directory: Ino, handle: u64) {
        self.0.lock().remove(&(directory, handle));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREAD: u32 = 7;

    #[test]
    fn a_long_listing_brings_attributes_only_after_a_lookup() {
        let listings = Listings::default();
        let listing = Listing {
            end: 0,
            entries: UNASKED_ATTRIBUTES_MAX - 1,
            thread: None,
            has_lookups: false,
        };
        listings.0.lock().insert((5, 1), listing);
        assert_eq!(listings.next_page(THREAD, 5, 1, 1), ListedAttributes::Leased);

        listings.note_lookup(THREAD, 6);
        listings.note_lookup(THREAD + 1, 5);
        assert_eq!(listings.next_page(THREAD, 5, 1, 1), ListedAttributes::None);
        listings.note_lookup(THREAD, 5);
        assert_eq!(listings.next_page(THREAD, 5, 1, 1), ListedAttributes::All);
    }
}

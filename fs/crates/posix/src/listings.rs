//! The listings in progress: where each ends, and which attributes it brings.
//!
//! The kernel keeps no listing, and asks for attributes with each page. So a walk through a tree renews the kernel's names by the
//! directory, and not one by one.
//!
//! Attributes need a lease, and a plain `ls` must take none from a node that writes the files. So a listing brings only those for which
//! this node has a lease already. It asks for more leases once a lookup in the directory shows that its program wants attributes.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use raftstore::meta::{Ino, Inode};

/// `du` and `find` read a whole directory before their first `stat`. With more entries, the first attributes would expire before that.
const UNASKED_ATTRIBUTES_MAX: usize = 2048;

/// The attributes that a page of a listing brings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListedAttributes {
    None,
    /// Those under the leases that this node has.
    Leased,
    All,
}

#[derive(Debug)]
struct Listing {
    /// The first cookie that it leaves out.
    end: u64,
    /// The entries that the kernel has received.
    entries: usize,
    /// A name in the directory was looked up since the first page.
    has_lookups: bool,
}

/// By directory and handle.
#[derive(Debug, Default)]
pub(super) struct Listings(Mutex<BTreeMap<(Ino, u64), Listing>>);

impl Listings {
    /// The kernel asks for the entries after `cookie`. Returns the first cookie that is newer than the listing.
    pub(super) fn read(&self, directory: &Inode, handle: u64, cookie: u64) -> u64 {
        let mut listings = self.0.lock();
        let key = (directory.ino, handle);
        if cookie == 0 {
            listings.remove(&key);
        }

        let listing = listings.entry(key).or_insert(Listing {
            end: directory.next_cookie,
            entries: 0,
            has_lookups: false,
        });
        listing.end
    }

    /// The kernel receives a page with this many entries.
    pub(super) fn next_page(&self, directory: Ino, handle: u64, entries: usize) -> ListedAttributes {
        let mut listings = self.0.lock();
        let Some(listing) = listings.get_mut(&(directory, handle)) else {
            return ListedAttributes::None;
        };
        let earlier_entries = listing.entries;
        listing.entries += entries;

        if listing.has_lookups {
            ListedAttributes::All
        } else if earlier_entries < UNASKED_ATTRIBUTES_MAX {
            ListedAttributes::Leased
        } else {
            ListedAttributes::None
        }
    }

    pub(super) fn note_lookup(&self, directory: Ino) {
        for (_, listing) in self.0.lock().range_mut((directory, 0)..=(directory, u64::MAX)) {
            listing.has_lookups = true;
        }
    }

    pub(super) fn closed(&self, directory: Ino, handle: u64) {
        self.0.lock().remove(&(directory, handle));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_listing_brings_attributes_only_after_a_lookup() {
        let listings = Listings::default();
        let listing = Listing {
            end: 0,
            entries: UNASKED_ATTRIBUTES_MAX - 1,
            has_lookups: false,
        };
        listings.0.lock().insert((5, 1), listing);
        assert_eq!(listings.next_page(5, 1, 1), ListedAttributes::Leased);

        listings.note_lookup(6);
        assert_eq!(listings.next_page(5, 1, 1), ListedAttributes::None);
        listings.note_lookup(5);
        assert_eq!(listings.next_page(5, 1, 1), ListedAttributes::All);
    }
}

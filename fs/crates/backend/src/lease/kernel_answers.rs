//! Lists the names and attributes that the kernel has cached, by the lease on which each relies.
//!
//! A *lease* is this node's permission to use an inode without asking the cluster. An *answer* is the
//! daemon's reply to a lookup or a stat. The kernel caches up to two *entries* of it: the name, which relies
//! on the directory's lease, and the attributes, which rely on the lease that covers the inode. It repeats
//! them until their TTL expires, without asking the daemon.
//!
//! When another node wants a lease, `LeaseCache` takes the lease's entries from this table, and has the
//! kernel forget each one. Without the table, that node would have to wait until they have expired.
//!
//! The caller keeps the table bounded. It asks `has_capacity` before it gives the kernel an answer. If the
//! table is full, it records nothing, and allows only a short TTL, whose expiry it can wait for. Expired
//! entries are removed only when the table is full, or together with their lease.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use raftstore::clock::Moment;

use crate::{CachedAnswer, KernelEntry};

use super::LeaseKey;

/// With this many entries, the table counts as full. They take about 2 MB. Answers that `has_capacity` has
/// admitted before are still recorded, so the table can have a few more.
const ENTRIES_MAX: usize = 16_384;
/// Interval between searches for expired entries while the table is full.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(250);

/// The entries of one lease, and until when the kernel may use each.
type LeaseEntries = HashMap<KernelEntry, Moment>;

#[derive(Debug, Default)]
pub(crate) struct KernelAnswers {
    by_lease: HashMap<LeaseKey, LeaseEntries>,
    /// Number of entries of all leases.
    len: usize,
    next_cleanup: Moment,
}

impl KernelAnswers {
    /// Whether another answer can be recorded. A full table first drops its expired entries.
    pub(crate) fn has_capacity(&mut self, now: Moment) -> bool {
        if self.len >= ENTRIES_MAX && now >= self.next_cleanup {
            self.next_cleanup = now + CLEANUP_INTERVAL;
            self.by_lease.retain(|_, entries| {
                entries.retain(|_, until| *until > now);
                !entries.is_empty()
            });
            self.len = self.by_lease.values().map(HashMap::len).sum();
        }
        self.len < ENTRIES_MAX
    }

    /// Records an answer that the kernel may use until `until`. `leases` must have one key for each entry of
    /// the answer, in the same order: first the directory's if the answer has a name, then the one that
    /// covers the attributes if it has those. The caller derives both from the answer's read set, so they
    /// match.
    pub(crate) fn record(&mut self, leases: &[LeaseKey], answer: CachedAnswer, until: Moment) {
        for (lease, entry) in leases.iter().zip(answer.into_entries()) {
            self.add(*lease, entry, until);
        }
    }

    /// The kernel may use `entry`, which relies on `lease`, until this time.
    pub(crate) fn add(&mut self, lease: LeaseKey, entry: KernelEntry, until: Moment) {
        match self.by_lease.entry(lease).or_default().entry(entry) {
            // Keep the later expiry. A rename moves a cached name with the rest of its TTL, so the kernel may
            // keep the entry for longer than the newest answer says.
            Entry::Occupied(mut known) => *known.get_mut() = until.max(*known.get()),
            Entry::Vacant(new) => {
                new.insert(until);
                self.len += 1;
            }
        }
    }

    /// Removes the entries of a lease, and returns those that the kernel may still use.
    pub(crate) fn take(&mut self, lease: LeaseKey, now: Moment) -> Vec<KernelEntry> {
        let entries = self.by_lease.remove(&lease).unwrap_or_default();
        self.len -= entries.len();

        let current = entries.into_iter().filter(|(_, until)| *until > now);
        current.map(|(entry, _)| entry).collect()
    }

    /// Forgets all entries without telling the kernel. Only for the end of the node's session, which ends all
    /// its leases. No TTL is longer than the time for which the leases were valid when it was given.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::inode_key;
    use bytes::Bytes;

    fn ms(ms: u64) -> Moment {
        Moment::START + Duration::from_millis(ms)
    }

    #[test]
    fn each_lease_has_the_answers_that_rely_on_it() {
        let mut answers = KernelAnswers::default();
        let name = Bytes::from_static(b"file");
        answers.record(
            &[inode_key(1), inode_key(5)],
            CachedAnswer::name(1, name.clone(), 5),
            ms(100),
        );
        answers.record(
            &[inode_key(1)],
            CachedAnswer::missing(1, Bytes::from_static(b"old")),
            ms(10),
        );
        assert_eq!(answers.take(inode_key(1), ms(50)), [KernelEntry::Name(1, name)]);
        assert_eq!(answers.take(inode_key(1), ms(50)), []);
        assert_eq!(answers.take(inode_key(5), ms(50)), [KernelEntry::Attributes(5)]);
        assert_eq!(answers.len, 0);
    }

    #[test]
    fn the_list_is_bounded_and_forgets_what_is_outdated() {
        let mut answers = KernelAnswers::default();
        for ino in 0..ENTRIES_MAX as u64 {
            assert!(answers.has_capacity(ms(0)));
            answers.record(
                &[inode_key(ino)],
                CachedAnswer::attributes(ino),
                ms(100 + ino % 2),
            );
        }
        assert!(!answers.has_capacity(ms(99)));
        assert!(!answers.has_capacity(ms(100)), "it was searched a moment ago");
        assert!(answers.has_capacity(ms(99) + CLEANUP_INTERVAL));
        assert_eq!(answers.len, 0);
    }
}

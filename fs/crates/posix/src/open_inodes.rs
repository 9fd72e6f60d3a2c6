//! Counts the opens of each inode on this node, so that the leader does not free a removed file that is still
//! open.
//!
//! After an unlink, the leader asks the nodes ([`super::Vfs::used_among`]), and frees the inodes that none
//! reports. A node answers only once it has applied the unlink, so its later opens see that the inode has no
//! name. There is no race: an open is registered *before* it checks the inode. Either the leader's question
//! sees the registration, or the open finds that this node has reported the inode as unused
//! (`kernel_inodes.rs`), and fails with ESTALE.
//!
//! A creation cannot register its inode, whose number it learns only from the reply. But the cluster hands
//! inode numbers out in rising order. So while a creation is in progress, each inode with a higher number
//! than all that this node had seen at its beginning counts as open. This does not cover a lower number from
//! a range that the node has reserved earlier. Such an inode is created in this node's memory, and is
//! registered right after the reply. The leader can ask about it only after both its creation and its removal
//! have committed.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use raftstore::meta::Ino;

#[derive(Debug, Clone, Copy, Default)]
struct OpenCount {
    /// Opens in progress.
    opening: u32,
    /// Completed opens.
    open: u32,
}

#[derive(Debug, Default)]
struct OpenInodeCounts {
    inodes: HashMap<Ino, OpenCount>,
    /// Creations in progress: the newest inode number that was known when they began, and their count.
    creating: BTreeMap<Ino, u32>,
}

/// The inodes that are open on this node, or are being opened or created.
#[derive(Debug, Default)]
pub struct OpenInodes {
    inner: Mutex<OpenInodeCounts>,
    /// The highest inode number that this node has seen.
    newest: AtomicU64,
}

impl OpenInodes {
    /// Returns the inodes that must not be freed, because this node has them open. It may return too many,
    /// because of the creations in progress.
    #[must_use]
    pub fn open_among(&self, inodes: &[Ino]) -> Vec<Ino> {
        let inner = self.lock();
        // The lowest bound of all creations in progress covers the others too.
        let created_above = inner.creating.keys().next().copied();
        let is_open = |ino: &Ino| {
            inner.inodes.contains_key(ino) || created_above.is_some_and(|newest_then| *ino > newest_then)
        };
        inodes.iter().copied().filter(is_open).collect()
    }

    /// As [`OpenInodes::open_among`], without opens and creations in progress.
    #[must_use]
    pub fn surely_open_among(&self, inodes: &[Ino]) -> Vec<Ino> {
        let inner = self.lock();
        let is_open = |ino: &Ino| inner.inodes.get(ino).is_some_and(|count| count.open > 0);
        inodes.iter().copied().filter(is_open).collect()
    }

    /// The inodes that are open or being opened, in no particular order.
    #[must_use]
    pub fn list(&self) -> Vec<Ino> {
        self.lock().inodes.keys().copied().collect()
    }

    /// As [`OpenInodes::open_among`], for one inode.
    pub(super) fn is_open(&self, ino: Ino) -> bool {
        !self.open_among(&[ino]).is_empty()
    }

    /// Whether an open or a creation of the inode may be in progress.
    pub(super) fn is_opening(&self, ino: Ino) -> bool {
        let count = self.lock().inodes.get(&ino).copied();
        count.map_or_else(|| self.is_open(ino), |count| count.opening > 0)
    }

    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.lock().inodes.len()
    }

    /// Registers an open that is still being checked.
    pub(super) fn begin_open(self: &Arc<Self>, ino: Ino) -> Opening {
        let mut inner = self.lock();
        let count = inner.inodes.entry(ino).or_default();
        count.opening += 1;
        Opening {
            was_open: count.open > 0,
            ino,
            table: self.clone(),
        }
    }

    /// Registers a creation whose inode is not known yet.
    pub(super) fn begin_create(self: &Arc<Self>) -> Creating {
        let mut inner = self.lock();
        let newest_then = self.newest.load(Ordering::Relaxed);
        *inner.creating.entry(newest_then).or_default() += 1;
        Creating {
            newest_then,
            table: self.clone(),
        }
    }

    /// A handle was closed.
    pub(super) fn close(&self, ino: Ino) {
        self.change(ino, |count| {
            // With too low a count, the leader would free a file that an application has open.
            assert!(count.open > 0, "inode {ino} is not open");
            count.open -= 1;
        });
    }

    /// Records that this inode number is in use or was.
    pub(super) fn record_ino(&self, ino: Ino) {
        self.newest.fetch_max(ino, Ordering::Relaxed);
    }

    fn change(&self, ino: Ino, change: impl FnOnce(&mut OpenCount)) {
        let mut inner = self.lock();
        let count = inner.inodes.entry(ino).or_default();
        change(count);
        if count.open == 0 && count.opening == 0 {
            inner.inodes.remove(&ino);
        }
    }

    fn lock(&self) -> MutexGuard<'_, OpenInodeCounts> {
        self.inner.lock()
    }
}

/// An open in progress. Dropping it without [`Opening::succeed`] cancels the open.
#[must_use]
pub(super) struct Opening {
    /// Whether the inode was already open on this node. Then it cannot have been freed.
    pub(super) was_open: bool,
    ino: Ino,
    table: Arc<OpenInodes>,
}

impl Opening {
    /// The open succeeded. It counts until [`OpenInodes::close`].
    pub(super) fn succeed(self) {
        self.table.change(self.ino, |count| count.open += 1);
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        self.table.change(self.ino, |count| count.opening -= 1);
    }
}

/// A creation in progress. It ends when this is dropped.
#[must_use]
pub(super) struct Creating {
    newest_then: Ino,
    table: Arc<OpenInodes>,
}

impl Drop for Creating {
    fn drop(&mut self) {
        let mut inner = self.table.lock();
        if let Some(count) = inner.creating.get_mut(&self.newest_then) {
            *count -= 1;
            if *count == 0 {
                inner.creating.remove(&self.newest_then);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_counts_from_its_first_moment() {
        let table = Arc::new(OpenInodes::default());
        let opening = table.begin_open(7);
        assert!(!opening.was_open);
        assert_eq!(table.open_among(&[6, 7]), [7]);
        opening.succeed();
        assert_eq!(table.open_among(&[7]), [7]);
        assert!(table.begin_open(7).was_open);
        table.close(7);
        assert_eq!(table.count(), 0);
    }

    #[test]
    fn an_open_that_fails_leaves_nothing() {
        let table = Arc::new(OpenInodes::default());
        drop(table.begin_open(7));
        assert_eq!(table.count(), 0);
    }

    #[test]
    fn a_creation_guards_only_newer_inodes() {
        let table = Arc::new(OpenInodes::default());
        table.record_ino(10);
        let creating = table.begin_create();
        table.record_ino(12);
        assert_eq!(table.open_among(&[9, 10, 11, 13]), [11, 13]);
        assert!(table.surely_open_among(&[11, 13]).is_empty());
        drop(creating);
        assert!(table.open_among(&[11, 13]).is_empty());
    }
}

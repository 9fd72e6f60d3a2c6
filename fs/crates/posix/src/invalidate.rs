//! The pages that the kernel must drop from its cache, because this node or another one has changed their
//! bytes.
//!
//! The kernel caches the pages of files that are open for reading only, and of all mappings. This table marks
//! an inode as *cached* when the kernel reads a page of it. A change by another node then queues the whole
//! file, and a write on this node queues its range. Several threads of `fuse` take the queued ranges, notify
//! the kernel, and report them as *delivered*. Callers that must not show new attributes beside old pages
//! wait for that.
//!
//! **Invariants.**
//!
//! - An inode is marked before the bytes of its page are read, and loses the mark only when its whole file is
//!   queued. So a later change misses no cached page.
//! - Only one thread at a time notifies the kernel about an inode. A change during that notification gets a
//!   new entry in the queue, because the kernel may have passed its pages already. So entries are delivered
//!   in order, and a waiter for the newest one has waited for all.
//! - Only those threads of `fuse` tell the kernel to drop pages, never the thread that applies log entries or
//!   the task of a request. The kernel's `invalidate_inode_pages2_range` waits for locked pages and writes
//!   changed ones back, and both need further requests.
//! - For the same reason, a request for which the kernel has locked a page never waits for
//!   [`Invalidations::wait_delivered`].
//! - Only marked inodes are queued, because an invalidation also makes the kernel discard the attributes in
//!   replies that are on their way (`fuse_reverse_inval_inode`).

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use parking_lot::{Condvar, Mutex, MutexGuard};
use raftstore::meta::Ino;
use tokio::sync::watch;

const WHOLE_FILE: Range<u64> = 0..u64::MAX;
/// After this many writes during which the kernel has read no page of the file, the whole file is queued, and
/// the mark ends. Otherwise one `cat` would cost each later write a notification.
const UNREAD_RANGES_MAX: u32 = 256;

/// Bytes of a file whose pages the kernel must drop.
struct DuePages {
    range: Range<u64>,
    /// Nothing is ever sent. The receivers wake when this is dropped, after the kernel has dropped the pages.
    waiters: watch::Sender<()>,
}

#[derive(Default)]
struct CachedInodes {
    /// False before the kernel is attached and after it is detached. Then no thread takes inodes from the
    /// queue.
    attached: bool,
    /// Inodes of which the kernel may have cached pages. Each has the number of ranges that were queued for
    /// it since the kernel last read one of its pages.
    cached: HashMap<Ino, u32>,
    /// Inodes to invalidate.
    pending: BTreeMap<Ino, DuePages>,
    /// Inodes of which the kernel is being notified.
    delivering: BTreeMap<Ino, DuePages>,
}

impl CachedInodes {
    /// The newest entry of this inode that is not delivered. Once it is, all earlier ones are too.
    fn due(&self, ino: Ino) -> Option<&DuePages> {
        self.pending.get(&ino).or_else(|| self.delivering.get(&ino))
    }

    /// Each inode has one pending range, which grows to cover `range`.
    fn queue(&mut self, ino: Ino, range: Range<u64>) {
        let due = self.pending.entry(ino).or_insert_with(|| DuePages {
            range: range.clone(),
            waiters: watch::Sender::default(),
        });
        due.range = due.range.start.min(range.start)..due.range.end.max(range.end);
    }
}

/// The inodes of which the kernel has cached pages, and the queue of those to invalidate. Both are bounded.
pub struct Invalidations {
    inner: Mutex<CachedInodes>,
    wake: Condvar,
    cached_max: usize,
}

impl Invalidations {
    /// Remembers at most `cached_max` inodes. When there would be more, all are invalidated.
    #[must_use]
    pub fn new(cached_max: usize) -> Self {
        Self {
            inner: Mutex::default(),
            wake: Condvar::new(),
            cached_max,
        }
    }

    /// From now on, inodes are queued for [`Invalidations::next`].
    pub fn attach(&self) {
        self.lock().attached = true;
    }

    /// Makes [`Invalidations::next`] return `None`. Nothing is queued any more.
    pub fn detach(&self) {
        *self.lock() = CachedInodes::default();
        self.wake.notify_all();
    }

    /// The kernel is about to receive a page of this inode. Must be called before the page's bytes are read.
    pub fn mark_cached(&self, ino: Ino) {
        let mut inner = self.lock();
        if !inner.attached {
            return;
        }
        if inner.cached.len() >= self.cached_max && !inner.cached.contains_key(&ino) {
            self.queue_all(&mut inner);
        }
        inner.cached.insert(ino, 0);
    }

    /// Whether the kernel may have pages of this inode. Includes pages that it still has to drop.
    #[must_use]
    pub fn is_cached(&self, ino: Ino) -> bool {
        let inner = self.lock();
        inner.cached.contains_key(&ino) || inner.due(ino).is_some()
    }

    /// Whether the kernel still has to drop pages of this inode.
    pub(super) fn is_due(&self, ino: Ino) -> bool {
        self.lock().due(ino).is_some()
    }

    /// Queues an inode if the kernel has pages of it. Does not block.
    pub fn push(&self, ino: Ino) {
        self.push_range(ino, WHOLE_FILE);
    }

    /// As [`Invalidations::push`], for the pages with these bytes.
    pub(super) fn push_range(&self, ino: Ino, mut range: Range<u64>) {
        let mut inner = self.lock();
        let Some(ranges) = inner.cached.get_mut(&ino) else {
            return;
        };

        *ranges += 1;
        if range == WHOLE_FILE || *ranges >= UNREAD_RANGES_MAX {
            inner.cached.remove(&ino);
            range = WHOLE_FILE;
        }

        inner.queue(ino, range);
        self.wake.notify_one();
    }

    /// Queues all inodes of which the kernel has pages. Does not block.
    pub fn push_all(&self) {
        self.queue_all(&mut self.lock());
    }

    fn queue_all(&self, inner: &mut CachedInodes) {
        for ino in std::mem::take(&mut inner.cached).into_keys() {
            inner.queue(ino, WHOLE_FILE);
        }
        self.wake.notify_all();
    }

    /// Blocks until there is an inode to invalidate. Returns `None` once detached. The caller must call
    /// [`Invalidations::delivered`] afterwards.
    #[must_use]
    pub fn next(&self) -> Option<(Ino, Range<u64>)> {
        let mut inner = self.lock();
        loop {
            if !inner.attached {
                return None;
            }
            // Skip an inode that another thread is invalidating. `delivered` wakes a thread for it
            // afterwards.
            let next = inner
                .pending
                .keys()
                .find(|ino| !inner.delivering.contains_key(ino));
            if let Some((ino, due)) = next.copied().and_then(|ino| inner.pending.remove_entry(&ino)) {
                let range = due.range.clone();
                inner.delivering.insert(ino, due);
                return Some((ino, range));
            }
            self.wake.wait(&mut inner);
        }
    }

    /// The kernel has dropped the pages of this inode.
    pub fn delivered(&self, ino: Ino) {
        let mut inner = self.lock();
        inner.delivering.remove(&ino);
        if inner.pending.contains_key(&ino) {
            self.wake.notify_one();
        }
    }

    /// Waits until the kernel has dropped the pages of `ino` that are queued now, however long that takes.
    pub async fn wait_delivered(&self, ino: Ino) {
        let waiter = self.lock().due(ino).map(|due| due.waiters.subscribe());
        if let Some(mut waiter) = waiter {
            let _ = waiter.changed().await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, CachedInodes> {
        self.inner.lock()
    }
}

#[cfg(test)]
mod tests;

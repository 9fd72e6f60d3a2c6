//! The files whose pages the kernel must drop from its cache, because another node has changed them.
//!
//! An inode is added when the kernel reads a page of it into the page cache. It is invalidated once when
//! another node changes its data.
//!
//! The observer of the state machine queues inodes. Several threads of `fuse` take them and notify the
//! kernel. An invalidation waits for locked pages, and these wait for reads and writes in progress. So
//! neither the thread that applies log entries nor the task of a request may notify the kernel itself. Reads
//! and writes of cached pages must never wait for [`Invalidations::wait_delivered`]. A page that stays locked
//! delays only replies about its own file.
//!
//! The kernel discards the attributes in replies that are on their way during an invalidation. So only inodes
//! with cached pages are invalidated.

use std::collections::HashSet;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use raftstore::meta::Ino;
use tokio::sync::watch;

/// How long to wait for the kernel to drop pages. After that, mapped files may be stale, but the mount
/// answers.
const DELIVERY_WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
struct CachedInodes {
    /// False before the kernel is attached and after it is detached. Then no thread takes inodes from the
    /// queue.
    attached: bool,
    /// Inodes of which the kernel may have cached pages.
    cached: HashSet<Ino>,
    /// Inodes to invalidate.
    pending: HashSet<Ino>,
    /// Inodes of which the kernel is being notified.
    delivering: HashSet<Ino>,
}

impl CachedInodes {
    /// Whether the kernel still has to drop pages of this inode.
    fn is_due(&self, ino: Ino) -> bool {
        self.pending.contains(&ino) || self.delivering.contains(&ino)
    }
}

/// The inodes of which the kernel has cached pages, and the queue of those to invalidate. Both are bounded.
pub struct Invalidations {
    inner: Mutex<CachedInodes>,
    wake: Condvar,
    /// Notifies waiters after each invalidation.
    delivered: watch::Sender<()>,
    cached_max: usize,
}

impl Invalidations {
    /// Remembers at most `cached_max` inodes. When there would be more, all are invalidated.
    #[must_use]
    pub fn new(cached_max: usize) -> Self {
        Self {
            inner: Mutex::default(),
            wake: Condvar::new(),
            delivered: watch::Sender::new(()),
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
        self.delivered.send_replace(());
        self.wake.notify_all();
    }

    /// The kernel is about to receive a page of this inode. Must be called before the page's bytes are read.
    pub fn mark_cached(&self, ino: Ino) {
        let mut inner = self.lock();
        if !inner.attached {
            return;
        }
        if inner.cached.len() >= self.cached_max && !inner.cached.contains(&ino) {
            self.queue_all(&mut inner);
        }
        inner.cached.insert(ino);
    }

    /// Whether the kernel may have pages of this inode. Includes pages that it still has to drop.
    #[must_use]
    pub fn is_cached(&self, ino: Ino) -> bool {
        let inner = self.lock();
        inner.cached.contains(&ino) || inner.is_due(ino)
    }

    /// Queues an inode if the kernel has pages of it. Does not block.
    pub fn push(&self, ino: Ino) {
        let mut inner = self.lock();
        if inner.cached.remove(&ino) {
            inner.pending.insert(ino);
            self.wake.notify_one();
        }
    }

    /// Queues all inodes of which the kernel has pages. Does not block.
    pub fn push_all(&self) {
        self.queue_all(&mut self.lock());
    }

    fn queue_all(&self, inner: &mut CachedInodes) {
        let cached = std::mem::take(&mut inner.cached);
        inner.pending.extend(cached);
        self.wake.notify_all();
    }

    /// Blocks until there is an inode to invalidate. Returns `None` once detached. The caller must call
    /// [`Invalidations::delivered`] afterwards.
    #[must_use]
    pub fn next(&self) -> Option<Ino> {
        let mut inner = self.lock();
        loop {
            if !inner.attached {
                return None;
            }
            // Another thread may be invalidating the same inode. `delivered` wakes a thread for the repeat.
            let next = inner.pending.iter().find(|ino| !inner.delivering.contains(ino));
            if let Some(ino) = next.copied() {
                inner.pending.remove(&ino);
                inner.delivering.insert(ino);
                return Some(ino);
            }
            self.wake.wait(&mut inner);
        }
    }

    /// The kernel has dropped the pages of this inode.
    pub fn delivered(&self, ino: Ino) {
        let mut inner = self.lock();
        inner.delivering.remove(&ino);
        if inner.pending.contains(&ino) {
            self.wake.notify_one();
        }
        drop(inner);
        self.delivered.send_replace(());
    }

    /// Waits until the kernel has dropped the pages of `ino`, if they were queued. Returns false if that takes too long.
    pub async fn wait_delivered(&self, ino: Ino) -> bool {
        let is_due = || self.lock().is_due(ino);
        if !is_due() {
            return true;
        }
        let mut delivered = self.delivered.subscribe();
        let wait = async { while is_due() && delivered.changed().await.is_ok() {} };
        if tokio::time::timeout(DELIVERY_WAIT_MAX, wait).await.is_err() {
            tracing::warn!("the kernel did not drop cached pages in time: mapped files may show old data");
            return false;
        }
        true
    }

    fn lock(&self) -> MutexGuard<'_, CachedInodes> {
        self.inner.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Invalidates all queued inodes, and returns them.
    fn deliver(queue: &Invalidations) -> Vec<Ino> {
        let mut inodes = Vec::new();
        while !queue.lock().pending.is_empty() {
            let ino = queue.next().unwrap();
            queue.delivered(ino);
            inodes.push(ino);
        }
        inodes.sort_unstable();
        inodes
    }

    #[test]
    fn only_what_is_cached_is_invalidated_and_only_once() {
        let queue = Invalidations::new(10);
        queue.attach();
        queue.push(1);
        queue.mark_cached(2);
        queue.push(2);
        queue.push(2);
        assert_eq!(deliver(&queue), [2]);
        queue.mark_cached(2);
        queue.mark_cached(3);
        queue.push_all();
        assert_eq!(deliver(&queue), [2, 3]);
        queue.detach();
        assert_eq!(queue.next(), None);
    }

    #[test]
    fn memory_stays_bounded() {
        let queue = Invalidations::new(3);
        queue.attach();
        for ino in 1..=4 {
            queue.mark_cached(ino);
        }
        assert_eq!(deliver(&queue), [1, 2, 3]);
        queue.push(4);
        assert_eq!(deliver(&queue), [4]);
    }

    #[tokio::test]
    async fn a_locked_page_holds_up_its_own_file_alone() {
        let queue = std::sync::Arc::new(Invalidations::new(3));
        queue.attach();
        queue.wait_delivered(1).await;
        for ino in [1, 2] {
            queue.mark_cached(ino);
            queue.push(ino);
        }
        // One thread is stuck with the first inode. Another one takes the second.
        let hangs = queue.next().unwrap();
        let other = queue.next().unwrap();
        queue.delivered(other);
        let settled = tokio::time::timeout(DELIVERY_WAIT_MAX / 2, queue.wait_delivered(other)).await;
        assert!(settled.is_ok());
        let waiting = tokio::spawn({
            let queue = queue.clone();
            async move { queue.wait_delivered(hangs).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished() && queue.is_cached(hangs));
        queue.delivered(hangs);
        waiting.await.unwrap();
        assert!(!queue.is_cached(hangs));
    }
}

//! Waits for the space that applications on this node have just freed.
//!
//! After `rm`, an application expects `df` to show the space, and the next write to fit. But a removal
//! commits late, and the leader frees the file later still. The node cannot just add the file's size: only
//! the committed state tells whether a snapshot or a clone keeps the bytes, and only the leader learns
//! whether another node has the file open.
//!
//! So the node lists its recent removals and truncations. Before statfs answers, and before a call is refused
//! with ENOSPC, it commits them and waits for a limited time until the leader has freed the files. statfs
//! does so only for 1 MiB or more. A wait that times out only leaves the figure too low. So does a removal
//! that the list has forgotten, as after a restart: the list only decides how long a call waits, and never
//! adds to the free space.
//!
//! Some snapshots are *expiring*: they may be removed early to make space, so statfs offers the bytes that
//! only they hold. The backend finds those bytes in a *count*, which this file requests after removals.

use std::collections::BTreeMap;
use std::time::Duration;

use bramble_backend::SyncWhat;
use parking_lot::Mutex;
use raftstore::meta::{Ino, ROOT_INO};

use super::{FsError, Vfs};

/// Only the newest removals are listed. The leader frees the older ones at about the same time.
const REMOVALS_MAX: usize = 1024;
/// A removal counts as at least this, so that many small ones cannot hide an older, large one.
const REMOVAL_BYTES_MIN: u64 = 4096;
/// The wait for the backend's count of the bytes that only expiring snapshots hold. A count takes
/// milliseconds, unless the device stalls or the backend is busy with a pass over the chunks that several
/// files share.
const COUNT_WAIT_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How patient a call is with removals.
#[derive(Clone, Copy)]
pub(super) struct RemovalWait {
    /// Less space is not worth the wait.
    bytes_min: u64,
    timeout: Duration,
}

impl RemovalWait {
    /// statfs does not wait for little space, because databases remove small files all the time. The leader
    /// frees removed files twice a second.
    pub(super) const STATFS: Self = Self {
        bytes_min: 1 << 20,
        timeout: Duration::from_secs(2),
    };
    /// For a call that would fail with ENOSPC.
    pub(super) const REFUSAL: Self = Self {
        bytes_min: 1,
        timeout: Duration::from_secs(5),
    };
}

#[derive(Clone, Copy)]
struct Removal {
    ino: Ino,
    /// The most that a truncation frees. `None` if the file has lost its last name.
    cut_bytes: Option<u64>,
    /// The longest timeout of a call that has waited for it. Only a more patient call waits again. Otherwise
    /// a file that another node keeps open would delay each statfs.
    waited: Duration,
}

/// The removals and truncations that may not have taken effect yet.
#[derive(Default)]
pub(super) struct Removals(Mutex<NumberedRemovals>);

#[derive(Default)]
struct NumberedRemovals {
    last_number: u64,
    /// The value of `last_number` at the last count of the space.
    counted_number: u64,
    by_number: BTreeMap<u64, Removal>,
}

impl Removals {
    pub(super) fn note_orphan(&self, ino: Ino) {
        self.note(ino, None);
    }

    pub(super) fn note_truncation(&self, ino: Ino, cut_bytes: u64) {
        if cut_bytes > 0 {
            self.note(ino, Some(cut_bytes));
        }
    }

    /// The number of the last removal, unless a count has followed it.
    fn uncounted_number(&self) -> Option<u64> {
        let removals = self.0.lock();
        (removals.last_number != removals.counted_number).then_some(removals.last_number)
    }

    fn note(&self, ino: Ino, cut_bytes: Option<u64>) {
        let removals = &mut *self.0.lock();
        removals.last_number += 1;
        removals.by_number.insert(
            removals.last_number,
            Removal {
                ino,
                cut_bytes,
                waited: Duration::ZERO,
            },
        );
        if removals.by_number.len() > REMOVALS_MAX {
            removals.by_number.pop_first();
        }
    }
}

impl Vfs {
    /// Returns when the earlier removals of this node have freed their space, or after the timeout.
    pub(super) async fn wait_for_removals(&self, wait: RemovalWait) -> Result<(), FsError> {
        let mut noted = self.removals.0.lock().by_number.clone();
        noted.retain(|_, removal| removal.waited < wait.timeout);

        let mut awaited = BTreeMap::new();
        let mut bytes = 0_u64;
        for (number, removal) in noted {
            match self.bytes_to_free(removal)? {
                None => _ = self.removals.0.lock().by_number.remove(&number),
                // A removed file that is still open here will not be freed.
                Some(_) if removal.cut_bytes.is_none() && self.locks.handles_of(removal.ino) > 0 => {}
                Some(more) => {
                    bytes = bytes.saturating_add(more.max(REMOVAL_BYTES_MIN));
                    awaited.insert(number, removal);
                }
            }
        }

        if bytes >= wait.bytes_min {
            // Errors are ignored: after a failure or a timeout, the space is just not free. fsync reports
            // lost changes.
            tokio::select! {
                _ = self.complete_removals(&awaited) => {}
                // The timeout. It is longer while the leader frees nothing because a node is overdue.
                () = self.backend.allow_for_reaping(wait.timeout) => {}
            }
            for (number, removal) in &mut self.removals.0.lock().by_number {
                if awaited.contains_key(number) {
                    removal.waited = removal.waited.max(wait.timeout);
                }
            }
        }

        self.count_removals().await;
        Ok(())
    }

    /// Has the backend count the space again, if there were removals since the last count. Removing a file
    /// that a snapshot holds frees no chunk. Only a count shows that its bytes now belong to expiring
    /// snapshots alone, so that statfs can offer them.
    async fn count_removals(&self) {
        if let Some(last_number) = self.removals.uncounted_number() {
            let _ = tokio::time::timeout(COUNT_WAIT_MAX, self.backend.count_space()).await;
            self.removals.0.lock().counted_number = last_number;
        }
    }

    /// The most that the removal will still free. `None` if it has taken effect.
    fn bytes_to_free(&self, Removal { ino, cut_bytes, .. }: Removal) -> Result<Option<u64>, FsError> {
        if cut_bytes.is_some() {
            return Ok(if self.has_uncommitted_cut(ino) {
                cut_bytes
            } else {
                None
            });
        }
        let orphan = self.backend.reader().inode(ino)?.filter(|inode| inode.nlink == 0);
        Ok(orphan.map(|inode| inode.allocated_bytes))
    }

    /// Whether the file has an uncommitted truncation. The empty range asks for no bytes, only for the offset
    /// at which the committed bytes were cut off.
    fn has_uncommitted_cut(&self, ino: Ino) -> bool {
        self.backend
            .unflushed(ino, u64::MAX, u64::MAX)
            .committed_end(u64::MAX)
            < u64::MAX
    }

    /// Commits the removals, and waits until the leader has freed the removed files.
    async fn complete_removals(&self, removals: &BTreeMap<u64, Removal>) -> Result<(), FsError> {
        // The sync of any inode commits all changes of names.
        let mut syncs = vec![self.backend.sync(SyncWhat::Inode(ROOT_INO))];
        for Removal { ino, .. } in removals.values() {
            // A file with uncommitted writes or truncations needs a sync of its own. The empty range only
            // asks whether it has any.
            if !self.backend.unflushed(*ino, 0, 0).is_empty() {
                syncs.push(self.backend.sync(SyncWhat::Inode(*ino)));
            }
        }
        futures::future::try_join_all(syncs).await?;

        for removal in removals.values() {
            while removal.cut_bytes.is_none() && self.backend.reader().is_orphan(removal.ino)? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

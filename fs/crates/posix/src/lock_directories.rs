//! Warns when applications on two nodes have locked the same directory.
//!
//! Linux grants flock on a directory without asking FUSE, so such a lock holds only on its own node. Bramble
//! cannot prevent the conflict, but reports it. While a directory stays open, a task of each node *scans*
//! `/proc/locks`, and publishes each lock that it finds as a *mark* in the replicated lock table. It then
//! compares its locks with the marks of other nodes, and `status` shows a conflict that lasts.
//!
//! A mark is always a shared lock, so no other mark blocks it. It ends with its node's session, as when the
//! node dies. Its *token*, the number that otherwise names a lock's owner, is 1 if the application's lock is
//! exclusive, and 0 if not.
//!
//! The task works in *rounds* of two seconds. It only considers directories that stay open for a whole round,
//! so brief locks go unnoticed. The comparison reads this node's copy of the marks, which may be old. That
//! can only delay or prolong a warning: no application ever waits for a mark.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

use bramble_base::task;
use parking_lot::Mutex;
use raftstore::clock::Moment;
use raftstore::meta::{Ino, LockKind};
use tokio::sync::Notify;

use super::lock_table::NO_HANDLE;
use super::name_search::NameSearch;
use super::{FsError, LockRange, LockRequest, Vfs};

const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// A scan delays all lock calls of the machine for a moment. So it is rare while the same directories stay
/// open.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// A conflict is not reported for this many rounds. A mark outlasts its lock, and the other node needs that
/// long to remove it.
const UNREPORTED_ROUNDS: u32 = 2;
const MARKS_MAX: usize = 1024;
const WARNINGS_MAX: usize = 16;

/// A flock that the kernel has granted by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirectoryLock {
    pub ino: Ino,
    pub exclusive: bool,
}

impl DirectoryLock {
    fn mark(self) -> LockRequest {
        LockRequest {
            ino: self.ino,
            handle: NO_HANDLE,
            token: self.exclusive.into(),
            kind: LockKind::Flock,
            pid: 0,
            exclusive: false,
            range: LockRange::WHOLE,
        }
    }

    fn of_mark(ino: Ino, token: u64) -> Self {
        Self {
            ino,
            exclusive: token != 0,
        }
    }
}

#[derive(Clone)]
struct DirectoryConflict {
    path: String,
    other_node: String,
    /// For how many rounds in a row the conflict was seen.
    rounds: u32,
}

#[derive(Default)]
pub(super) struct DirectoryLocks {
    /// The open directories, by handle.
    open: Mutex<BTreeMap<u64, Ino>>,
    was_opened: Notify,
    conflicts: Mutex<BTreeMap<Ino, DirectoryConflict>>,
}

impl DirectoryLocks {
    pub(super) fn opened(&self, ino: Ino, handle: u64) {
        self.open.lock().insert(handle, ino);
        self.was_opened.notify_one();
    }

    pub(super) fn closed(&self, handle: u64) {
        self.open.lock().remove(&handle);
    }

    /// Waits for a round. Returns the handles that were open all the time.
    async fn next_round(&self) -> BTreeMap<u64, Ino> {
        let mut lasting = self.open.lock().clone();
        task::next_round(ROUND_INTERVAL).await;
        let open = self.open.lock();
        lasting.retain(|handle, _| open.contains_key(handle));
        lasting
    }
}

impl Vfs {
    /// Publishes the locks that `scan` finds in the kernel, and compares them with those of other nodes.
    /// Never returns.
    pub async fn watch_directory_locks<F: Future<Output = Vec<DirectoryLock>>>(&self, scan: impl Fn() -> F) {
        let state = &self.directory_locks;
        // The handles that were open throughout the previous round.
        let mut scanned = BTreeMap::new();
        let mut scanned_at = Moment::START;
        let mut held = BTreeSet::new();

        loop {
            let lasting = state.next_round().await;
            let now = self.clock.monotonic();
            if lasting.is_empty() {
                held.clear();
            } else if lasting != scanned
                || now >= scanned_at + SCAN_INTERVAL
                || !state.conflicts.lock().is_empty()
            {
                let directories: BTreeSet<_> = lasting.values().copied().collect();
                let found = scan().await.into_iter();
                held = found
                    .filter(|lock| directories.contains(&lock.ino))
                    .take(MARKS_MAX)
                    .collect();
                scanned_at = now;
            }
            scanned = lasting;

            // Marks are compared even if publishing has failed.
            let published = self.publish_marks(&held).await;
            if let Err(error) = published.and(self.find_conflicts(&held).await) {
                tracing::debug!(%error, "cannot compare the locks of directories");
            } else if held.is_empty() && state.open.lock().is_empty() {
                // Without an open directory there is no such lock, so the task sleeps.
                state.was_opened.notified().await;
            }
        }
    }

    /// Reports the directories whose locks on this node conflict with those on another one.
    #[must_use]
    pub fn directory_lock_warnings(&self) -> Vec<String> {
        let conflicts = self.directory_locks.conflicts.lock();
        let lasting = conflicts
            .values()
            .filter(|conflict| conflict.rounds > UNREPORTED_ROUNDS);
        let warning = |conflict: &DirectoryConflict| {
            format!(
                "a program has locked the directory {:?}, and so has one on {}. They can damage its files, because \
                 such a lock holds only on its node. Stop one of them",
                conflict.path, conflict.other_node
            )
        };
        lasting.map(warning).collect()
    }

    /// Makes this node's marks equal to the locks in `held`.
    async fn publish_marks(&self, held: &BTreeSet<DirectoryLock>) -> Result<(), FsError> {
        // Compare with the lock table, and not with the last round: the table also has the marks of an
        // earlier daemon, and lacks those of an ended session.
        for holder in self.locks.holders_with(NO_HANDLE) {
            let lock = DirectoryLock::of_mark(holder.ino, holder.token);
            if !held.contains(&lock) {
                self.unlock(&lock.mark()).await?;
            }
        }

        for mark in held.iter().map(|lock| lock.mark()) {
            if !self.holds(mark.ino, self.lock_of(&mark).owner)? {
                self.lock(mark, false).await?;
            }
        }
        Ok(())
    }

    /// Renews the list of conflicts, and logs those that have just lasted long enough.
    async fn find_conflicts(&self, held: &BTreeSet<DirectoryLock>) -> Result<(), FsError> {
        let mut earlier = self.directory_locks.conflicts.lock().clone();
        let mut conflicts = BTreeMap::new();
        for lock in held {
            let Some(other_node) = self.conflicting_node(*lock)? else {
                continue;
            };
            let (path, rounds) = match earlier.remove(&lock.ino) {
                Some(known) => (known.path, known.rounds.saturating_add(1)),
                None => {
                    let mut search =
                        NameSearch::new(self.backend.reader(), self.limits.name_search_entries_max);
                    (search.path(lock.ino, b"").await?, 1)
                }
            };
            if rounds == UNREPORTED_ROUNDS + 1 {
                tracing::warn!(?path, %other_node, "programs on two nodes have locked this directory");
            }

            conflicts.insert(
                lock.ino,
                DirectoryConflict {
                    path,
                    other_node,
                    rounds,
                },
            );
            if conflicts.len() == WARNINGS_MAX {
                break;
            }
        }

        *self.directory_locks.conflicts.lock() = conflicts;
        Ok(())
    }

    fn conflicting_node(&self, own: DirectoryLock) -> Result<Option<String>, FsError> {
        let marks = self.backend.reader().file_locks(own.ino)?;
        let session = self.backend.session();
        let other = marks.iter().map(|mark| mark.owner).find(|owner| {
            // The directory of an exclusive volume also has its holder's lock, which is of another kind.
            owner.kind == LockKind::Flock
                && owner.session != session
                && (own.exclusive || DirectoryLock::of_mark(own.ino, owner.token).exclusive)
        });
        Ok(other.and_then(|owner| self.node_name_of(owner)))
    }
}

#[cfg(test)]
mod tests {
    use raftstore::meta::ROOT_INO;

    use super::*;
    use crate::PosixLimits;
    use crate::testing::LocalCluster;

    #[tokio::test]
    async fn the_lock_of_an_exclusive_volume_is_no_mark() {
        let cluster = LocalCluster::new(1 << 30).unwrap();
        let one = cluster.vfs(PosixLimits::default()).unwrap();
        let other = cluster.vfs(PosixLimits::default()).unwrap();
        let lock = DirectoryLock {
            ino: ROOT_INO,
            exclusive: true,
        };

        other.lock_volume(ROOT_INO).await.unwrap();
        assert_eq!(one.conflicting_node(lock).unwrap(), None);

        other.lock(lock.mark(), false).await.unwrap();
        assert!(one.conflicting_node(lock).unwrap().is_some());
    }
}

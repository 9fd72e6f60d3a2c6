//! Holds the leases of an earlier daemon while the next daemon starts.
//!
//! A *lease* is a node's permission to use an inode without asking the cluster. After a crash or a restart,
//! the next daemon continues the earlier one's session with the cluster, and so has its leases. It reads them
//! from the *mount log*, which is memory that outlives a daemon. A start on a slow device can take long, and
//! other nodes may be waiting for those leases. The daemon cannot commit before it has opened its files on
//! the device, so it must keep the *dirty* leases: those under which a change may be uncommitted. But it can
//! give up the *clean* ones, which are all others.
//!
//! The starting daemon waits until [`EarlierLeases::valid_until`] has passed, because the kernel may answer
//! from its cache under the leases until then. It then calls [`EarlierLeases::keep_only_dirty`], and reports
//! the result to the leader. When the mount is ready, it [takes](EarlierLeases::take) what is left. After a
//! fast start, that is all leases.
//!
//! A lease leaves the mount log before the leader learns that it is free. So if this daemon crashes too, its
//! successor never takes over a lease that this one has returned. And `take` and `keep_only_dirty` share one
//! lock, so the mount never gets a lease that is reported as free.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::clock::Moment;

use super::MountLog;
use super::kept::KeptMount;

use crate::lease::LeaseKey;

/// In each map of leases, the value says whether the lease is exclusive.
#[derive(Debug)]
pub struct EarlierLeases {
    /// From the mount log, or else from the first call of [`EarlierLeases::valid_until`].
    valid_until: OnceLock<Moment>,
    dirty: BTreeMap<LeaseKey, bool>,
    /// `None` once the mount has taken the leases over.
    held: Mutex<Option<BTreeMap<LeaseKey, bool>>>,
    /// The log of the earlier daemon.
    log: Arc<MountLog>,
}

impl EarlierLeases {
    pub(super) fn new(mount: &KeptMount, log: Arc<MountLog>, valid_until_ms: Option<u64>) -> Self {
        Self {
            valid_until: valid_until_ms
                .map(|ms| (Moment::START + Duration::from_millis(ms)).into())
                .unwrap_or_default(),
            dirty: mount.dirty_leases(),
            held: Mutex::new(Some(mount.leases.clone())),
            log,
        }
    }

    /// Until when earlier daemons could use the leases. `latest` is the caller's upper bound for that time.
    /// The result is never later. If the last daemon has not recorded the time, the bound of the first call
    /// stands in for it. So the result does not move on with the caller's clock.
    #[must_use]
    pub fn valid_until(&self, latest: Moment) -> Moment {
        latest.min(*self.valid_until.get_or_init(|| latest))
    }

    /// Gives up the clean leases, also for later daemons. The result is the dirty leases, which stay. It is
    /// `None` if the mount has taken the leases over.
    ///
    /// The kernel must not use answers of earlier daemons any more.
    #[must_use]
    pub fn keep_only_dirty(&self) -> Option<&BTreeMap<LeaseKey, bool>> {
        let mut guard = self.held.lock();
        let held = guard.as_mut()?;

        for key in held.keys().filter(|key| !self.dirty.contains_key(key)) {
            self.log.lease_gone(*key);
        }
        held.clone_from(&self.dirty);
        Some(&self.dirty)
    }

    /// Gives the held leases to the mount.
    #[must_use]
    pub fn take(&self) -> BTreeMap<LeaseKey, bool> {
        self.held.lock().take().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftstore::clock::Timestamp;
    use raftstore::meta::{Op, Reply, SessionId};
    use raftstore::testing::at_s;

    use super::*;
    use crate::mount_log::EarlierLog;
    use crate::mount_log::memory_file::MemoryFile;

    #[test]
    fn no_later_daemon_has_a_returned_lease() {
        let (log, file) = MountLog::create().unwrap();
        log.session(SessionId(9));
        for (number, parent) in [(1, 7), (2, 8)] {
            let key = LeaseKey::of_inode(parent);
            log.lease(key, true);
            let op = Op::Unlink {
                parent,
                name: "a".into(),
            };
            log.change(
                number,
                Timestamp::default(),
                &[key],
                &op,
                &Bytes::new(),
                &Reply::Done,
            );
        }
        log.queue_committed(1);
        let next_daemon = || EarlierLog::open(file.try_clone().unwrap()).unwrap().leases;
        let fast = next_daemon();
        assert_eq!(fast.take().len(), 2);
        assert_eq!(fast.keep_only_dirty(), None);
        let (slow, dirty) = (next_daemon(), BTreeMap::from([(LeaseKey::of_inode(8), true)]));
        assert_eq!(slow.keep_only_dirty(), Some(&dirty));
        assert_eq!(slow.take(), dirty);
        assert_eq!(next_daemon().take(), dirty);
    }

    #[test]
    fn the_validity_is_unknown_after_a_daemon_that_has_not_recorded_it() {
        let (log, file) = MountLog::create().unwrap();
        let next_daemon = || EarlierLog::open(file.try_clone().unwrap()).unwrap().leases;
        assert_eq!(next_daemon().valid_until(Moment::NEVER), Moment::NEVER);
        log.leases_valid_until(Moment::START + Duration::from_micros(6_999_500));
        for _ in 0..2 {
            assert_eq!(next_daemon().valid_until(Moment::NEVER), at_s(7));
        }
        let mut killed_daemon = MemoryFile::open(file.try_clone().unwrap()).unwrap();
        killed_daemon.count_run().unwrap();
        assert_eq!(next_daemon().valid_until(Moment::NEVER), Moment::NEVER);
    }
}

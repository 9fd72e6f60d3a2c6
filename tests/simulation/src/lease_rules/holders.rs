//! The rules for holding, using and returning a lease.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Weak;
use std::time::Duration;

use crate::kernel::Kernel;
use crate::os::{self, HostId};

/// The numbers of ranges are those of `LeaseTryRange` in bramble.proto.
const FIRST_RANGE: u64 = 1 << 63;
const RANGE_INODES: u64 = 4096;

fn range_of(ino: u64) -> u64 {
    FIRST_RANGE + ino / RANGE_INODES
}

/// `None` for the lease of an inode or of a project.
fn inodes_of(lease: u64) -> Option<RangeInclusive<u64>> {
    let first = lease.checked_sub(FIRST_RANGE)? * RANGE_INODES;
    Some(first..=first + (RANGE_INODES - 1))
}

#[derive(Debug, Clone, Copy, Default)]
struct KnownLease {
    is_exclusive: bool,
    /// The node has created the inode. Others may hold its range until the node has claimed it.
    is_created: bool,
    /// Another node has changed the inode since the grant.
    is_outdated: bool,
}

impl KnownLease {
    fn excludes_range(&self) -> bool {
        self.is_exclusive && !self.is_created
    }
}

/// What one mount may do. It outlives the daemons of that mount.
#[derive(Default)]
struct MountLeases {
    kernel: Weak<Kernel>,
    session: Option<u64>,
    /// On the clock of its host.
    valid_until: Duration,
    leases: BTreeMap<u64, KnownLease>,
}

impl MountLeases {
    fn conflicts_with(&self, ino: u64, wanted: KnownLease) -> bool {
        if let Some(inodes) = inodes_of(ino) {
            return self.leases.range(inodes).any(|(_, held)| held.excludes_range());
        }
        self.leases
            .get(&ino)
            .is_some_and(|held| held.is_exclusive || wanted.is_exclusive)
            || (wanted.excludes_range() && self.leases.contains_key(&range_of(ino)))
    }
}

pub(super) struct LeaseHolders {
    mounts: BTreeMap<HostId, MountLeases>,
    /// The log index and the session of the last change of each inode.
    last_changes: BTreeMap<u64, (u64, u64)>,
}

impl LeaseHolders {
    pub(super) const fn new() -> Self {
        Self {
            mounts: BTreeMap::new(),
            last_changes: BTreeMap::new(),
        }
    }

    fn mount(&mut self, host: HostId) -> &mut MountLeases {
        self.mounts.entry(host).or_default()
    }

    fn is_valid(&self, host: HostId) -> bool {
        os::has_power(host) && os::host_time(host) < self.mounts[&host].valid_until
    }

    pub(super) fn session_of(&self, host: HostId) -> Option<u64> {
        self.mounts.get(&host)?.session
    }

    /// `None` if no mount has leases of the session. A daemon that stops drops them all, and ends its session at once.
    pub(super) fn host_of(&self, session: u64) -> Option<HostId> {
        let mut hosts = self
            .mounts
            .keys()
            .copied()
            .filter(|host| !self.mounts[host].leases.is_empty());
        hosts.find(|host| self.session_of(*host) == Some(session) && os::has_power(*host))
    }

    pub(super) fn replace_mount(&mut self, host: HostId, kernel: Weak<Kernel>) {
        *self.mount(host) = MountLeases {
            kernel,
            ..MountLeases::default()
        };
    }

    pub(super) fn begin_session(&mut self, host: HostId, session: u64) {
        if let Some(earlier) = self.session_of(host).filter(|earlier| *earlier != session) {
            self.end_session(host, earlier);
        }
        self.mount(host).session = Some(session);
    }

    pub(super) fn end_session(&mut self, host: HostId, session: u64) {
        if self.session_of(host) == Some(session) {
            let kernel = self.mount(host).kernel.clone();
            self.replace_mount(host, kernel);
        }
    }

    /// No other node may be able to use a conflicting lease.
    fn check_alone(&self, host: Option<HostId>, ino: u64, lease: KnownLease, deed: &str) {
        for (other, mount) in self.mounts.iter().filter(|(other, _)| Some(**other) != host) {
            assert!(
                !mount.conflicts_with(ino, lease) || !self.is_valid(*other),
                "invariant 4: {deed} while node{other} can use a conflicting lease: {ino}, {lease:?}"
            );
        }
    }

    pub(super) fn extend_validity(&mut self, host: HostId, until: Duration) {
        let had_lapsed = !self.is_valid(host);
        self.mount(host).valid_until = until;
        if !had_lapsed || !self.is_valid(host) {
            return;
        }
        for (ino, lease) in &self.mounts[&host].leases {
            assert!(
                !lease.is_outdated,
                "invariant 4: a node goes on with a lease of what another node has changed: node{host}, {ino}"
            );
            self.check_alone(Some(host), *ino, *lease, "a node goes on after a silence");
        }
    }

    pub(super) fn create(&mut self, host: HostId, ino: u64) {
        self.mount(host).leases.entry(ino).or_default().is_created = true;
    }

    pub(super) fn hold(&mut self, host: HostId, ino: u64, is_exclusive: bool) {
        let lease = self.mount(host).leases.entry(ino).or_default();
        lease.is_exclusive = is_exclusive;
        let lease = *lease;
        if self.is_valid(host) {
            self.check_alone(Some(host), ino, lease, "a node gets a lease");
        }
    }

    pub(super) fn give_up(&mut self, host: HostId, lease: u64) {
        let mount = self.mount(host);
        mount.leases.remove(&lease);
        let Some(kernel) = mount.kernel.upgrade() else {
            return;
        };
        let inodes = inodes_of(lease).unwrap_or(lease..=lease);
        let is_leased = |ino: &u64| {
            [*ino, range_of(*ino)]
                .iter()
                .any(|key| mount.leases.contains_key(key))
        };
        let names = kernel.cached_names_in(lease);
        assert!(
            names.is_empty() && kernel.cached_attributes(inodes).iter().all(is_leased),
            "invariant 4: a node returns a lease under which its kernel still answers: node{host}, {lease}, {names:?}"
        );
    }

    pub(super) fn check_cached(&mut self, host: HostId, until: Duration) {
        assert!(
            until <= self.mount(host).valid_until,
            "invariant 4: a kernel may cache an answer beyond the validity of its leases: node{host}"
        );
    }

    /// The node has decided to read or change the inode at `now` on its clock, with the log up to `applied`.
    pub(super) fn check_use(
        &mut self,
        host: HostId,
        ino: u64,
        is_exclusive: bool,
        now: Duration,
        applied: u64,
    ) {
        let mount = &self.mounts[&host];
        // The times are rounded down.
        assert!(
            now <= mount.valid_until,
            "invariant 4: a node uses a lease after the end of its validity: node{host}, {ino}"
        );
        let Some(&lease) = mount.leases.get(&ino).or(mount.leases.get(&range_of(ino))) else {
            panic!("invariant 4: a node uses an inode without its lease: node{host}, {ino}");
        };
        // The grant of a range says nothing about the inodes that others create in it.
        if !mount.leases.contains_key(&ino) && self.is_valid(host) {
            self.check_alone(Some(host), ino, lease, "a node reads under a range");
        }
        assert!(
            lease.is_exclusive || !is_exclusive,
            "invariant 11: a node changes an inode under a shared lease: node{host}, {ino}"
        );
        if let Some(&(index, by)) = self.last_changes.get(&ino) {
            assert!(
                applied >= index || mount.session == Some(by),
                "invariant 4: a node uses a lease before it has applied the last holder's changes: node{host}, {ino}"
            );
        }
        if is_exclusive {
            self.outdate_others(Some(host), ino, lease);
        }
    }

    pub(super) fn commit(&mut self, session: u64, ino: u64, index: u64) {
        self.last_changes.insert(ino, (index, session));
        let host = self.host_of(session);
        // The leases of a mount that has ended are unknown.
        let unknown = KnownLease {
            is_exclusive: true,
            is_created: true,
            is_outdated: false,
        };
        let lease = host.map_or(Some(unknown), |host| self.mounts[&host].leases.get(&ino).copied());
        let Some(lease) = lease.filter(|lease| lease.is_exclusive) else {
            panic!(
                "invariant 11: a change commits after its node has returned the lease: {ino} in the entry {index}"
            );
        };
        self.check_alone(host, ino, lease, "a change commits");
        self.outdate_others(host, ino, lease);
    }

    fn outdate_others(&mut self, host: Option<HostId>, ino: u64, lease: KnownLease) {
        let keys = [Some(ino), lease.excludes_range().then(|| range_of(ino))];
        for (_, mount) in self.mounts.iter_mut().filter(|(other, _)| Some(**other) != host) {
            for key in keys.into_iter().flatten() {
                mount.leases.entry(key).and_modify(|held| held.is_outdated = true);
            }
        }
    }
}

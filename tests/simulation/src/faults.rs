//! The faults of a round, and what each one may do to programs.

use std::fmt;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use crate::device::Trap;
use crate::store_files::StoreFile;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// Loses what the device has not synced. With a trap, the power fails at a sync.
    PowerCut(Option<Trap>),
    /// A power cut of all nodes.
    Blackout,
    /// Right after an fsync, as many nodes lose power as `status` allows. One device is slow meanwhile.
    DeathsAfterSync,
    /// The service is stopped and started.
    Stop,
    /// The daemon is killed, and so are some of its successors during their start.
    Crash,
    /// Several daemons in a row die just before they answer a write.
    CrashInWrite,
    /// The daemon dies while the cluster takes a batch in parts. Its successor dies at one step of its start.
    CrashInBatch,
    /// The daemon is killed, and the device hangs while the next one starts.
    StalledStart,
    /// The daemon is killed, and the service manager takes long to start the next one.
    LateSuccessor,
    /// The daemon hands over to the next one, which is the newest program.
    Upgrade,
    /// As `Upgrade`, but the new program does not get through its start, and the old one returns.
    FailedUpgrade,
    /// SIGSTOP.
    Pause,
    /// The device refuses one write or one sync.
    Refusal(Trap),
    StalledDevice,
    /// The device drops out. A temporary node continues the mount until it is back.
    Unplugged,
    FullDevice,
    /// Other programs fill several devices at the same moment.
    FullDevices,
    /// Bits flip on the device.
    Damage,
    /// The node returns with an older copy of its store.
    OldStore,
    /// A blank device replaces that of a dead node.
    Replacement,
    /// The administrator removes the node. Then it joins with a blank device.
    Removal,
    /// The administrator changes `--data` of a node.
    DataChange,
    /// The wall clock jumps by up to a year.
    ClockJump,
    /// The node's link is cut.
    CutOff,
    /// As `CutOff`, but a firewall answers the other nodes with resets.
    Firewall,
    /// The node and one other cannot reach each other.
    CutPair,
    /// Everything that the node sends to one other is lost.
    OneWay,
    /// The node's link loses and delays packets.
    BadLink,
    /// The node's link carries 10 Mbit/s or less.
    SlowLink,
    /// The node's device writes slowly.
    SlowDevice,
    AllLinks,
    /// Connections between all nodes break again and again.
    Resets,
}

use FaultKind::*;

/// A kind that stands here twice is twice as likely.
const KINDS: [FaultKind; 44] = [
    PowerCut(None),
    PowerCut(Some(Trap::PowerCutBeforeSync)),
    PowerCut(Some(Trap::PowerCutAfterSync)),
    Blackout,
    Blackout,
    DeathsAfterSync,
    DeathsAfterSync,
    Stop,
    Crash,
    Crash,
    CrashInWrite,
    CrashInBatch,
    StalledStart,
    LateSuccessor,
    Upgrade,
    Upgrade,
    FailedUpgrade,
    Pause,
    Refusal(Trap::FailedWrite),
    Refusal(Trap::FailedSync),
    Unplugged,
    Unplugged,
    StalledDevice,
    FullDevice,
    FullDevice,
    FullDevices,
    FullDevices,
    Damage,
    OldStore,
    Replacement,
    Removal,
    DataChange,
    DataChange,
    ClockJump,
    CutOff,
    CutOff,
    Firewall,
    CutPair,
    OneWay,
    BadLink,
    SlowLink,
    SlowDevice,
    AllLinks,
    Resets,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    pub kind: FaultKind,
    pub node: usize,
    /// For faults between two nodes.
    pub other: usize,
    /// For faults of several nodes: one bit for each node that is hit besides these two.
    pub further: u8,
    /// For traps and damage.
    pub file: StoreFile,
    pub lasts: Duration,
}

/// A kind of fault, with the kind of file if the daemon's answer depends on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FaultCase(FaultKind, Option<StoreFile>);

impl FaultCase {
    fn new(kind: FaultKind, file: StoreFile) -> Self {
        Self(kind, matches!(kind, Refusal(_) | Damage).then_some(file))
    }

    pub fn all() -> Vec<Self> {
        let cases = KINDS
            .into_iter()
            .flat_map(|kind| StoreFile::ALL.map(|file| Self::new(kind, file)));
        let mut cases = Vec::from_iter(cases);
        cases.dedup();
        cases
    }
}

impl fmt::Display for FaultCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)?;
        self.1.map_or(Ok(()), |file| write!(f, " in {file:?}"))
    }
}

impl Fault {
    /// A fault that involves no second node.
    pub fn of_node(node: usize, kind: FaultKind, file: StoreFile, lasts: Duration) -> Self {
        Self {
            kind,
            node,
            other: node,
            further: 0,
            file,
            lasts,
        }
    }

    pub fn random(rng: &mut StdRng, nodes: usize, leader: usize, kinds: &[FaultKind]) -> Self {
        let node = if rng.random_bool(0.3) {
            leader
        } else {
            rng.random_range(0..nodes)
        };
        let lasts_ms = [0..1000, 1000..7000, 7000..12_000, 7000..12_000, 12_000..60_000]
            .choose(rng)
            .unwrap();
        Self {
            kind: *kinds.choose(rng).unwrap(),
            node,
            other: (node + rng.random_range(1..nodes)) % nodes,
            further: rng.random::<u8>() & rng.random::<u8>(),
            file: *StoreFile::ALL.choose(rng).unwrap(),
            lasts: Duration::from_millis(rng.random_range(lasts_ms.clone())),
        }
    }

    /// Chooses one fault, or two that overlap. `only` limits the first to kinds whose names begin with it. `A+B` also
    /// limits the second.
    pub fn plan(rng: &mut StdRng, nodes: usize, leader: usize, only: &str) -> Vec<Self> {
        let (only_first, only_second) = only.split_once('+').unwrap_or((only, ""));
        let first = Self::random(rng, nodes, leader, &Self::kinds(only_first));
        let second = Self::random(rng, nodes, leader, &Self::kinds(only_second));
        let overlaps = (rng.random_bool(0.6) || !only_second.is_empty()) && first.can_overlap(second);
        [first].into_iter().chain(overlaps.then_some(second)).collect()
    }

    pub fn case(self) -> FaultCase {
        FaultCase::new(self.kind, self.file)
    }

    pub fn with_case(self, FaultCase(kind, file): FaultCase) -> Self {
        Self {
            kind,
            file: file.unwrap_or(self.file),
            ..self
        }
    }

    /// The kinds whose names begin with `prefix`.
    pub fn kinds(prefix: &str) -> Vec<FaultKind> {
        let is_wanted = |kind: &FaultKind| {
            StoreFile::ALL
                .iter()
                .any(|file| FaultCase::new(*kind, *file).to_string().starts_with(prefix))
        };
        KINDS.into_iter().filter(is_wanted).collect()
    }

    pub fn can_overlap(self, other: Self) -> bool {
        let has_one_target = match (self.is_about_links(), other.is_about_links()) {
            _ if [self.kind, other.kind].contains(&DataChange) => self.kind == other.kind,
            (true, true) => true,
            (false, false) => self.node == other.node || self.has_many_hosts() || other.has_many_hosts(),
            _ => false,
        };
        !has_one_target && !self.uses_all_margin() && !other.uses_all_margin()
    }

    /// Whether the cluster must be healthy before this fault, and tolerates no other one.
    pub fn uses_all_margin(self) -> bool {
        self.loses_copies() || matches!(self.kind, DeathsAfterSync | Unplugged)
    }

    /// The node can repair its chunks while it works.
    fn damages_state(self) -> bool {
        self.kind == Damage && self.file != StoreFile::Pack
    }

    fn has_many_hosts(self) -> bool {
        matches!(self.kind, Blackout | FullDevices)
    }

    /// Whether another program fills the device of `node`.
    pub fn fills(self, node: usize) -> bool {
        match self.kind {
            FullDevice => node == self.node,
            FullDevices => [self.node, self.other].contains(&node) || self.further & (1 << node) != 0,
            _ => false,
        }
    }

    /// Data that was synced on two nodes is lost if one loses its copy and the other fails.
    pub fn loses_copies(self) -> bool {
        matches!(self.kind, Damage | OldStore | Replacement | Removal)
    }

    fn is_about_links(self) -> bool {
        matches!(
            self.kind,
            CutOff | Firewall | CutPair | OneWay | BadLink | SlowLink | AllLinks | Resets
        )
    }

    /// Whether another daemon continues the node's mount.
    pub fn hands_over(self) -> bool {
        matches!(
            self.kind,
            Crash
                | CrashInWrite
                | CrashInBatch
                | StalledStart
                | LateSuccessor
                | Upgrade
                | FailedUpgrade
                | Refusal(_)
                | Unplugged
        )
    }

    /// Whether a daemon of `node` may end with an error.
    pub fn may_end_daemon(self, node: usize) -> bool {
        self.fills(node)
            || (node == self.node
                && (matches!(self.kind, Refusal(_) | Unplugged | OldStore | Removal) || self.damages_state()))
    }

    /// Whether calls on `node` may wait for as long as this fault lasts.
    pub fn hits(self, node: usize) -> bool {
        match self.kind {
            Damage | DataChange | ClockJump if !self.damages_state() => false,
            Blackout | DeathsAfterSync | FullDevices | AllLinks | Resets | BadLink => true,
            CutPair | OneWay => [self.node, self.other].contains(&node),
            _ => self.node == node,
        }
    }

    /// Whether `node` may lose its session, and with it its unsynced changes.
    pub fn endangers(self, node: usize) -> bool {
        let is_silent = matches!(
            self.kind,
            Pause | StalledDevice | CutOff | Firewall | CutPair | OneWay | SlowLink | SlowDevice | Removal
        );
        ((is_silent || self.damages_state()) && self.hits(node)) || self.fills(node) || self.kind == BadLink
    }
}

//! Faults that hit the cluster while programs use it. Each fault proves that it happened.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::consequences::Consequences;
use super::handovers::{self, StalledStart, TAKEOVER_STEPS, TakeoverWatch};
use super::history::{Seconds, now_us};
use super::machine::{LAG_MAX, LagMonitor, SlowDevice, device_dir, fill};
use crate::run::{describe, run, sh, try_run};
use crate::{Cluster, wait_for};

/// Within this time after a device has space again, all nodes must know it.
const SPACE_TIMEOUT: Duration = Duration::from_secs(30);
/// A node keeps its session if the next daemon serves the mount within this time, although other nodes wait for its
/// uncommitted changes.
const TAKEOVER_MAX: Duration = Duration::from_millis(4500);

/// Something that goes wrong until the test ends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// `kill -9` of a node's daemon.
    Kill(usize),
    /// `kill -9` of a node's daemon, twice. Another daemon continues its mount at once, so programs notice nothing.
    Crash(usize),
    /// Like `Crash`, but the second daemon dies at this step of its takeover.
    CrashInTakeover(usize, &'static str),
    /// The daemon is killed, and the device hangs while the next one starts.
    StalledStart(usize),
    /// The daemon restarts, as for an upgrade.
    Restart(usize),
    /// The daemon restarts while its service manager does not respond.
    SlowManager(usize),
    /// The device refuses one write to the journal.
    RefusedWrite(usize),
    /// Somebody starts a second daemon for the same store.
    TwoDaemons(usize),
    /// `kill -9` of all daemons at once.
    KillAll,
    /// SIGSTOP. When the daemon continues, the clock has jumped ahead.
    Stop(usize),
    /// A node's link is cut.
    CutOff(usize),
    /// Two nodes cannot reach each other.
    Link(usize, usize),
    /// Everything that the first node sends to the second is lost. The other direction works.
    OneWay(usize, usize),
    /// All links are cut, as when a switch reboots.
    AllLinks,
    /// A node's device responds only now and then.
    Slow(usize),
    /// Another program fills a node's device.
    Full(usize),
    /// A node is killed, and restarts from an older copy of its store.
    OldStore(usize),
}

impl Fault {
    /// The nodes whose daemon or device this fault hits.
    fn nodes(self) -> BTreeSet<usize> {
        match self {
            Self::Kill(node)
            | Self::Stop(node)
            | Self::Slow(node)
            | Self::Full(node)
            | Self::OldStore(node) => BTreeSet::from([node]),
            Self::KillAll => (0..3).collect(),
            _ => self.handed_over().into_iter().collect(),
        }
    }

    /// The node on which another daemon continues the mount.
    pub(super) fn handed_over(self) -> Option<usize> {
        match self {
            Self::Crash(node)
            | Self::CrashInTakeover(node, _)
            | Self::StalledStart(node)
            | Self::Restart(node)
            | Self::SlowManager(node)
            | Self::RefusedWrite(node)
            | Self::TwoDaemons(node) => Some(node),
            _ => None,
        }
    }

    /// Whether this fault hits the daemon, the device or a link of `node`.
    pub(super) fn hits(self, node: usize) -> bool {
        self == Self::AllLinks || self.nodes().contains(&node) || self.nodes_at_risk().contains(&node)
    }

    /// Whether both faults can happen at the same time.
    #[must_use]
    pub fn can_overlap(self, other: Self) -> bool {
        // Data that was synced on two nodes is lost if one restarts from an old copy and the other fails.
        if [self, other]
            .iter()
            .any(|fault| matches!(fault, Self::OldStore(_)))
        {
            return false;
        }
        let (nodes, others) = (self.nodes(), other.nodes());
        let both_cut_links = nodes.is_empty() && others.is_empty();
        !both_cut_links && nodes.is_disjoint(&others)
    }

    /// The nodes that may lose their session, and with it their unsynced changes.
    fn nodes_at_risk(self) -> Vec<usize> {
        match self {
            Self::Stop(node) | Self::CutOff(node) | Self::Slow(node) | Self::Full(node) => vec![node],
            Self::Link(one, other) | Self::OneWay(one, other) => vec![one, other],
            _ => Vec::new(),
        }
    }

    /// Whether `self` fills a device while `other` takes a node away. Calls may then fail on all nodes,
    /// because a majority of the devices must have space.
    fn lacks_room_with(self, other: Self) -> bool {
        matches!(self, Self::Full(_)) && !matches!(other, Self::Full(_) | Self::AllLinks)
    }

    /// Chooses a fault after which another daemon continues the mount. Consecutive turns give all kinds.
    pub(super) fn handover(rng: &mut StdRng, turn: u64) -> Self {
        let node = rng.random_range(0..3);
        let kinds = [
            Self::Crash(node),
            Self::CrashInTakeover(node, TAKEOVER_STEPS[rng.random_range(0..3)]),
            Self::StalledStart(node),
            Self::Restart(node),
            Self::SlowManager(node),
            Self::RefusedWrite(node),
            Self::TwoDaemons(node),
        ];
        kinds[usize::try_from(turn).unwrap() % kinds.len()]
    }

    /// Chooses a fault. `kind` 0 cuts all links, 1 isolates a node, and 2 kills daemons. Any other number allows every
    /// kind that can begin without a majority.
    #[must_use]
    pub fn random(rng: &mut StdRng, kind: u64) -> Self {
        let node = rng.random_range(0..3);
        let other = (node + rng.random_range(1..3)) % 3;
        match kind {
            0 => Self::AllLinks,
            1 => [
                Self::CutOff(node),
                Self::Stop(node),
                Self::CutOff(node),
                Self::Link(node, other),
                Self::OneWay(node, other),
            ][rng.random_range(0..5)],
            2 => [
                Self::Kill(node),
                Self::KillAll,
                Self::Kill(node),
                Self::OldStore(node),
            ][rng.random_range(0..4)],
            _ => [
                Self::Crash(node),
                Self::Kill(node),
                Self::Stop(node),
                Self::CutOff(node),
                Self::Link(node, other),
                Self::OneWay(node, other),
                Self::AllLinks,
                Self::Slow(node),
                Self::Full(node),
                Self::OldStore(node),
                Self::StalledStart(node),
            ][rng.random_range(0..11)],
        }
    }
}

/// Starts and ends faults, and records what they may have caused.
pub struct FaultInjector<'a> {
    cluster: &'a Cluster,
    pub consequences: Consequences,
    lines: Vec<(u64, String)>,
    lag: LagMonitor,
}

/// A fault that has begun.
pub struct ActiveFault {
    fault: Fault,
    begun_us: u64,
    slow: Option<SlowDevice>,
    copy: Option<PathBuf>,
    stalled: Option<StalledStart>,
    takeovers: Option<TakeoverWatch>,
}

impl<'a> FaultInjector<'a> {
    /// Prepares for a round. No fault has happened yet.
    #[must_use]
    pub fn new(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            consequences: Consequences::default(),
            lines: Vec::new(),
            lag: LagMonitor::start(),
        }
    }

    fn log(&mut self, what: impl Into<String>) {
        self.lines.push((now_us(), what.into()));
    }

    /// Starts a fault, and proves that it happened.
    ///
    /// # Panics
    /// If it did not happen.
    pub fn begin(&mut self, fault: Fault) -> ActiveFault {
        let begun_us = now_us();
        self.log(format!("begins: {fault:?}"));
        let mut active = ActiveFault {
            fault,
            begun_us,
            slow: None,
            copy: None,
            stalled: None,
            takeovers: fault
                .handed_over()
                .map(|node| TakeoverWatch::start(self.cluster.node(node))),
        };
        let network = self.cluster.network();
        match fault {
            Fault::Kill(node) => self.kill(&[node]),
            Fault::Crash(node) => drop(self.cluster.node(node).crash()),
            Fault::CrashInTakeover(node, step) => {
                handovers::crash_until(self.cluster.node(node), step);
                self.cluster.node(node).crash();
            }
            Fault::StalledStart(node) => active.stalled = Some(StalledStart::begin(self.cluster.node(node))),
            Fault::Restart(node) => drop(self.cluster.node(node).restart()),
            Fault::SlowManager(node) => handovers::restart_slowly(self.cluster.node(node)),
            Fault::RefusedWrite(node) => handovers::refuse_write(self.cluster.node(node)),
            Fault::TwoDaemons(node) => handovers::start_second_daemons(self.cluster, self.cluster.node(node)),
            Fault::KillAll => self.kill(&[0, 1, 2]),
            Fault::Stop(node) => self.cluster.node(node).signal("STOP"),
            Fault::CutOff(node) => {
                network.cut(node);
                assert!(!network.reaches((node + 1) % 3, node));
            }
            Fault::Link(one, other) => {
                network.cut_way(one, other);
                network.cut_way(other, one);
                assert!(!network.reaches(one, other));
            }
            Fault::OneWay(from, to) => {
                network.cut_way(from, to);
                // The pings arrive, but their answers are lost.
                let before = network.pings_received(from);
                assert!(!network.reaches(to, from));
                assert!(network.pings_received(from) > before, "both directions are cut");
            }
            Fault::AllLinks => {
                network.cut_all();
                assert!(!network.reaches(0, 1) && !network.reaches(1, 2));
            }
            Fault::Slow(node) => active.slow = Some(SlowDevice::start(device_dir(self.cluster.node(node)))),
            Fault::Full(node) => fill(&device_dir(self.cluster.node(node))),
            Fault::OldStore(node) => active.copy = Some(self.copy(node)),
        }
        active
    }

    /// Ends a fault, and restarts daemons that were killed.
    ///
    /// # Panics
    /// If that does not work.
    pub fn end(&mut self, active: &mut ActiveFault) {
        let network = self.cluster.network();
        match active.fault {
            Fault::Kill(node) => self.start(node),
            Fault::Crash(node) => drop(self.cluster.node(node).crash()),
            Fault::StalledStart(_) => active.stalled.take().expect("it has begun").end(),
            Fault::CrashInTakeover(..)
            | Fault::Restart(_)
            | Fault::SlowManager(_)
            | Fault::RefusedWrite(_)
            | Fault::TwoDaemons(_) => {}
            Fault::KillAll => (0..3).for_each(|node| self.start(node)),
            Fault::Stop(node) => self.cluster.node(node).signal("CONT"),
            Fault::CutOff(node) => network.heal(node),
            Fault::Link(one, other) => {
                network.heal_way(one, other);
                network.heal_way(other, one);
            }
            Fault::OneWay(from, to) => network.heal_way(from, to),
            Fault::AllLinks => network.heal_all(),
            Fault::Slow(_) => {
                let slow = active.slow.take().expect("it has begun");
                let times = slow.end();
                assert!(times > 0);
                self.log(format!("the device hung {times} times"));
            }
            Fault::Full(node) => {
                std::fs::remove_file(device_dir(self.cluster.node(node)).join("filler")).unwrap()
            }
            Fault::OldStore(node) => {
                self.kill(&[node]);
                let store = &self.cluster.node(node).store;
                std::fs::remove_dir_all(store).unwrap();
                std::fs::rename(active.copy.take().expect("it has begun"), store).unwrap();
                self.start(node);
            }
        }
        self.log(format!("ends: {:?}", active.fault));
    }

    /// Waits until all nodes are healthy after these faults.
    ///
    /// # Panics
    /// If a node does not recover.
    pub fn recover(&mut self, ended: &[ActiveFault]) {
        self.cluster.wait_healthy();
        if ended.iter().any(|active| matches!(active.fault, Fault::Full(_))) {
            self.wait_for_space();
        }
        self.log("all nodes are healthy");
        let end_us = now_us();
        let is_quick = |active: &ActiveFault| Some(active.takeovers.as_ref()?.longest() < TAKEOVER_MAX);
        for active in ended {
            let mut nodes = active.fault.nodes_at_risk();
            if is_quick(active) == Some(false) {
                self.log(format!("slow takeover: {active:?} may have ended the session"));
                nodes.extend(active.fault.handed_over());
            }
            if ended
                .iter()
                .any(|other| active.fault.lacks_room_with(other.fault) && is_quick(other) != Some(true))
            {
                self.log("too few devices had space: calls may have failed on all nodes");
                nodes = (0..3).collect();
            }
            for node in nodes {
                self.consequences.may_have_expired(node, active.begun_us, end_us);
                self.consequences
                    .may_have_been_bypassed(node, active.begun_us..end_us);
            }
        }
        let lag = self.lag.take();
        if lag > LAG_MAX {
            // Then the daemons may have had no processor time either.
            self.log(format!(
                "threads waited {lag:?} for a processor: all sessions may have ended"
            ));
            let start_us = ended.iter().map(|active| active.begun_us).min().unwrap_or(end_us);
            for node in 0..3 {
                self.consequences.may_have_expired(node, start_us, end_us);
                self.consequences.may_have_been_bypassed(node, start_us..end_us);
            }
        }
    }

    /// Waits until all nodes know that a device has space again. Nodes report their devices once a second, so writes
    /// can fail for that long after the space was freed.
    fn wait_for_space(&self) {
        for node in 0..3 {
            let mount = self.cluster.node(node).path("");
            wait_for("a report of free space", SPACE_TIMEOUT, || {
                (rustix::fs::statvfs(&mount).unwrap().f_bavail > 0).then_some(())
            });
        }
    }

    fn kill(&mut self, nodes: &[usize]) {
        let start_us = now_us();
        let pids = nodes
            .iter()
            .map(|node| self.cluster.node(*node).started_pid().to_string());
        let killed = try_run("kill", ["-9".to_owned()].into_iter().chain(pids));
        assert!(killed.status.success(), "{}", describe(&killed));
        for node in nodes {
            self.cluster.node(*node).kill9();
            self.consequences.killed(*node, start_us);
        }
    }

    fn start(&mut self, node: usize) {
        // For a moment, the kernel may still answer from the cache of the dead daemon's mount.
        std::thread::sleep(Duration::from_millis(400));
        self.consequences.started(node, now_us());
        self.cluster.start(node);
    }

    /// Copies a node's store while its daemon is down.
    fn copy(&mut self, node: usize) -> PathBuf {
        self.kill(&[node]);
        let store = &self.cluster.node(node).store;
        // A daemon that starts from an old store moves parts of it to `damaged-*`. Nobody reads those again.
        sh(store, "rm -rf damaged-*");
        let copy = store.with_extension("old");
        let paths = [Path::new("-a"), store, &copy];
        run("cp", paths);
        self.start(node);
        self.cluster.node(node).wait_healthy();
        copy
    }

    /// Describes what happened, with times relative to `origin_us`.
    #[must_use]
    pub fn describe(&self, origin_us: u64) -> String {
        let lines = self.lines.iter();
        lines
            .map(|(at, line)| format!("{} {line}\n", Seconds(*at, origin_us)))
            .collect()
    }
}

impl fmt::Debug for ActiveFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fault.fmt(f)
    }
}

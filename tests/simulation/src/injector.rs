//! Carries faults out.

use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use bramble_daemon::embedded::StopRequest;
use bramble_tests::consistency::consequences::Consequences;
use bramble_tests::consistency::history::now_us;
use bramble_tests::consistency::mount::ProgramHost;
use parking_lot::Mutex;
use raftstore::disk::SimDisk;
use raftstore::meta::FEATURE_LEVEL;
use rand::RngExt as _;
use rand::distr::uniform::{SampleRange, SampleUniform};

use crate::cluster::{Cluster, DATA_NODES_MIN, JOIN_TIME_MAX, wait_until};
use crate::device::Trap;
use crate::faults::{Fault, FaultKind};
use crate::node::Node;
use crate::os::{self, Link};
use crate::store_files::StoreFile;
use crate::{admin, fragments, trace};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A daemon takes at most 10 s for each of three steps of its stop.
const STOP_TIME_MAX: Duration = Duration::from_secs(35);
/// A trap that no call has sprung by then is removed.
const TRAP_TIME_MAX: Duration = Duration::from_secs(10);
/// With this much free space, a node refuses chunks, but its journal can grow.
pub const JOURNAL_ROOM_BYTES: u64 = 12 << 20;
const BOOT_SPREAD_MAX: Duration = Duration::from_secs(20);
const YEAR_S: i64 = 365 * 24 * 3600;

pub fn pick<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    os::random(|rng| rng.random_range(range))
}

/// Returns false if `is_done` is still false after `limit`.
pub fn poll(limit: Duration, mut is_done: impl FnMut() -> bool) -> bool {
    let deadline = os::now() + limit;
    while !is_done() && os::now() < deadline {
        sleep(POLL_INTERVAL);
    }
    is_done()
}

pub struct Injector<'a> {
    pub cluster: &'a Cluster,
    pub hosts: &'a [Arc<dyn ProgramHost>],
    pub consequences: Mutex<Consequences>,
    /// Runs while a fault lasts. The fault ends only afterwards.
    pub meanwhile: &'a (dyn Fn() + Sync),
}

impl<'a> Injector<'a> {
    pub fn new(cluster: &'a Cluster, hosts: &'a [Arc<dyn ProgramHost>]) -> Self {
        Self {
            cluster,
            hosts,
            consequences: Mutex::default(),
            meanwhile: &|| {},
        }
    }

    pub fn last(&self, time: Duration) {
        sleep(time);
        (self.meanwhile)();
    }

    /// Begins a fault, lets it last, and ends it. Returns whether it has met a call, a packet or a process.
    pub fn play(&self, fault: Fault) -> bool {
        let node = &self.cluster.nodes[fault.node];
        let ended_before = node.state().ended_daemons;
        let has_ended = || node.state().ended_daemons > ended_before;
        match fault.kind {
            FaultKind::PowerCut(trap) => return self.cut_power(node, trap, fault),
            FaultKind::Blackout => self.blackout(fault.lasts),
            FaultKind::DeathsAfterSync => return self.kill_after_sync(fault),
            FaultKind::Stop => {
                self.stop(node);
                self.last(fault.lasts);
                self.start(node);
            }
            FaultKind::Crash => {
                node.state().fatal_calls = (0..pick(0..3)).map(|_| pick(0..400)).collect();
                node.daemon()
                    .inspect(|daemon| os::die_after_calls(*daemon, pick(0..50)));
                poll(TRAP_TIME_MAX, || {
                    has_ended() && node.state().fatal_calls.is_empty()
                });
                // The last planned death may come a few seconds later, if its daemon is idle.
                self.last(fault.lasts);
                node.state().fatal_calls.clear();
                node.daemon().into_iter().for_each(os::spare);
            }
            FaultKind::CrashInWrite => {
                // The end of its session can have cost the node its mount.
                let Some(mount) = node.mount() else { return false };
                mount.kill_before_write_replies((0..pick(1..4)).map(|_| pick(0..2)).collect());
                self.last(fault.lasts);
                mount.kill_before_write_replies(Vec::new());
            }
            FaultKind::CrashInBatch => {
                // The other programs show whether a fault explains errors on this node.
                let _ = fragments::overwrite(&*self.hosts[node.host], node.host, || {
                    node.state().fatal_line = Some(pick(0..3));
                    node.daemon()
                        .inspect(|daemon| os::die_after_calls(*daemon, pick(0..30)));
                });
                node.state().fatal_line = None;
                node.daemon().into_iter().for_each(os::spare);
            }
            FaultKind::StalledStart => {
                node.device.set_stalled(true);
                sleep(Duration::from_millis(pick(0..1000) >> pick(0..10)));
                node.daemon().into_iter().for_each(os::kill);
                self.last(fault.lasts);
                node.device.set_stalled(false);
            }
            FaultKind::LateSuccessor => {
                let Some(daemon) = node.daemon() else { return false };
                node.state().start_delay = fault.lasts;
                os::kill(daemon);
                self.last(fault.lasts);
            }
            FaultKind::Upgrade => {
                node.state().feature_level = FEATURE_LEVEL;
                node.signal(StopRequest::Restart);
                poll(STOP_TIME_MAX, has_ended);
            }
            FaultKind::FailedUpgrade => {
                let old_level = std::mem::replace(&mut node.state().feature_level, FEATURE_LEVEL);
                node.signal(StopRequest::Restart);
                poll(STOP_TIME_MAX, has_ended);
                node.device.set_stalled(true);
                if !poll(fault.lasts, || node.is_served()) {
                    assert!(
                        trace::raised_level() <= old_level,
                        "the feature level has risen before {} could start, so its old program cannot return",
                        node.name()
                    );
                    node.state().feature_level = old_level;
                    node.daemon().into_iter().for_each(os::kill);
                }
                node.device.set_stalled(false);
            }
            FaultKind::Pause => {
                let Some(daemon) = node.daemon() else { return false };
                os::set_paused(daemon, true);
                self.last(fault.lasts);
                os::set_paused(daemon, false);
                return true;
            }
            FaultKind::Refusal(trap) => {
                // After a second refusal, the node may discard its store and its session. The model expects neither.
                if node.state().has_refused {
                    return false;
                }
                let has_sprung = Self::spring(node, trap, fault.file);
                node.state().has_refused = has_sprung;
                poll(Duration::from_secs(2), has_ended);
                return has_sprung;
            }
            FaultKind::StalledDevice => {
                node.device.set_stalled(true);
                self.last(fault.lasts);
                return node.device.set_stalled(false) > 0;
            }
            FaultKind::SlowDevice => {
                node.device.set_throttled(true);
                self.last(fault.lasts);
                return node.device.set_throttled(false) > 0;
            }
            FaultKind::FullDevice | FaultKind::FullDevices => {
                let filled = || self.cluster.nodes.iter().filter(|node| fault.fills(node.host));
                let left_bytes = pick(0..2) * JOURNAL_ROOM_BYTES;
                filled().for_each(|node| node.device.fill(left_bytes));
                self.last(fault.lasts);
                filled().for_each(|node| node.device.free());
                return true;
            }
            FaultKind::Unplugged => return self.unplug(node, fault.lasts),
            FaultKind::Damage => return self.damage(node, fault),
            FaultKind::OldStore => {
                let copy = node.device.contents().crash(pick(0..u64::MAX));
                self.last(fault.lasts);
                self.power_off(node);
                node.device.replace_contents(copy);
                self.power_on(node);
            }
            FaultKind::Replacement => {
                self.power_off(node);
                self.last(fault.lasts);
                self.join_blank(node);
            }
            FaultKind::Removal if self.must_keep_data(node) => {
                let removed = admin::remove_node(self.cluster.other_than(node), node.name());
                removed.expect_err("a removal has left one node with data");
            }
            FaultKind::Removal => self.remove(node, fault.lasts),
            FaultKind::DataChange => return self.change_data(node, fault.lasts),
            FaultKind::ClockJump => {
                os::jump_wall_clock(node.host, pick(-YEAR_S..YEAR_S) >> pick(0..24));
                return true;
            }
            FaultKind::Resets => {
                let resets = (0..pick(1..6)).map(|_| {
                    sleep(Duration::from_millis(pick(0..700)));
                    os::reset_connections()
                });
                return resets.sum::<usize>() > 0;
            }
            FaultKind::CutOff
            | FaultKind::Firewall
            | FaultKind::CutPair
            | FaultKind::OneWay
            | FaultKind::BadLink
            | FaultKind::SlowLink
            | FaultKind::AllLinks => {
                return self.break_links(fault);
            }
        }
        has_ended()
    }

    /// Returns whether a call of the daemon has sprung the trap.
    fn spring(node: &Node, trap: Trap, file: StoreFile) -> bool {
        if pick(0..3) == 0 {
            // The trap then meets a daemon that does not serve its mount yet.
            node.daemon().into_iter().for_each(os::kill);
        }
        let passing_calls = pick(0..if file == StoreFile::Journal { 8 } else { 2 });
        node.device.set_trap(Some((trap, file, passing_calls)));
        let has_sprung = || !node.device.has_trap();
        if matches!(file, StoreFile::Metadata | StoreFile::Note) && !poll(Duration::from_secs(1), has_sprung)
        {
            // A daemon writes these files seldom, but always at its end and at its start.
            node.signal(StopRequest::Restart);
        }
        poll(TRAP_TIME_MAX, has_sprung);
        !node.device.set_trap(None)
    }

    fn cut_power(&self, node: &Arc<Node>, trap: Option<Trap>, fault: Fault) -> bool {
        let begun_us = now_us();
        let has_sprung = trap.is_none_or(|trap| Self::spring(node, trap, fault.file));
        self.consequences.lock().killed(node.host, begun_us);
        node.power_off();
        self.last(fault.lasts);
        self.power_on(node);
        has_sprung
    }

    fn unplug(&self, node: &Node, lasts: Duration) -> bool {
        let daemon = node.daemon();
        node.device.set_unplugged(true);
        // A real daemon that writes nothing learns of it from /sys.
        if !poll(TRAP_TIME_MAX, || node.daemon() != daemon) {
            daemon.into_iter().for_each(os::kill);
        }
        assert!(
            poll(JOIN_TIME_MAX, || node.is_temporary() && node.is_served()),
            "no temporary node continues the mount of {}",
            node.name()
        );
        self.last(lasts);
        node.device.lose_power();
        node.device.set_unplugged(false);
        true
    }

    pub fn power_all_off(&self) {
        for node in &self.cluster.nodes {
            self.consequences.lock().killed(node.host, now_us());
            os::power_off(node.host);
        }
        self.cluster.nodes.iter().for_each(|node| node.power_off());
    }

    fn blackout(&self, lasts: Duration) {
        self.power_all_off();
        sleep(lasts);
        let first = pick(0..self.cluster.nodes.len());
        for node in self
            .cluster
            .nodes
            .iter()
            .cycle()
            .skip(first)
            .take(self.cluster.nodes.len())
        {
            self.power_on(node);
            sleep(lasts.mul_f64(pick(0.0..2.0)).min(BOOT_SPREAD_MAX) / (1 << pick(0..8)));
        }
    }

    pub fn power_off(&self, node: &Node) {
        self.consequences.lock().killed(node.host, now_us());
        node.power_off();
    }

    pub fn power_on(&self, node: &Arc<Node>) {
        node.power_on();
        self.start(node);
    }

    fn start(&self, node: &Arc<Node>) {
        self.consequences.lock().started(node.host, now_us());
        node.start();
    }

    fn stop(&self, node: &Node) {
        // Without a majority, a daemon that stops cannot commit its last changes.
        self.consequences.lock().killed(node.host, now_us());
        node.state().is_stopping = true;
        node.signal(StopRequest::Stop);
        assert!(
            poll(STOP_TIME_MAX, || !node.is_managed()),
            "{} does not stop",
            node.name()
        );
    }

    /// The node must be off.
    pub fn join_blank(&self, node: &Arc<Node>) {
        node.device.replace_contents(SimDisk::new());
        node.state().feature_level = FEATURE_LEVEL;
        node.power_on();
        self.consequences.lock().started(node.host, now_us());
        self.cluster.join(node);
    }

    fn remove(&self, node: &Arc<Node>, lasts: Duration) {
        self.consequences.lock().killed(node.host, now_us());
        node.state().is_stopping = true;
        wait_until(JOIN_TIME_MAX, || {
            let removed = admin::remove_node(self.cluster.other_than(node), node.name());
            match removed.map_err(|error| format!("cannot remove {}: {error}", node.name())) {
                // An earlier attempt has succeeded, although it reported an error.
                Err(error) if error.contains("there is no node") => Ok(()),
                removed => removed,
            }
        });
        self.last(lasts);
        node.power_off();
        // Only a node that replaces another inherits its setting.
        node.state().is_without_data = false;
        self.join_blank(node);
    }

    fn must_keep_data(&self, node: &Node) -> bool {
        node.keeps_data() && self.cluster.data_nodes() == DATA_NODES_MIN
    }

    fn change_data(&self, node: &Node, lasts: Duration) -> bool {
        if self.must_keep_data(node) {
            if os::has_power(node.host) {
                admin::set_node_data(node, node.name(), false).expect_err("only one node keeps data");
            }
            return false;
        }
        self.cluster.set_keeps_data(node, !node.keeps_data());
        self.last(lasts);
        true
    }

    fn break_links(&self, fault: Fault) -> bool {
        let bad = Link::Bad {
            lost_percent: pick(0..30),
            delay_ms_max: 1 << pick(0..10),
        };
        let slow = Link::Slow {
            host: fault.node,
            bytes_per_s: pick(500_000..1_250_000),
        };
        let state_of = |from: usize, to: usize| match fault.kind {
            FaultKind::AllLinks => Some(Link::Cut),
            FaultKind::OneWay => ((from, to) == (fault.node, fault.other)).then_some(Link::Cut),
            FaultKind::CutPair => (fault.hits(from) && fault.hits(to)).then_some(Link::Cut),
            _ if ![from, to].contains(&fault.node) => None,
            FaultKind::Firewall if to == fault.node => Some(Link::Rejecting),
            FaultKind::BadLink => Some(bad),
            FaultKind::SlowLink => Some(slow),
            _ => Some(Link::Cut),
        };
        let count = self.cluster.nodes.len();
        let ways = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
        let ways = ways.filter(|(from, to)| from != to);
        for (from, to) in ways.clone() {
            state_of(from, to).map(|link| os::set_link(from, to, link));
        }
        self.last(fault.lasts);
        ways.map(|(from, to)| os::set_link(from, to, Link::Good))
            .sum::<u64>()
            > 0
    }
}

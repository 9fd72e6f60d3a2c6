//! The nodes of one run.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bramble_daemon::embedded::{NoTuning, Tuning};
use bramble_tests::consistency::mount::OpenFile as _;
use bramble_tests::status::Status;
use bramble_write_behind::WriteBehindOptions;
use raftstore::meta::{FEATURE_LEVEL, LEVEL_MIN};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::json;

use crate::device::{CAPACITIES_BYTES, Device, SPEEDS};
use crate::history;
use crate::limits::SmallLimits;
use crate::node::{MOUNT_PATH, Node};
use crate::scenarios::Scenario;
use crate::{admin, os, trace};

pub const JOURNAL_SEGMENT_BYTES: u64 = 4 << 20;
const JOURNAL_BYTES_MAX: u64 = 4 * JOURNAL_SEGMENT_BYTES;
/// With this limit, a purge begins before the journal needs a further segment, as with the default one.
const READY_JOURNAL_BYTES: u64 = 8 * JOURNAL_SEGMENT_BYTES;
/// The cluster refuses a command that leaves fewer nodes with data.
pub const DATA_NODES_MIN: usize = 2;
const SCRUB_TIME_MAX: Duration = Duration::from_secs(600);
/// After the last fault, all nodes must be healthy and all calls must end within this time.
pub const RECOVERY_TIME_MAX: Duration = Duration::from_secs(30);
/// A new node must be healthy within this time.
pub const JOIN_TIME_MAX: Duration = Duration::from_secs(90);

pub struct Cluster {
    pub nodes: Vec<Arc<Node>>,
    /// With a short log, nodes that return need a snapshot.
    journal_entries_max: u64,
    /// Each journal takes all room that its limit allows, as soon as it is idle.
    has_ready_journals: bool,
    synced_copies_min: AtomicUsize,
    /// See [`SmallLimits::moment_bytes_max`].
    pub moment_bytes_max: Option<usize>,
    /// See [`SmallLimits::memory_divisor`].
    pub memory_divisor: usize,
    /// See [`WriteBehindOptions::closed_bytes_max`].
    pub closed_bytes_max: usize,
}

/// Calls `check` until it succeeds. Fails the run if that takes longer than `limit`.
pub fn wait_until(limit: Duration, mut check: impl FnMut() -> Result<(), String>) {
    let begun = os::now();
    while let Err(why) = check() {
        let waited = os::now() - begun;
        assert!(waited < limit, "after {waited:.0?}: {why}");
        std::thread::sleep((waited / 2).clamp(Duration::from_millis(50), Duration::from_secs(2)));
    }
}

pub fn wait_for(limit: Duration, failure: &str, mut is_done: impl FnMut() -> bool) {
    wait_until(limit, || {
        is_done().then_some(()).ok_or_else(|| failure.to_owned())
    });
}

/// Fails the run if `calls` fail or wait for long.
pub fn must_work<T: Send>(what: &str, calls: impl FnOnce() -> std::io::Result<T> + Send) -> T {
    must_work_within(RECOVERY_TIME_MAX, what, calls)
}

pub fn must_work_within<T: Send>(
    limit: Duration,
    what: &str,
    calls: impl FnOnce() -> std::io::Result<T> + Send,
) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(calls);
        wait_for(limit, &format!("{what} waits"), || thread.is_finished());
        thread
            .join()
            .unwrap()
            .unwrap_or_else(|error| panic!("{what} fails: {error}"))
    })
}

pub fn check_journal(node: &Node, status: &Status) {
    assert!(
        status.number("/journal/total_bytes") <= 4 * JOURNAL_BYTES_MAX,
        "invariant 10: {} has the journal {}",
        node.name(),
        status.0["journal"]
    );
}

fn voters_of(nodes: usize, data_nodes: usize) -> usize {
    if nodes < 5 || data_nodes < 4 { 3 } else { 5 }
}

impl Cluster {
    /// Sets a cluster up as an administrator does, and waits until it is healthy.
    pub fn found(
        rng: &mut StdRng,
        nodes: Option<u8>,
        without_data: Option<u8>,
        limits: Option<SmallLimits>,
        scenario: Option<Scenario>,
    ) -> Self {
        // A journal may grow to its limit, which would take most of the room of these scenarios.
        let has_ready_journals = matches!(scenario, Some(Scenario::Room | Scenario::History));
        let passes_days = scenario == Some(Scenario::History);
        let count = usize::from(nodes.unwrap_or(*[3, 3, 3, 3, 3, 4, 5, 5, 6, 7].choose(rng).unwrap()));
        let feature_level = if rng.random_bool(0.3) && without_data.is_none() {
            LEVEL_MIN
        } else {
            FEATURE_LEVEL
        };
        let (tuning, journal_entries_max): (Arc<dyn Tuning>, _) = match limits {
            Some(limits) => (Arc::new(limits), [100, 400]),
            None if passes_days => (Arc::new(history::FastSchedules), [1_000, 200_000]),
            None => (Arc::new(NoTuning), [1_000, 200_000]),
        };
        let capacities_bytes: &[u64] = if passes_days {
            &[history::DEVICE_BYTES]
        } else {
            &CAPACITIES_BYTES
        };
        let node = |host| {
            Node::new(
                host,
                Device::new(
                    host,
                    *SPEEDS.choose(rng).unwrap(),
                    *capacities_bytes.choose(rng).unwrap(),
                ),
                feature_level,
                tuning.clone(),
            )
        };
        let cluster = Self {
            nodes: (0..count).map(node).collect(),
            journal_entries_max: *journal_entries_max.choose(rng).unwrap(),
            has_ready_journals,
            synced_copies_min: AtomicUsize::default(),
            moment_bytes_max: limits.map_or(Some(64 << 10), |limits| limits.moment_bytes_max()),
            memory_divisor: limits.map_or(1, |limits| limits.memory_divisor),
            closed_bytes_max: limits.map_or(WriteBehindOptions::default().closed_bytes_max, |limits| {
                limits.closed_bytes_max
            }),
        };
        trace::line(
            None,
            format_args!(
                "founding a cluster of {count} nodes at feature level {feature_level}, with {limits:?}"
            ),
        );
        let (first, others) = cluster.nodes.split_first().unwrap();
        admin::init(first, cluster.config(first)).unwrap();
        first.start();
        for node in others {
            cluster.join(node);
        }
        cluster.wait_until_healthy(JOIN_TIME_MAX);
        let most = count - DATA_NODES_MIN;
        let without_data = match without_data {
            Some(wanted) => most.min(wanted.into()),
            None if rng.random_bool(0.4) => rng.random_range(1..=most),
            None => 0,
        };
        for node in cluster.nodes.sample(rng, without_data) {
            cluster.set_keeps_data(node, false);
        }
        cluster.wait_until_healthy(JOIN_TIME_MAX);
        cluster
    }

    pub fn data_nodes(&self) -> usize {
        self.nodes.iter().filter(|node| node.keeps_data()).count()
    }

    pub fn voters(&self) -> usize {
        voters_of(self.nodes.len(), self.data_nodes())
    }

    /// Repeats the command while another fault makes it fail.
    pub fn set_keeps_data(&self, node: &Node, keeps_data: bool) {
        trace::line(Some(node.host), format_args!("shall keep data: {keeps_data}"));
        wait_until(2 * JOIN_TIME_MAX, || {
            let on = self
                .nodes
                .iter()
                .find(|on| on.is_served() && os::has_power(on.host))
                .ok_or("no node runs")?;
            admin::set_node_data(on, node.name(), keeps_data)
                .map_err(|error| format!("cannot set --data of {}: {error}", node.name()))
        });
        node.state().is_without_data = !keeps_data;
    }

    fn config(&self, node: &Node) -> String {
        let (ready_bytes, bytes_max) = if self.has_ready_journals {
            (READY_JOURNAL_BYTES, READY_JOURNAL_BYTES)
        } else {
            (JOURNAL_SEGMENT_BYTES, JOURNAL_BYTES_MAX)
        };
        let limits = json!({
            "journal_segment_bytes": JOURNAL_SEGMENT_BYTES,
            "journal_ready_bytes": ready_bytes,
            "journal_bytes_max": bytes_max,
            "journal_entries_max": self.journal_entries_max,
        });
        // So the nodes of a cluster can store a chunk in different sizes.
        let compression = os::random(|rng| rng.random_ratio(4, 5));
        json!({
            "name": node.name(), "listen": node.address(), "mount": MOUNT_PATH, "compression": compression, "limits": limits
        })
            .to_string()
    }

    /// Decides what fsync must promise from here on. With `may_shrink`, one node may leave or give its data up.
    pub fn expect_copies(&self, may_shrink: bool) {
        let lost = usize::from(may_shrink);
        let copies = voters_of(self.nodes.len() - lost, self.data_nodes() - lost) / 2 + 1;
        self.synced_copies_min.store(copies, Ordering::Relaxed);
    }

    /// Other programs may take or free a part of a device.
    pub fn vary_free_space(&self, rng: &mut StdRng) {
        if rng.random_ratio(1, 3) {
            let device = &self.nodes.choose(rng).unwrap().device;
            device.set_used_by_others(rng.random_range(0..60));
        }
    }

    /// Devices that must have the bytes when fsync returns: a majority of the voters.
    pub fn synced_copies_min(&self) -> usize {
        self.synced_copies_min.load(Ordering::Relaxed)
    }

    /// For the moment at which the fsync of a record returns.
    pub fn check_synced_copies(&self, record: u64) {
        let copies = self
            .nodes
            .iter()
            .filter(|node| node.device.has_durable_record(record))
            .count();
        assert!(
            copies >= self.synced_copies_min(),
            "invariants 1 and 2: fsync has returned, and {copies} devices have synced the bytes"
        );
    }

    pub fn other_than(&self, node: &Node) -> &Arc<Node> {
        &self.nodes[usize::from(node.host == 0)]
    }

    /// Joins a node with a blank device, and starts it.
    pub fn join(&self, node: &Arc<Node>) {
        wait_until(JOIN_TIME_MAX, || {
            let joined = admin::join(node, self.config(node), self.other_than(node));
            joined.map_err(|error| format!("{} cannot join: {error}", node.name()))
        });
        node.start();
    }

    /// Boots the nodes that are off, and waits until the cluster is healthy.
    pub fn start_all(&self) {
        for node in self.nodes.iter().filter(|node| !node.is_managed()) {
            node.power_on();
            node.start();
        }
        self.wait_until_healthy(JOIN_TIME_MAX);
    }

    pub fn leader(&self) -> Option<usize> {
        let name = admin::status(&self.nodes[0]).ok()?.leader()?;
        self.nodes.iter().position(|node| node.name() == name)
    }

    pub fn wait_until_healthy(&self, limit: Duration) {
        wait_until(limit, || {
            if let Some(node) = self.nodes.iter().find(|node| !node.is_served()) {
                return Err(format!("no daemon serves the mount of {}", node.name()));
            }
            let check = |node: &Arc<Node>| self.check(node).map_err(|why| format!("{}: {why}", node.name()));
            self.nodes.iter().try_for_each(check)
        });
    }

    /// A healthy node may not know yet that its session has ended. It then ends its mount.
    pub fn wait_until_sessions_work(&self) {
        for node in &self.nodes {
            must_work(&format!("invariant 13: fsync on {}", node.name()), || {
                while node.open_root().and_then(|root| root.sync()).is_err() {
                    std::thread::sleep(Duration::from_millis(100));
                }
                Ok(())
            });
        }
    }

    fn check(&self, node: &Node) -> Result<(), String> {
        let status = admin::status(node).map_err(|error| error.to_string())?;
        check_journal(node, &status);
        let (cluster, voters) = (&status.0["cluster"], self.voters());
        let members = cluster["nodes"].as_array().unwrap();
        let is_well = |member: &serde_json::Value| {
            member["reachable"] == true && member["available_bytes"].as_u64() > Some(JOURNAL_BYTES_MAX)
        };
        let has_setting = |node: &Arc<Node>| node.member_in(&status)["without_data"] != node.keeps_data();
        let data_voters = members
            .iter()
            .filter(|member| member["role"] != "learner" && member["without_data"] == false);
        let problems = [
            (cluster["quorum"] != true, "no quorum"),
            (node.is_temporary(), "it runs without its device"),
            (status.number("/node/session") == 0, "no session"),
            (status.voters() != voters as u64, "a voter is missing"),
            (
                members.len() != self.nodes.len(),
                "the number of members is wrong",
            ),
            (!members.iter().all(is_well), "a node is away or full"),
            (!self.nodes.iter().all(has_setting), "a node has the wrong --data"),
            (
                data_voters.count() != voters.min(self.data_nodes()),
                "a worker has the vote of a node with data",
            ),
        ];
        match problems.iter().find(|(is_there, _)| *is_there) {
            Some((_, what)) => Err((*what).to_owned()),
            None => Ok(()),
        }
    }

    pub fn wait_until_purged(&self) {
        for node in &self.nodes {
            wait_until(JOIN_TIME_MAX, || {
                let status = admin::status(node).map_err(|error| error.to_string())?;
                let entries = status
                    .number("/raft/applied_index")
                    .saturating_sub(status.number("/raft/first_index"));
                let is_short = entries <= 2 * self.journal_entries_max;
                is_short
                    .then_some(())
                    .ok_or_else(|| format!("invariant 10: {} keeps {entries} log entries", node.name()))
            });
        }
    }

    /// Scrubs the damaged devices. With two copies, unnoticed damage is the one failure that a cluster tolerates.
    pub fn repair_damage(&self) {
        for node in self.nodes.iter().filter(|node| node.state().has_damage) {
            admin::scrub(node).unwrap();
            std::thread::sleep(Duration::from_secs(2));
            wait_until(SCRUB_TIME_MAX, || {
                let status = admin::status(node).map_err(|error| error.to_string())?;
                let has_ended = status.0["chunks"]["scrub"]["begun"] == false;
                has_ended
                    .then_some(())
                    .ok_or_else(|| format!("{} still scrubs", node.name()))
            });
            node.state().has_damage = false;
        }
    }

    /// Waits until each chunk has all its copies. Only then may a device be lost.
    pub fn wait_until_replicated(&self) {
        // A node that has missed a chunk notices that only after a while.
        std::thread::sleep(Duration::from_secs(10));
        wait_until(JOIN_TIME_MAX, || {
            let status = admin::status(&self.nodes[0]).map_err(|error| error.to_string())?;
            let members = status.0["cluster"]["nodes"].as_array().unwrap();
            match members.iter().find(|member| member["chunks_complete"] != true) {
                Some(member) => Err(format!("{} lacks chunks", member["name"])),
                None => Ok(()),
            }
        });
    }
}

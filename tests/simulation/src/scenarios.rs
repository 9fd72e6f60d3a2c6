//! Fixed sequences of failures, which are too long for a round. The seed chooses the nodes and the moments.

use std::path::Path;
use std::sync::Arc;
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use clap::ValueEnum;
use raftstore::disk::Disk as _;
use rand::seq::SliceRandom as _;
use rustix::fs::OFlags;

use crate::cluster::RECOVERY_TIME_MAX;
use crate::cluster::{Cluster, JOIN_TIME_MAX, must_work, wait_for, wait_until};
use crate::device::Trap;
use crate::injector::{Injector, pick};
use crate::node::{Node, STORE_PATH};
use crate::report::Report;
use crate::store_files::StoreFile;
use crate::synced_file::SyncedFile;
use crate::{admin, card_stalls, history, late_leader, os, progress, room, trace};

/// Five minutes on the fastest clock, less the time since the last keep-alive.
pub const VOTE_STAYS_MIN: Duration = Duration::from_secs(280);
/// Five minutes on the slowest clock, after an election and the hand-over from a witness.
const VOTE_STAYS_MAX: Duration = Duration::from_secs(360);
/// A witness keeps leading until the session of the last leader has ended.
const SESSION_TIME_MAX: Duration = Duration::from_secs(190);
/// A witness drops a live chunk after one search for garbage, and a dead one 30 s later.
const DROP_TIME_MAX: Duration = Duration::from_secs(75);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// A is away, B and the witness write, B dies, and A returns
    LoneWitness,
    /// A voter stays silent until a learner has its vote. The leader may crash during that change
    SilentVoter,
    /// Of seven nodes, three voters die in turn, and writes go on
    ThreeDeadVoters,
    /// Beside a witness, a blank device replaces that of a node with data. Then the other one dies
    #[value(name = "replaced-home")]
    ReplacedReplica,
    /// Round trips to the leader take 0.4 to 5 seconds
    LateLeader,
    /// A daemon starts on a device without a free byte. Later, the device has room again
    FullStart,
    /// A device refuses one sync during the start of a daemon, again and again
    RefusedStart,
    /// Programs fill the devices with text and photos, delete, and write again. A node is dead, or daemons restart
    Room,
    /// Each card in turn stalls for 0.3 to 7 seconds, beside a database on each node
    CardStalls,
    /// A recorder steers by `df` for three days, beside the default snapshots and faults. Then a download fills the cluster
    History,
}

impl Scenario {
    /// The smallest cluster for it: all nodes, and those without data.
    pub fn nodes(self) -> (u8, u8) {
        match self {
            Self::LateLeader
            | Self::FullStart
            | Self::RefusedStart
            | Self::Room
            | Self::CardStalls
            | Self::History => (3, 0),
            Self::SilentVoter => (4, 0),
            Self::ThreeDeadVoters => (7, 0),
            Self::LoneWitness | Self::ReplacedReplica => (3, 1),
        }
    }

    /// Seeds play all scenarios in turn.
    pub fn dealt(turn: usize) -> Self {
        let all = Self::value_variants();
        all[turn % all.len()]
    }

    pub fn play(self, cluster: &Cluster, report: &mut Report) {
        trace::line(None, format_args!("begins: {self:?}"));
        cluster.expect_copies(false);
        cluster.wait_until_replicated();
        let mut order = cluster.nodes.clone();
        os::random(|rng| order.shuffle(rng));
        let mut run = ScenarioRun {
            cluster,
            injector: Injector::new(cluster, &[]),
            order,
            files: Vec::new(),
        };
        match self {
            Self::SilentVoter => run.silent_voter(report),
            Self::ThreeDeadVoters => run.three_dead_voters(report),
            Self::LoneWitness => run.lone_witness(),
            Self::ReplacedReplica => run.replaced_replica(),
            Self::FullStart => start_on_full_device(&run.order[0], cluster),
            Self::RefusedStart => refuse_starts(&run.order[0], cluster),
            Self::CardStalls => card_stalls::play(cluster, report),
            Self::Room => room::play(cluster, &run.order),
            Self::History => history::play(cluster, &run.order, report),
            Self::LateLeader => late_leader::play(cluster, report),
        }
        run.finish();
        *report.faults.entry(format!("{self:?}")).or_default() += 1;
    }
}

struct ScenarioRun<'a> {
    cluster: &'a Cluster,
    injector: Injector<'a>,
    /// All nodes, in a random order.
    order: Vec<Arc<Node>>,
    files: Vec<SyncedFile>,
}

fn read(reader: &Node, files: &[SyncedFile]) {
    for file in files {
        must_work(
            &format!("invariant 2: a read of {file:?} on {}", reader.name()),
            || file.verify(reader),
        );
    }
}

fn fail_start(node: &Node) {
    node.daemon().into_iter().for_each(os::kill);
    wait_for(RECOVERY_TIME_MAX, "no temporary node continues the mount", || {
        node.is_temporary() && node.is_served()
    });
}

/// The journal fails after the node has started, and before its daemon serves the mount.
fn fail_while_catching_up(node: &Node, cluster: &Cluster) {
    let set_links = |link| {
        for other in cluster.nodes.iter().filter(|other| other.host != node.host) {
            os::set_link(other.host, node.host, link);
        }
    };
    // After the same failure in an earlier round, the node would rightly discard its journal and its session.
    let failures = Path::new(STORE_PATH).join("journal/failures");
    let _ = node.device.contents().remove(&failures);
    let file = node.open("unsynced", OFlags::CREATE | OFlags::WRONLY).unwrap();
    file.sync().unwrap();
    progress::check_writes(cluster.other_than(node));
    file.write_at(b"row", 0).unwrap();
    set_links(os::Link::Cut);
    node.daemon().into_iter().for_each(os::kill);
    sleep(Duration::from_secs(2));
    progress::check_writes(cluster.other_than(node));
    node.device
        .set_trap(Some((Trap::FailedWrite, StoreFile::Journal, 0)));
    set_links(os::Link::Good);
    must_work("fsync after a failed start", || file.sync());
    assert!(!node.device.has_trap(), "the journal has not failed");
    await_return(node, cluster);
}

fn refuse_starts(node: &Node, cluster: &Cluster) {
    for node in &cluster.nodes {
        fail_while_catching_up(node, cluster);
    }
    let repairs = Path::new(STORE_PATH).join("repairs");
    // A repair after an earlier fault would use up one of the three starts that a device gets.
    let _ = node.device.contents().remove(&repairs);
    let refuse = || {
        node.device.set_trap(Some((Trap::FailedSync, StoreFile::Pack, 0)));
        fail_start(node);
    };
    for _ in 0..3 {
        refuse();
        cluster.wait_until_healthy(RECOVERY_TIME_MAX);
    }
    refuse();
    let daemon = node.daemon();
    sleep(RECOVERY_TIME_MAX);
    assert_eq!(
        node.daemon(),
        daemon,
        "the node tries a failing device without end"
    );
    progress::check_writes(node);
    // The administrator follows the advice of the error, and gives the device another chance.
    node.device.contents().remove(&repairs).unwrap();
    await_return(node, cluster);
}

fn start_on_full_device(node: &Node, cluster: &Cluster) {
    // A daemon frees its reserve first.
    let _ = node
        .device
        .contents()
        .remove(&Path::new(STORE_PATH).join("reserve"));
    node.device.fill(0);
    fail_start(node);
    progress::check_writes(node);
    node.device.free();
    await_return(node, cluster);
}

/// After daemons of `node` have failed on purpose. The next round must not count their errors against its faults.
fn await_return(node: &Node, cluster: &Cluster) {
    cluster.wait_until_healthy(RECOVERY_TIME_MAX);
    node.state().errors.clear();
}

fn wait_until_leads(node: &Node) {
    wait_for(
        RECOVERY_TIME_MAX + SESSION_TIME_MAX,
        &format!("{} does not lead", node.name()),
        || admin::status(node).is_ok_and(|status| status.leader() == Some(node.name())),
    );
}

fn wait_until_without_chunks(witness: &Node) {
    wait_until(DROP_TIME_MAX, || {
        match admin::status(witness).unwrap().chunks_count() {
            0 => Ok(()),
            count => Err(format!("the witness keeps {count} chunks")),
        }
    });
}

/// `None` while the daemon of `asked` does not answer.
fn votes(asked: &Node, node: &Node) -> Option<bool> {
    let status = admin::status(asked).ok()?;
    Some(node.member_in(&status)["role"] != "learner")
}

impl ScenarioRun<'_> {
    /// Syncs one file through the journal, and one as a chunk.
    fn write(&mut self, writer: &Node) -> [SyncedFile; 2] {
        let (cluster, what) = (self.cluster, format!("a write on {}", writer.name()));
        let files =
            [false, true].map(|is_large| must_work(&what, || SyncedFile::create(cluster, writer, is_large)));
        self.files.extend(files);
        files
    }

    fn kill(&self, node: &Node) {
        trace::line(Some(node.host), format_args!("dies"));
        self.injector.power_off(node);
    }

    fn start_all(&self) {
        self.cluster.start_all();
        self.cluster.wait_until_replicated();
    }

    fn finish(self) {
        self.start_all();
        if (self.cluster.nodes.len(), self.cluster.data_nodes()) == (3, 2) {
            wait_until_without_chunks(&self.replicas_and_witness()[2]);
        }
        let reader = self.order.last().unwrap();
        for file in &self.files {
            must_work(&format!("invariant 2: the last read of {file:?}"), || {
                file.verify_and_remove(reader)
            });
        }
    }

    /// The first node of `order` survives, and writes before and after the death.
    fn kill_voter(&mut self) -> (Arc<Node>, Duration) {
        let writer = self.order[0].clone();
        self.write(&writer);
        let is_live_voter = |node: &&Arc<Node>| node.is_managed() && votes(&writer, node) == Some(true);
        let voter = self.order[1..].iter().find(is_live_voter).unwrap().clone();
        self.kill(&voter);
        let died_at = os::now();
        let files = self.write(&writer);
        read(self.order.iter().rfind(|node| node.is_managed()).unwrap(), &files);
        (voter, died_at)
    }

    fn move_vote(&mut self, crashes_leader: bool, report: &mut Report) {
        let ((voter, died_at), writer) = (self.kill_voter(), self.order[0].clone());
        sleep((died_at + VOTE_STAYS_MIN).saturating_sub(os::now()));
        assert_eq!(votes(&writer, &voter), Some(true), "a vote has moved too early");
        let leader = admin::status(&writer).unwrap().leader();
        let leader = self
            .order
            .iter()
            .find(|node| Some(node.name()) == leader)
            .unwrap();
        trace::crash_at_swap(leader.daemon().filter(|_| crashes_leader));
        // A new leader restarts the timer of five minutes.
        let limit = VOTE_STAYS_MAX * (1 + u32::from(crashes_leader)) - VOTE_STAYS_MIN;
        wait_for(limit, "a silent voter keeps its vote", || {
            votes(&writer, &voter) == Some(false)
        });
        report.moved_votes += 1;
    }

    fn silent_voter(&mut self, report: &mut Report) {
        self.move_vote(pick(0..2) == 0, report);
        // A planned crash may still come.
        sleep(Duration::from_secs(10));
        if pick(0..2) == 0 {
            let voters = progress::voters(self.cluster, &self.order[0]);
            progress::check_blackout(self.cluster, voters);
            return report.count("blackout after a moved vote");
        }
        self.write(&self.order[0].clone());
    }

    fn three_dead_voters(&mut self, report: &mut Report) {
        self.move_vote(false, report);
        self.move_vote(false, report);
        self.kill_voter();
    }

    fn replicas_and_witness(&self) -> [Arc<Node>; 3] {
        let mut nodes = [0, 1, 2].map(|at| self.order[at].clone());
        nodes.sort_by_key(|node| !node.keeps_data());
        nodes
    }

    /// Writes, kills A, and writes on B and the witness. Returns these three nodes.
    fn hand_off_to_witness(&mut self) -> [Arc<Node>; 3] {
        let [a, b, witness] = self.replicas_and_witness();
        self.write(&b);
        self.kill(&a);
        self.write(&b);
        self.write(&witness);
        assert!(admin::status(&witness).unwrap().chunks_count() >= 2);
        wait_until_leads(&b);
        // Meanwhile, payloads may leave the journal, and the witness searches for surplus chunks.
        sleep(Duration::from_secs(pick(0..120) >> pick(0..4)));
        [a, b, witness]
    }

    fn lone_witness(&mut self) {
        let [a, b, witness] = self.hand_off_to_witness();
        self.write(&b);
        self.kill(&b);
        sleep(Duration::from_millis(pick(0..20_000)));
        self.injector.power_on(&a);
        wait_until_leads(&witness);
        wait_for(
            RECOVERY_TIME_MAX,
            "the node that has returned has no mount",
            || a.is_served(),
        );
        read(&a, &self.files);
        wait_until_leads(&a);
        self.write(&a);
    }

    fn replaced_replica(&mut self) {
        let [a, b, _] = self.hand_off_to_witness();
        let cluster = self.cluster;
        scope(|scope| {
            let joining = scope.spawn(|| {
                Injector::new(cluster, &[]).join_blank(&a);
                cluster.wait_until_healthy(JOIN_TIME_MAX);
            });
            // For a while, B is the only replica. These writes must get a second copy all the same.
            while !joining.is_finished() {
                self.write(&b);
                sleep(Duration::from_millis(pick(0..1000)));
            }
        });
        wait_for(JOIN_TIME_MAX, "status allows no failure", || {
            admin::deaths_allowed(&b) == 1
        });
        self.kill(&b);
        read(&a, &self.files);
        self.write(&a);
    }
}

//! An outage: one fault lasts until the other nodes have shown progress. A blackout may follow it at once.

use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use crate::belongings::{Belonging, Claim};
use crate::cluster::{Cluster, must_work};
use crate::faults::{Fault, FaultKind};
use crate::injector::{Injector, pick};
use crate::node::Node;
use crate::progress::{self, REPORT_TIME};
use crate::report::Report;
use crate::scenarios::VOTE_STAYS_MIN;
use crate::{leftovers, os, round, trace};

/// What other programs leave of a tight device, besides its reserve.
const SPARE_BYTES: u64 = 24 << 20;

/// What the nodes must do while the fault lasts, besides small writes.
enum Task {
    Keep(Belonging),
    /// On tight devices, leave more garbage than fits, and use the room that `df` offers.
    Overwrite,
    RemoveAll,
}

struct Outage<'a> {
    cluster: &'a Cluster,
    fault: Fault,
    begun: Duration,
}

/// `turn` chooses the task. Returns whether the task has removed all files.
pub fn play(cluster: &Cluster, rng: &mut StdRng, only: &str, turn: usize, report: &mut Report) -> bool {
    let fault = Fault::plan(rng, cluster.nodes.len(), cluster.leader().unwrap_or(0), only)[0];
    let (outage, victim) = (
        Outage {
            cluster,
            fault,
            begun: os::now(),
        },
        &cluster.nodes[fault.node],
    );
    let task = Mutex::new(outage.prepare(rng, turn));
    let removes_all = matches!(*task.lock(), Some(Task::RemoveAll));
    let voters = progress::voters(cluster, victim);
    must_work("an append", || {
        progress::append_to_log(victim)?;
        progress::forget_losses(victim);
        progress::append_to_log(victim)
    });
    trace::line(None, format_args!("an outage begins: {fault:?}"));
    let counts = Mutex::new(&mut *report);
    let meanwhile = || outage.check_others(&mut task.lock(), &mut counts.lock());
    let hosts = round::plain_hosts(cluster);
    if (Injector {
        meanwhile: &meanwhile,
        ..Injector::new(cluster, &hosts)
    })
    .play(fault)
    {
        *report.faults.entry(fault.case().to_string()).or_default() += 1;
    }
    trace::line(None, format_args!("the outage ends"));
    cluster.nodes.iter().for_each(|node| node.device.free());
    if rng.random_bool(0.6) {
        outage.black_out(voters, report);
    }
    cluster.start_all();
    sleep(REPORT_TIME);
    must_work("invariant 13: an append after the outage", || {
        progress::append_to_log(victim)
    });
    for node in &cluster.nodes {
        progress::forget_losses(node);
        node.state().errors.clear();
    }
    let is_done = task.lock().is_none();
    if let Some(Task::Keep(belonging)) = task.into_inner() {
        belonging.check(victim);
    }
    progress::check_writes(victim);
    removes_all && is_done
}

impl Outage<'_> {
    fn changes_members(&self) -> bool {
        self.fault.loses_copies() || self.fault.kind == FaultKind::DataChange
    }

    fn prepare(&self, rng: &mut StdRng, turn: usize) -> Option<Task> {
        let (cluster, fault) = (self.cluster, self.fault);
        cluster.expect_copies(self.changes_members());
        cluster.wait_until_replicated();
        cluster
            .nodes
            .iter()
            .for_each(|node| progress::forget_losses(node));
        // These faults really take space away.
        let shrinks =
            fault.fills(fault.node) || matches!(fault.kind, FaultKind::DataChange | FaultKind::Removal);
        let claim = match turn % 6 {
            5 => Claim::FullQuota,
            1 if !shrinks => Claim::Reservation,
            2 if !shrinks => Claim::Schedule,
            3 => return Some(Task::RemoveAll),
            // Chunks that move to new replicas would take the little room.
            _ => return (!self.changes_members()).then_some(Task::Overwrite),
        };
        let belonging = Belonging::make(claim, cluster.nodes.choose(rng).unwrap());
        for witness in cluster.nodes.iter().filter(|node| !node.keeps_data() && !shrinks) {
            witness.device.leave_spare(SPARE_BYTES);
        }
        Some(Task::Keep(belonging))
    }

    /// Leaves `task` alone if the fault spares too few nodes.
    fn check_others(&self, task: &mut Option<Task>, report: &mut Report) {
        let (cluster, fault) = (self.cluster, self.fault);
        let others = Vec::from_iter(
            cluster
                .nodes
                .iter()
                .filter(|node| !fault.hits(node.host))
                .cloned(),
        );
        if others.is_empty() {
            return;
        }
        let node = &others[pick(0..others.len())];
        // A node without data takes handoff copies for a replica that is away, but not for a full one.
        let replicas = cluster
            .nodes
            .iter()
            .filter(|node| node.keeps_data() && !fault.fills(node.host));
        if replicas.count() < cluster.synced_copies_min() {
            return;
        }
        progress::check_writes(node);
        report.count("writes during a fault");
        if fault.kind == FaultKind::Unplugged {
            progress::check_writes(&cluster.nodes[fault.node]);
            report.count("writes on a temporary node");
        }
        match task.take() {
            Some(Task::Keep(belonging)) => {
                report.count(&format!("{:?} during a fault", belonging.claim));
                belonging.check(node);
            }
            Some(Task::Overwrite) => {
                self.overwrite(node);
                report.count("tight devices during a fault");
            }
            Some(Task::RemoveAll) => {
                leftovers::remove_all_and_check(&others);
                report.count("emptied during a fault");
            }
            None => {}
        }
    }

    fn overwrite(&self, node: &Node) {
        for node in self
            .cluster
            .nodes
            .iter()
            .filter(|node| !self.fault.fills(node.host))
        {
            node.device.leave_spare(SPARE_BYTES);
        }
        // Until then, a node that is away may count with the room of its last report.
        sleep(REPORT_TIME + Duration::from_secs(8));
        progress::make_garbage(node, SPARE_BYTES * 5 / 4);
        assert!(
            progress::check_offered_room(node, ""),
            "invariant 13: garbage has taken all room"
        );
    }

    fn black_out(&self, mut voters: Vec<Arc<Node>>, report: &mut Report) {
        let cluster = self.cluster;
        // The voters of this moment are unknown, and a long fault may have moved a vote.
        if self.changes_members() || os::now() - self.begun >= VOTE_STAYS_MIN {
            if pick(0..2) == 0 {
                Injector::new(cluster, &[]).power_all_off();
                return report.count("blackout while members change");
            }
            cluster.start_all();
            voters = progress::voters(cluster, &cluster.nodes[0]);
        }
        progress::check_blackout(cluster, voters);
        report.count(if self.fault.kind == FaultKind::Unplugged {
            "blackout beside a temporary node"
        } else {
            "blackout after another fault"
        });
    }
}

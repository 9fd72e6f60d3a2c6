//! The fault that tests the promise of `status`: so many nodes may fail, and no synced file is lost.

use std::sync::Arc;
use std::thread::{sleep, spawn};
use std::time::Duration;

use rand::seq::SliceRandom as _;

use crate::admin::deaths_allowed;
use crate::cluster::wait_until;
use crate::faults::Fault;
use crate::injector::{Injector, pick};
use crate::node::Node;
use crate::synced_file::SyncedFile;
use crate::{os, trace};

/// The survivors need an election, and the end of the writer's session. A read of a lost chunk fails after 30 s.
const READ_TIME_MAX: Duration = Duration::from_secs(120);

impl Injector<'_> {
    /// Returns whether `status` has allowed a death.
    pub fn kill_after_sync(&self, fault: Fault) -> bool {
        let nodes = &self.cluster.nodes;
        let mut allowed = deaths_allowed(&nodes[fault.node]);
        assert!(
            allowed <= self.cluster.voters() / 2,
            "status allows {allowed} deaths"
        );
        nodes[fault.other].device.set_throttled(true);
        let create = |_| {
            SyncedFile::create(self.cluster, &nodes[fault.node], pick(0..4) > 0)
                .expect("no fault explains an error")
        };
        // A long burst fills the queues before the slow device, so that its copies are cancelled.
        let count = if pick(0..3) == 0 { 80 } else { pick(1..8) };
        let files: Vec<_> = (0..count).map(create).collect();

        // The nodes that have the newest of the files with the fewest copies die first.
        let copies = |file: &&SyncedFile| {
            nodes
                .iter()
                .filter(|node| node.device.has_durable_record(file.record))
                .count()
        };
        let (mut order, rarest) = (nodes.clone(), *files.iter().rev().min_by_key(copies).unwrap());
        os::random(|rng| order.shuffle(rng));
        order.sort_by_key(|node| !node.device.has_durable_record(rarest.record));
        let mut dead = 0;
        while allowed > 0 {
            // After fewer deaths than allowed, the next answer comes from a cluster that has just lost a node.
            let deaths = if pick(0..3) == 0 { 1 } else { allowed };
            for node in &order[dead..dead + deaths] {
                trace::line(Some(node.host), format_args!("dies; status allows {allowed}"));
                self.power_off(node);
            }
            dead += deaths;
            sleep(Duration::from_millis(pick(0..8000) >> pick(0..8)));
            allowed = deaths_allowed(&order[dead]);
        }
        nodes[fault.other].device.set_throttled(false);

        // The writer would read from its page cache.
        let reader = order[dead..].iter().find(|node| node.host != fault.node).unwrap();
        verify_all(reader.clone(), files, dead);
        sleep(fault.lasts);
        order[..dead].iter().for_each(|node| self.power_on(node));
        dead > 0
    }
}

fn verify_all(reader: Arc<Node>, files: Vec<SyncedFile>, dead: usize) {
    let broken = move |what: &str| format!("invariant 2: status has allowed {dead} deaths, and then {what}");
    let reading = spawn(move || {
        for file in files {
            if let Err(error) = file.verify_and_remove(&reader) {
                panic!("{}", broken(&format!("{file:?} cannot be read: {error}")));
            }
        }
    });
    wait_until(READ_TIME_MAX, || {
        reading
            .is_finished()
            .then_some(())
            .ok_or_else(|| broken("a read waits"))
    });
}

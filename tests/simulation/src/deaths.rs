//! The fault that tests the promise of `status`: so many nodes may fail, and no synced file is lost.

use std::io;
use std::sync::Arc;
use std::thread::{sleep, spawn};
use std::time::Duration;

use bramble_tests::consistency::mount::{OpenFile, ProgramHost};
use rand::seq::SliceRandom as _;
use rustix::fs::{AtFlags, OFlags};

use crate::cluster::wait_until;
use crate::faults::Fault;
use crate::injector::{Injector, pick};
use crate::node::Node;
use crate::{admin, os, trace, witness};

/// The survivors need an election, and the end of the writer's session. A read of a lost chunk fails after 30 s.
const READ_TIME_MAX: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy)]
struct SyncedFile {
    record: u64,
    is_large: bool,
}

impl SyncedFile {
    fn name(self) -> String {
        format!("synced-{}", self.record)
    }

    fn create(host: &dyn ProgramHost) -> io::Result<Self> {
        let (record, is_large) = (pick(0..u64::MAX), pick(0..4) > 0);
        let synced = Self { record, is_large };
        let file = open_root(host)?.open(&synced.name(), OFlags::CREATE | OFlags::WRONLY, 0o644)?;
        file.write_all(&witness::record_bytes(record, is_large))?;
        file.sync()?;
        Ok(synced)
    }

    fn verify_and_remove(self, host: &dyn ProgramHost) -> io::Result<()> {
        let root = open_root(host)?;
        if root.open(&self.name(), OFlags::RDONLY, 0)?.read_all()?
            != witness::record_bytes(self.record, self.is_large)
        {
            return Err(io::Error::other("it has wrong bytes"));
        }
        root.remove(&self.name(), AtFlags::empty())
    }
}

fn open_root(host: &dyn ProgramHost) -> io::Result<Box<dyn OpenFile>> {
    host.open("", OFlags::RDONLY | OFlags::DIRECTORY)
}

fn deaths_allowed(asked: &Node) -> usize {
    admin::status(asked).unwrap().number("/nodes_may_fail") as usize
}

impl Injector<'_> {
    /// Returns whether `status` has allowed a death.
    pub fn kill_after_sync(&self, fault: Fault) -> bool {
        let nodes = &self.cluster.nodes;
        let mut allowed = deaths_allowed(&nodes[fault.node]);
        nodes[fault.other].device.set_throttled(true);
        let create = |_| SyncedFile::create(&*self.hosts[fault.node]).expect("no fault explains an error");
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
        verify_all(self.hosts[reader.host].clone(), files, dead);
        sleep(fault.lasts);
        order[..dead].iter().for_each(|node| self.power_on(node));
        dead > 0
    }
}

fn verify_all(host: Arc<dyn ProgramHost>, files: Vec<SyncedFile>, dead: usize) {
    let broken = move |what: &str| format!("invariant 2: status has allowed {dead} deaths, and then {what}");
    let reading = spawn(move || {
        for file in files {
            if let Err(error) = file.verify_and_remove(&*host) {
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

//! Invariants 8, 9 and 13: a device returns wrong bytes, refuses a sync or is away, right when a program needs it.

use std::thread::scope;
use std::time::Duration;

use super::any_node;
use crate::cluster::{Cluster, JOIN_TIME_MAX, must_work_within};
use crate::contents::Contents;
use crate::device::Trap;
use crate::faults::{Fault, FaultKind};
use crate::injector::{Injector, pick};
use crate::node::Node;
use crate::progress::write_synced;
use crate::report::Report;
use crate::store_files::StoreFile;
use crate::tenant::read_file;
use crate::trace;

/// The journal keeps such a file, with any limits.
const SMALL_BYTES: u64 = 3 << 10;
/// Such a file becomes chunks.
const LARGE_BYTES: u64 = 256 << 10;
/// With more nodes than copies, one node has only some of the chunks.
const FILES: usize = 4;

fn any_replica(cluster: &Cluster) -> &Node {
    let replicas = Vec::from_iter(cluster.nodes.iter().filter(|node| node.keeps_data()));
    replicas[pick(0..replicas.len())]
}

struct SyncedFiles {
    paths: Vec<String>,
    bytes: u64,
}

impl SyncedFiles {
    fn write(writer: &Node, prefix: &str, bytes: u64) -> Self {
        let paths = Vec::from_iter((0..FILES).map(|number| format!("{prefix}-{number}")));
        must_work_within(JOIN_TIME_MAX, "invariant 13: a synced write", || {
            paths
                .iter()
                .try_for_each(|path| write_synced(writer, path, 0, bytes))
        });
        Self { paths, bytes }
    }

    fn verify(&self, reader: &Node) {
        let expected = Contents::Random.bytes(0, self.bytes as usize);
        for path in &self.paths {
            let read = || read_file(&reader.open_root()?, path);
            let found = must_work_within(JOIN_TIME_MAX, "invariant 8: a read of a synced file", read);
            assert!(
                found == expected,
                "invariant 8: {} reads wrong bytes in {path}",
                reader.name()
            );
        }
    }
}

/// A node reads files from its own packs or its own journal, after bits have flipped there.
pub fn read_damaged_copies(cluster: &Cluster, file: StoreFile, report: &mut Report) {
    let node = any_replica(cluster);
    let bytes = if file == StoreFile::Pack {
        LARGE_BYTES
    } else {
        SMALL_BYTES
    };
    // The writer would answer from its memory.
    let files = SyncedFiles::write(cluster.other_than(node), &format!("damaged-{file:?}"), bytes);
    cluster.wait_until_replicated();

    let injector = Injector {
        meanwhile: &|| files.verify(node),
        ..Injector::new(cluster, &[])
    };
    if injector.play(Fault::of_node(node.host, FaultKind::Damage, file, Duration::ZERO)) {
        report.count("reads right after damage");
    }
    node.state().errors.clear();
}

/// A device refuses the sync of a pack, while further chunks arrive.
pub fn write_beside_a_refused_sync(cluster: &Cluster, report: &mut Report) {
    let node = any_replica(cluster);
    let writer = cluster.other_than(node);
    let fault = Fault::of_node(
        node.host,
        FaultKind::Refusal(Trap::FailedSync),
        StoreFile::Pack,
        Duration::ZERO,
    );

    let files = scope(|scope| {
        let writing = scope.spawn(|| SyncedFiles::write(writer, "refused", LARGE_BYTES));
        if Injector::new(cluster, &[]).play(fault) {
            report.count("chunks beside a refused sync");
        }
        writing.join().unwrap()
    });

    cluster.wait_until_healthy(JOIN_TIME_MAX);
    node.state().errors.clear();
    files.verify(writer);
}

/// A majority of the devices must be enough for a chunk. No program would notice otherwise, because the log then carries the bytes.
pub fn write_beside_a_dead_node(cluster: &Cluster, report: &mut Report) {
    let dead = any_node(cluster);
    Injector::new(cluster, &[]).power_off(dead);

    let earlier_refusals = trace::chunk_refusals();
    let files = SyncedFiles::write(cluster.other_than(dead), "beside-the-dead", LARGE_BYTES);
    assert_eq!(
        trace::chunk_refusals(),
        earlier_refusals,
        "invariant 13: one dead node stops all chunks"
    );

    cluster.start_all();
    files.verify(dead);
    report.count("chunks beside a dead node");
}

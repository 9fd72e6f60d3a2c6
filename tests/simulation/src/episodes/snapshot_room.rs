//! Invariant 17: `df` offers only the room of snapshots that may go, and a write takes no more of them than it needs.
//!
//! The removal of a volume leaves a snapshot that expires, so these episodes need no schedule.

use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_proto::volume_request::Action;
use bramble_proto::{VolumeCreate, VolumeRemove};
use bramble_tests::consistency::mount::OpenFile as _;
use rustix::fs::OFlags;

use super::any_node;
use crate::admin;
use crate::cluster::{Cluster, JOIN_TIME_MAX, must_work, must_work_within};
use crate::injector::pick;
use crate::node::Node;
use crate::progress::{REPORT_TIME, free_bytes, write_synced};
use crate::report::Report;
use crate::tenant::create;

const MIB: u64 = 1 << 20;
/// The devices have then counted a change of the snapshots, and all nodes know their reports.
const SETTLING_TIME: Duration = Duration::from_secs(3 * REPORT_TIME.as_secs());
/// What other programs leave of each device at first, besides its reserve.
const SPARE_BYTES: u64 = 32 * MIB;
/// All nodes together write so much into the room of snapshots.
const WRITTEN_MIB: u64 = 10;
/// With these, the leader needs several log entries to free a snapshot.
const EMPTY_FILES: usize = 1000;

fn create_volume(node: &Node, name: &str, mib: u64) {
    let create = VolumeCreate {
        name: name.into(),
        ..VolumeCreate::default()
    };
    admin::volume(node, Action::Create(create)).unwrap();

    must_work_within(JOIN_TIME_MAX, "the files of a volume", || {
        (0..mib).try_for_each(|number| write_synced(node, &format!("volumes/{name}/{number}"), 0, MIB))
    });
}

fn remove_volume(node: &Node, name: &str) {
    let remove = VolumeRemove {
        name: name.into(),
        keep: Some(false),
        force: true,
        ..VolumeRemove::default()
    };
    admin::volume(node, Action::Remove(remove)).unwrap();
}

fn has_snapshot(node: &Node, volume: &str) -> bool {
    let names = must_work("a listing", || node.open(".snapshots", OFlags::DIRECTORY)?.list());
    names.iter().any(|name| name == volume)
}

/// The snapshot of the removal has the same files as an older one with a name, so its end would free nothing.
pub fn remove_a_volume_with_a_named_snapshot(cluster: &Cluster, report: &mut Report) {
    const VOLUME_MIB: u64 = 6;
    let node = any_node(cluster);
    create_volume(node, "archive", VOLUME_MIB);
    admin::volume(node, Action::Snapshot(admin::snapshot(&["archive"], "named"))).unwrap();
    must_work("a write after a snapshot", || {
        write_synced(node, "volumes/archive/later", 0, 100)
    });
    sleep(SETTLING_TIME);
    let before_bytes = free_bytes(node, "");

    remove_volume(node, "archive");
    sleep(SETTLING_TIME);
    let gained_bytes = free_bytes(node, "").saturating_sub(before_bytes);
    assert!(
        gained_bytes < VOLUME_MIB * MIB * 3 / 4,
        "invariant 17: df offers {gained_bytes} bytes that a named snapshot holds"
    );
    report.count("removals below a named snapshot");
}

/// All nodes lack a little room at once. One of two snapshots is enough for them, also while its bytes are not yet free.
pub fn write_into_the_room_of_snapshots(cluster: &Cluster, report: &mut Report) {
    const VOLUMES: [&str; 2] = ["films", "photos"];
    // With more devices, each frees other bytes, and the run takes several times as long.
    if cluster.data_nodes() > 3 {
        return;
    }

    let node = any_node(cluster);
    let count_snapshots = || VOLUMES.iter().filter(|name| has_snapshot(node, name)).count();
    let replicas = || cluster.nodes.iter().filter(|node| node.keeps_data());
    for name in VOLUMES {
        create_volume(node, name, 20);
        must_work_within(JOIN_TIME_MAX, "the empty files of a volume", || {
            let dir = node.open(&format!("volumes/{name}"), OFlags::DIRECTORY)?;
            (0..EMPTY_FILES).try_for_each(|number| create(&dir, &format!("empty-{number}")).map(drop))
        });
    }

    // In steps, because the share of each device in a byte of `df` depends on the cluster.
    let mut spare_bytes = SPARE_BYTES;
    loop {
        replicas().for_each(|node| node.device.leave_spare(spare_bytes));
        sleep(REPORT_TIME);
        let offered_bytes = free_bytes(node, "");
        if offered_bytes < 2 * MIB || spare_bytes == 0 {
            break;
        }
        spare_bytes = spare_bytes.saturating_sub(offered_bytes / 2);
    }
    for name in VOLUMES {
        remove_volume(node, name);
    }
    sleep(SETTLING_TIME);
    let before = count_snapshots();

    scope(|scope| {
        for writer in &cluster.nodes {
            scope.spawn(|| {
                sleep(Duration::from_millis(pick(0..2000) >> pick(0..8)));
                must_work_within(JOIN_TIME_MAX, "invariant 17: a write into offered room", || {
                    let path = format!("room-{}", writer.name());
                    let mib = WRITTEN_MIB / cluster.nodes.len() as u64;
                    (0..mib).try_for_each(|number| write_synced(writer, &path, number * MIB, MIB))
                });
            });
        }
    });
    sleep(SETTLING_TIME);

    let gone = before - count_snapshots();
    assert!(
        gone <= 1,
        "invariant 17: a few writes have taken two large snapshots"
    );
    if gone == 1 {
        report.count("snapshots that gave way to several nodes");
    }
    replicas().for_each(|node| node.device.free());
}

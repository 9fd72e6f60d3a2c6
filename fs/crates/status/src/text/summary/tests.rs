//! The whole text in the situations that administrators meet.

use super::*;
use crate::testing::three;

fn assert_says(status: &Status, urgency: Urgency, text: &str) {
    assert_eq!(status.summary(), text);
    assert_eq!(status.urgency(), urgency);
}

#[test]
fn all_is_well() {
    let text = "\
OK: All files are available and writable. Any one node may fail.

NODE   STATE       DEVICE                SYNC
pi-1   up, leads   29 % of 58 GiB used
pi-2   up          31 % of 58 GiB used
pi-3   up          32 % of 58 GiB used
";
    assert_says(&three(), Urgency::Ok, text);
    assert_eq!(Urgency::Ok.exit_status(), 0);
}

#[test]
fn one_node_is_away() {
    let mut status = three();
    status.cluster.nodes[2].reachable = false;
    status.cluster.nodes[2].silent_ms = Some(12 * 60_000);
    let text = "\
LOOK: pi-3 has been away for 12 minutes. All files are available and writable. NO other node may fail now.
      Is it powered and connected? To replace it, run `bramble bootstrap` on a blank machine with the name pi-3.

NODE   STATE       DEVICE                     SYNC
pi-1   up, leads   29 % of 58 GiB used
pi-2   up          31 % of 58 GiB used
pi-3   AWAY        last seen 12 minutes ago
";
    assert_says(&status, Urgency::Look, text);
    assert_eq!(Urgency::Look.exit_status(), 1);
}

#[test]
fn a_device_is_nearly_full() {
    let mut status = three();
    status.cluster.nodes[1].available_bytes = 5 << 30;
    let text = "\
LOOK: The device of pi-2 is 91 % full, with 5.0 GiB left. All files are available and writable. Any one node may fail.
      Delete files in the cluster, or what other programs keep on that device.

NODE   STATE       DEVICE                SYNC
pi-1   up, leads   29 % of 58 GiB used
pi-2   up          91 % of 58 GiB used
pi-3   up          32 % of 58 GiB used
";
    assert_says(&status, Urgency::Look, text);
    status.cluster.nodes[1].available_bytes = 1 << 30;
    assert_eq!(status.urgency(), Urgency::Act);
    // New data needs a majority of the devices.
    status.cluster.nodes[1].full = true;
    assert!(status.headline().contains("available and writable"));
    (status.cluster.nodes[2].full, status.cluster.free_bytes) = (true, Some(0));
    assert!(status.headline().contains("no space for new data"));
}

#[test]
fn a_node_is_copying() {
    let mut status = three();
    status.node.id = 3;
    status.cluster.nodes[2].chunks_complete = false;
    status.cluster.nodes[2].chunks_missing = 1200;
    let there = "LOOK: pi-3 is copying its data: 1200 chunks are left. ";
    status.node.id = 1;
    assert!(status.headline().starts_with(there), "{}", status.headline());
    status.node.id = 3;
    (status.chunks.count, status.chunks.pending) = (900, 1200);
    (status.chunks.repair_bytes_per_s, status.chunks.repair_left_s) = (12 << 20, Some(170));
    let text = "\
LOOK: pi-3 is copying its data: 42 % done, 12 MiB/s, about 2 minutes left. All files are available and writable. NO node may fail now.
      Wait until it has finished.

NODE   STATE         DEVICE                SYNC
pi-1   up, leads     29 % of 58 GiB used
pi-2   up            31 % of 58 GiB used
pi-3   up, copying   32 % of 58 GiB used
";
    assert_says(&status, Urgency::Look, text);
}

#[test]
fn there_is_no_quorum() {
    let mut status = three();
    status.cluster.quorum = false;
    status.cluster.waiting_for = Some("1 of 3 voters can be reached".into());
    for node in &mut status.cluster.nodes[1..] {
        node.reachable = false;
        node.silent_ms = Some(90_000);
    }
    status.cluster.nodes[0].role = "voter".into();
    let text = "\
ACT: Only 1 of 3 nodes answers, and 2 are needed. Programs that use the files wait until then.
     Are pi-2 and pi-3 powered and connected? Only if they are lost for good: `bramble recover --help`.

NODE   STATE   DEVICE                     SYNC
pi-1   up      29 % of 58 GiB used
pi-2   AWAY    last seen 90 seconds ago
pi-3   AWAY    last seen 90 seconds ago
";
    assert_says(&status, Urgency::Act, text);
    assert_eq!(Urgency::Act.exit_status(), 2);
}

#[test]
fn the_most_urgent_comes_first_and_nothing_is_left_out() {
    let mut status = three();
    status.cluster.nodes[0].draining = true;
    status.cluster.nodes[1].available_bytes = 0;
    status.warnings.push("the list of changes is damaged".into());
    let text = status.headline();
    let lines: Vec<_> = text.lines().collect();
    assert!(
        lines[0].starts_with("ACT: The device of pi-2 is 100 % full"),
        "{text}"
    );
    assert!(lines[2].contains("pi-1 is drained") && lines[3].contains("the list of changes is damaged."));
    assert_eq!(lines.len(), 4, "{text}");
}

#[test]
fn a_cluster_of_one_node_needs_more() {
    let mut status = three();
    status.cluster.nodes.truncate(1);
    status.raft.voters = 1;
    assert!(
        status
            .headline()
            .starts_with("LOOK: The cluster has only one node. ")
    );
    status.node.mounted = false;
    assert!(
        status
            .headline()
            .starts_with("ACT: The filesystem is not mounted")
    );
}

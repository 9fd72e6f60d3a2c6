//! Invariants 13 and 15: a leader whose messages are late gives way to another node.

use std::thread::{scope, sleep};
use std::time::Duration;

use crate::cluster::{Cluster, JOIN_TIME_MAX};
use crate::injector::pick;
use crate::os::{self, Link};
use crate::progress::sync_until;
use crate::report::Report;
use crate::trace;

const ROUND_TRIPS_MS: [u64; 9] = [400, 480, 600, 800, 1000, 1500, 2000, 3000, 5000];
const FAULT_TIME: Duration = Duration::from_secs(40);
/// More than after a death: the leader needs two round trips to notice, and its last heartbeat needs half of one more.
const WAIT_MAX: Duration = Duration::from_secs(8);

/// Gives the leader this link to all other nodes. Returns their longest wait.
fn wait_behind(cluster: &Cluster, link: Link) -> Duration {
    cluster.wait_until_healthy(JOIN_TIME_MAX);
    let leader = cluster.leader().unwrap();
    let others = || cluster.nodes.iter().filter(|node| node.host != leader);
    let set_links = |link| -> u64 {
        others()
            .map(|node| os::set_link(leader, node.host, link) + os::set_link(node.host, leader, link))
            .sum()
    };
    let end = os::now() + FAULT_TIME;
    let pause = || Duration::from_millis(pick(0..400));
    let longest = scope(|scope| {
        let programs = Vec::from_iter(
            others().map(|node| scope.spawn(move || sync_until(node, "late", b"row", end, pause))),
        );
        sleep(Duration::from_millis(pick(3000..4000)));
        trace::line(None, format_args!("begins: {link:?} for node{leader}"));
        set_links(link);
        sleep(end - os::now());
        assert!(set_links(Link::Good) > 0, "{link:?} has met no packet");
        programs
            .into_iter()
            .map(|program| program.join().unwrap())
            .max()
            .unwrap()
    });
    // The nodes must forget that the link was bad.
    sleep(FAULT_TIME);
    longest
}

pub fn play(cluster: &Cluster, report: &mut Report) {
    let dead = wait_behind(cluster, Link::Cut);
    report.note_wait("dead leader".into(), dead);
    let waits = ROUND_TRIPS_MS.map(|round_trip_ms| {
        let wait = wait_behind(cluster, Link::Late(Duration::from_millis(round_trip_ms / 2)));
        report.note_wait(format!("leader with round trips of {round_trip_ms:4} ms"), wait);
        (round_trip_ms, wait)
    });
    trace::line(
        None,
        format_args!("waits beside a dead leader: {dead:.1?}; by round trip: {waits:.1?}"),
    );
    assert!(
        waits.iter().all(|(_, wait)| *wait <= WAIT_MAX),
        "invariant 15: {waits:.1?}"
    );
}

//! Invariant 2: no sync waits for one card, not even for that of its own node.

use std::thread::{scope, sleep};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::contents::Contents;
use crate::injector::pick;
use crate::progress::sync_until;
use crate::report::Report;
use crate::{os, trace};

/// Each load has the bytes of a sync, and the pause after it. Rows travel in the log, and pages as chunks.
const LOADS: [(&str, usize, Duration); 2] = [
    ("rows", 4 << 10, Duration::from_millis(50)),
    ("pages", 640 << 10, Duration::from_millis(1500)),
];
const LOAD_TIME: Duration = Duration::from_secs(9);
/// The other two cards may be slow sticks, and each node writes to them.
const WAIT_MAX: Duration = Duration::from_millis(1500);

pub fn play(cluster: &Cluster, report: &mut Report) {
    let leader = cluster.leader();
    for (name, bytes, pause) in LOADS {
        let data = &Contents::Random.bytes(0, bytes);
        for stalled in &cluster.nodes {
            let time = Duration::from_millis(pick(300..7000).max(pick(300..7000)));
            let end = os::now() + LOAD_TIME;
            let waits = scope(|scope| {
                let programs = Vec::from_iter(
                    cluster
                        .nodes
                        .iter()
                        .map(|node| scope.spawn(move || sync_until(node, name, data, end, || pause))),
                );
                sleep(Duration::from_millis(1450));
                trace::line(
                    Some(stalled.host),
                    format_args!("its card stalls for {time:?} beside {name}"),
                );
                stalled.device.set_stalled(true);
                sleep(time);
                *report.faults.entry("CardStall".into()).or_default() +=
                    stalled.device.set_stalled(false).min(1);
                Vec::from_iter(programs.into_iter().map(|program| program.join().unwrap()))
            });
            let longest = *waits.iter().max().unwrap();
            report.note_wait("CardStall".into(), longest);
            assert!(
                longest <= WAIT_MAX,
                "invariant 2: {name} have waited {waits:.1?} for the card of {}",
                stalled.name()
            );
            // The card catches up.
            sleep(LOAD_TIME);
        }
    }
    assert!(report.faults["CardStall"] > 3, "too few stalls have met a call");
    assert_eq!(cluster.leader(), leader, "a stall has caused an election");
}

//! Invariant 15: one fail-slow node costs the others no more than a dead one, and `status` names it.
//!
//! A busy database writes more than a slow link carries. A program beside it replaces a file that the fail-slow node reads. The
//! same programs then run while that node is cut off.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use bramble_tests::status::Status;
use parking_lot::Mutex;
use rustix::fs::OFlags;

use crate::cluster::{Cluster, JOIN_TIME_MAX, RECOVERY_TIME_MAX, check_journal, must_work, wait_until};
use crate::faults::{Fault, FaultKind};
use crate::injector::{Injector, pick};
use crate::node::Node;
use crate::report::Report;
use crate::round::join_within;
use crate::{admin, os, progress, trace};

/// The node, or a pair of nodes, still works in part.
pub const KINDS: [FaultKind; 5] = [
    FaultKind::SlowLink,
    FaultKind::CutPair,
    FaultKind::SlowDevice,
    FaultKind::OneWay,
    FaultKind::BadLink,
];
/// The cluster has this time to notice the fault, and to move leadership.
const REACTION_TIME: Duration = Duration::from_secs(35);
const MEASURED_TIME: Duration = Duration::from_secs(15);
/// A node's hand-overs for links are up to ten minutes apart, and it forgets them after twenty.
const CALM_TIME: Duration = Duration::from_secs(1300);
const COMMIT_BYTES: usize = 48 << 10;
const COMMIT_INTERVAL: Duration = Duration::from_millis(30);
const REPLACE_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait for a dead node, and a commit on a stick.
const WAIT_MAX: Duration = Duration::from_millis(8500);
const COMMITS_PERCENT_MIN: u64 = 80;
const LEADER_CHANGES: &str = "leader changes for a fail-slow node";

/// What the programs on the good node saw after [`REACTION_TIME`].
#[derive(Debug, Default)]
struct Service {
    commits: u64,
    longest_wait: Duration,
    findings: Vec<String>,
    /// From the start of the fault on.
    leader_changes: u64,
}

fn fail_slow_findings(status: &Status) -> Vec<String> {
    let findings = status.0["findings"].as_array().unwrap().iter();
    let of_slow_nodes =
        findings.filter(|finding| finding["name"] == "node_slow" || finding["name"] == "link_down");
    of_slow_nodes
        .map(|finding| finding["text"].as_str().unwrap().to_owned())
        .collect()
}

fn wait_until_calm(cluster: &Cluster) {
    cluster.wait_until_healthy(JOIN_TIME_MAX);
    wait_until(2 * JOIN_TIME_MAX, || {
        let findings =
            fail_slow_findings(&admin::status(&cluster.nodes[0]).map_err(|error| error.to_string())?);
        findings.into_iter().next().map_or(Ok(()), Err)
    });
}

/// Plays `fault` for nearly a minute, in the directory `top`. A database that is not busy makes a tenth of the commits.
pub fn play(cluster: &Cluster, fault: Fault, top: &str, is_busy: bool, report: &mut Report) {
    wait_until_calm(cluster);
    let has_moved_leader = report.situations.contains_key(LEADER_CHANGES);
    sleep(if has_moved_leader {
        CALM_TIME
    } else {
        REACTION_TIME
    });
    let node = cluster.leader().filter(|_| pick(0..2) == 0).unwrap_or(fault.node);
    let other = if fault.other == node {
        fault.node
    } else {
        fault.other
    };
    let fault = Fault {
        node,
        other,
        lasts: REACTION_TIME,
        ..fault
    };
    let good = cluster
        .nodes
        .iter()
        .find(|good| ![node, other].contains(&good.host))
        .unwrap();
    let commit_interval = COMMIT_INTERVAL * if is_busy { 1 } else { 10 };
    let beside_slow = serve(cluster, fault, good, top, commit_interval);
    let dead = serve(
        cluster,
        Fault {
            kind: FaultKind::CutOff,
            ..fault
        },
        good,
        top,
        commit_interval,
    );
    let context = format!(
        "invariant 15: during {fault:?}, {} saw {beside_slow:?}, and beside a dead node {dead:?}",
        good.name()
    );
    trace::line(None, format_args!("{context}"));
    assert!(beside_slow.longest_wait <= WAIT_MAX, "{context}");
    assert!(dead.findings.is_empty(), "{context}");
    // A little loss or delay is no fault that the nodes can measure, and a slow device may keep up.
    if !matches!(fault.kind, FaultKind::BadLink | FaultKind::SlowDevice) {
        let name = cluster.nodes[node].name();
        assert!(
            matches!(&beside_slow.findings[..], [text] if text.contains(&name)),
            "{context}"
        );
        assert!(beside_slow.leader_changes <= 2, "{context}");
    }
    if !beside_slow.findings.is_empty() {
        assert!(
            beside_slow.commits * 100 >= dead.commits * COMMITS_PERCENT_MIN,
            "{context}"
        );
    }
    let kind = format!("fail-slow node, {:?}", fault.kind);
    report.note_wait(kind.clone(), beside_slow.longest_wait);
    *report.faults.entry(kind).or_default() += 1;
    if beside_slow.leader_changes > 0 {
        *report.situations.entry(LEADER_CHANGES.into()).or_default() += beside_slow.leader_changes;
    }
}

fn serve(cluster: &Cluster, fault: Fault, good: &Node, top: &str, commit_interval: Duration) -> Service {
    let (table_path, page_path) = (format!("{top}/slow-table"), format!("{top}/slow-page"));
    progress::forget_losses(good);
    let [table, page] = [&table_path, &page_path]
        .map(|path| must_work("an open", || good.open(path, OFlags::CREATE | OFlags::WRONLY)));
    let read_page = must_work("an open", || {
        cluster.nodes[fault.node].open(&page_path, OFlags::RDONLY)
    });
    let term = || admin::status(good).unwrap().number("/raft/term");
    let (first_term, service, stop) = (term(), Mutex::new(Service::default()), AtomicBool::new(false));
    let is_measuring = AtomicBool::new(false);
    // Returns whether the call counts.
    let timed = |interval: Duration, call: &dyn Fn()| {
        let (begun, counts) = (os::now(), is_measuring.load(Ordering::Relaxed));
        call();
        if counts {
            let mut service = service.lock();
            service.longest_wait = service.longest_wait.max(os::now() - begun);
        }
        sleep((begun + interval).saturating_sub(os::now()));
        counts
    };
    let measure = || {
        is_measuring.store(true, Ordering::Relaxed);
        let findings = fail_slow_findings(&admin::status(good).unwrap());
        sleep(MEASURED_TIME);
        stop.store(true, Ordering::Relaxed);
        let leader = admin::status(good).unwrap().leader();
        for node in cluster.nodes.iter().filter(|node| Some(node.name()) == leader) {
            check_journal(node, &admin::status(node).unwrap());
        }
        let leader_changes = term() - first_term;
        let mut service = service.lock();
        (service.findings, service.leader_changes) = (findings, leader_changes);
    };
    trace::line(None, format_args!("begins: {fault:?} beside a database"));
    scope(|scope| {
        let database = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let commit = || {
                    table
                        .write_at(&[1; COMMIT_BYTES], 0)
                        .and_then(|_| table.sync())
                        .unwrap()
                };
                let counts = timed(commit_interval, &commit);
                service.lock().commits += u64::from(counts);
            }
        });
        let replacer = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                timed(REPLACE_INTERVAL, &|| {
                    assert_eq!(page.write_at(b"text", 0).unwrap(), 4)
                });
            }
        });
        let reader = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                read_page.read_at(&mut [0; 4], 0).unwrap();
                sleep(REPLACE_INTERVAL);
            }
        });
        let injector = Injector {
            meanwhile: &measure,
            ..Injector::new(cluster, &[])
        };
        assert!(injector.play(fault), "{fault:?} has met nothing");
        join_within(
            RECOVERY_TIME_MAX + JOIN_TIME_MAX,
            "the calls beside a fail-slow node",
            vec![database, replacer, reader],
        );
    });
    wait_until_calm(cluster);
    // The cut-off node may have lost its session, and the next round expects no report of that.
    cluster
        .nodes
        .iter()
        .for_each(|node| progress::forget_losses(node));
    service.into_inner()
}

//! What the order of commits and the early commits cost other programs, and the devices.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::thread::sleep;
use std::time::{Duration, Instant};

use bramble_tests::{Cluster, Options, assert_in_time, assert_success, figure, sh};

use super::{BackgroundScript, on_usb_sticks};
use crate::posix::replicas::log_index;

fn commits_in(cluster: &Cluster, seconds: u64) -> u64 {
    let first = log_index(cluster);
    sleep(Duration::from_secs(seconds));
    log_index(cluster) - first
}

#[test]
fn a_crawler_and_a_slow_reader_cause_few_commits() {
    let cluster = on_usb_sticks("few_commits");
    let [writer, reader, _] = cluster.nodes() else {
        panic!("three nodes")
    };
    let sessions = "n=0; while :; do n=$((n + 1)); echo visitor >session$n; sleep 0.25; done";
    let crawler = BackgroundScript::start(&cluster, &writer.mount, sessions);
    // The budget of early commits lasts for about ten seconds.
    sleep(Duration::from_secs(15));
    let for_sessions = commits_in(&cluster, 20);
    drop(crawler);
    figure::value("commits for a crawler's sessions in 20 s", for_sessions);

    sh(&writer.mount, "head -c 80M /dev/urandom >log; sync log");
    let _programs = [
        (writer, "exec 3>>log; while :; do echo line >&3; sleep 0.01; done"),
        // About the speed of gzip on a Raspberry Pi.
        (
            reader,
            "exec <log; while :; do dd bs=128k count=1 of=/dev/null status=none; sleep 0.03; done",
        ),
    ]
    .map(|(node, script)| BackgroundScript::start(&cluster, &node.mount, script));
    sleep(Duration::from_secs(2));
    let for_reader = commits_in(&cluster, 10);
    figure::value("commits beside a slow reader in 10 s", for_reader);
    assert!(
        for_sessions <= 8 && for_reader <= 44,
        "{for_sessions}, {for_reader}"
    );
}

#[test]
fn a_loop_with_a_log_and_a_session_cause_few_commits() {
    let cluster = Cluster::own("loop_commits", Options::default());
    let mount = &cluster.node(0).mount;
    let commits_beside = |script, warm_up_s| {
        let _program = BackgroundScript::start(&cluster, mount, script);
        sleep(Duration::from_secs(warm_up_s));
        let begun = Instant::now();
        let commits = commits_in(&cluster, 10);
        // A loaded machine can answer late.
        commits * 10 / begun.elapsed().as_secs()
    };

    let for_log = commits_beside("exec >>log; printf %5000s; while :; do date; sleep 0.5; done", 3);
    // The budget of early commits lasts for about ten seconds.
    let for_session = commits_beside("while :; do printf %5000s >session; sleep 0.25; done", 13);
    figure::value("commits for a loop's log in 10 s", for_log);
    figure::value("commits for a session of 5 KB in 10 s", for_session);
    assert!(for_log <= 8 && for_session <= 8, "{for_log}, {for_session}");
}

#[test]
fn neither_a_move_nor_removals_beside_a_copy_delay_a_database() {
    let cluster = on_usb_sticks("bystanders");
    let (node, photo) = (cluster.node(0), cluster.local_dir("local").join("photo"));
    fs::write(&photo, crate::capacity::room::photo(600_000)).unwrap();
    let copy = format!("dd if={} bs=1M status=none of", photo.display());
    sh(
        &node.mount,
        &format!(
            "for n in $(seq 60); do {copy}=old$n; done; mkdir cache; seq 2000 | split -l 1 -a 4 - cache/; sync ."
        ),
    );
    let rows = node.open("rows");
    let p95_during = |name: &str, script: &str| {
        let (begun, mut waits) = (Instant::now(), Vec::new());
        rows.sync_data().unwrap();
        let mut work = BackgroundScript::start(&cluster, &node.mount, &format!("{script}; sync ."));
        let output = loop {
            let call = Instant::now();
            rows.write_all_at(&[1; 4096], 0)
                .and_then(|()| rows.sync_data())
                .unwrap();
            waits.push(call.elapsed());
            sleep(Duration::from_millis(130));
            if let Some(output) = work.output_within(Duration::ZERO) {
                break output;
            }
        };
        assert_success(&output, || name);
        waits.sort();
        let p95 = waits[waits.len() * 95 / 100];
        figure::time(format!("sync beside {name}: p95"), p95);
        figure::time(format!("{name} takes"), begun.elapsed());
        (p95, begun.elapsed())
    };
    let copies = |name: &str| format!("for n in $(seq 60); do {copy}={name}$n; done");
    let (plain_p95, plain_time) = p95_during("a copy", &copies("first"));
    for (name, script) in [
        (
            "a move",
            format!("for n in $(seq 60); do {copy}=new$n; rm old$n; done"),
        ),
        (
            "a copy and 2,000 removals",
            format!("({}) & sleep 1; rm -r cache; wait", copies("second")),
        ),
    ] {
        let (p95, time) = p95_during(name, &script);
        assert_in_time!(
            p95 < 2 * plain_p95 && time < 4 * plain_time,
            "{name}: {p95:?}, {time:?}"
        );
    }
}

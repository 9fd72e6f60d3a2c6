//! The default snapshots live in free space. A rescue loses no file, and `status` tells what has gone early.

use std::fs;
use std::time::{Duration, Instant};

use bramble_tests::commands::{admin, expect};
use bramble_tests::devices::throttle;
use bramble_tests::findings::{finding_in, wait_finding};
use bramble_tests::history::{scheduled_names, wait_for_snapshot};
use bramble_tests::run::try_sh;
use bramble_tests::{Cluster, Node, Options, assert_in_time, figure, sh, wait_for, wait_for_ok};

use crate::capacity::compression::offered_bytes;
use crate::capacity::limits::succeeds;
use crate::capacity::room::small_devices;

const MIB: u64 = 1 << 20;
const PATIENCE: Duration = Duration::from_secs(60);

/// An hour passes in five seconds, and so a read protects a snapshot for two minutes.
fn with_fast_clock() -> Options {
    Options {
        schedule_speed: 720,
        ..small_devices()
    }
}

fn wait_for_offer(node: &Node, mib_min: u64) {
    wait_for_ok("the offer of df", PATIENCE, || {
        let mib = offered_bytes(node) / MIB;
        (mib >= mib_min)
            .then_some(())
            .ok_or(format!("{mib} of {mib_min} MiB"))
    });
}

#[track_caller]
fn assert_refused(node: &Node, script: &str) {
    let outcome = succeeds(&node.mount, script);
    let is_full = outcome
        .as_ref()
        .is_err_and(|error| error.contains("No space left"));
    assert!(is_full, "{script}: {outcome:?}");
}

#[test]
fn a_rescue_that_does_not_fit_loses_no_photo() {
    let cluster = Cluster::own("rescue", with_fast_clock());
    let node = cluster.node(0);
    let other = cluster.node(1);
    let empty_mib = offered_bytes(node) / MIB;
    // A second copy must not fit, although snapshots and small files may use 9 MiB of the devices' reserve.
    let photos = empty_mib * 3 / 4 * 5;
    sh(
        &node.mount,
        &format!(
            "mkdir photos; head -c {}K /dev/urandom | split -b 200K - photos/",
            photos * 200
        ),
    );
    let sums = |dir: &str| sh(&node.mount, &format!("cd {dir}; cksum * | cksum"));
    let saved = sums("photos");
    let old = format!("{}/photos", wait_for_snapshot(node, "/"));
    sh(&node.mount, "rm -r photos");
    wait_for_offer(node, empty_mib * 9 / 10);

    // These two write each byte again, and another program takes what room they leave.
    for copy in [
        format!("rsync -a {old} ."),
        format!("tar -C {old}/.. -c photos | tar -x"),
    ] {
        assert_refused(node, &copy);
        assert_refused(other, "head -c 30M /dev/urandom >upload");
        assert_eq!(sums(&old), saved, "{copy}");
        let finding = wait_finding(other, "snapshots_given_up");
        let name = old.split('/').nth(2).unwrap();
        assert!(finding["text"].as_str().unwrap().contains(name), "{finding}");
        assert_eq!(finding["urgency"], "ACT", "{finding}");

        // The advice of `status` works on the node that has used up its allowance for small files.
        sh(
            &node.mount,
            &format!("cp -a {old} rescued; cd rescued; seq 1100 | xargs touch"),
        );
        sh(&node.mount, "rm -r photos upload rescued");
    }

    // These two need no room, although the photos are larger than what is left.
    sh(&node.mount, &format!("cp -a {old} ."));
    assert_eq!(sums("photos"), saved);
    wait_for_snapshot(node, "/");
    sh(&node.mount, "rm -r photos");
    admin(node, &format!("undelete {}", node.path("photos").display()), true);
    assert_eq!(sums("photos"), saved);
    assert!(
        offered_bytes(node) / MIB < empty_mib / 2,
        "df offers the room of the photos"
    );
}

#[test]
fn a_download_that_cannot_fit_leaves_a_small_site_its_history() {
    let options = Options {
        // The site's hourly snapshots expire after six minutes, which also a busy machine stays below.
        schedule_speed: 240,
        ..small_devices()
    };
    let cluster = Cluster::own("download", options);
    let node = cluster.node(0);
    let other = cluster.node(2);
    admin(node, "volume create site", true);
    let mut pages = Vec::new();
    for version in 0..2 {
        sh(
            &node.mount,
            &format!("head -c 1M /dev/urandom >volumes/site/page; echo {version} >volumes/site/version"),
        );
        pages.push(wait_for_snapshot(node, "site"));
    }
    sh(
        &node.mount,
        "rm volumes/site/page; mkdir films mail; head -c 30M /dev/urandom >films/old; seq 99 >mail/a",
    );
    let films = wait_for_snapshot(node, "/");
    sh(&node.mount, "rm films/old mail/a");

    let began = Instant::now();
    assert_refused(other, "head -c 200M /dev/urandom >films/new");
    let time = began.elapsed();
    figure::time("a write that can never fit gets ENOSPC after", time);
    assert!(!node.path(films).exists());
    for (version, snapshot) in pages.iter().enumerate() {
        assert_eq!(sh(&node.path(snapshot), "cat version"), format!("{version}\n"));
    }

    let finding = wait_finding(node, "snapshots_given_up");
    let text = finding["text"].as_str().unwrap();
    assert!(
        text.contains("the directory films") && !text.contains("site"),
        "{text}"
    );
    sh(&node.mount, "rm films/new");
    let advice = finding["advice"].as_str().unwrap();
    let command = advice
        .split('`')
        .nth(1)
        .unwrap()
        .strip_prefix("bramble ")
        .unwrap();
    expect(node, command, true, "snapshots: none");
    wait_for_snapshot(node, "site");
    wait_for_snapshot(node, "site");
    assert_eq!(scheduled_names(node, "films"), [""; 0]);
    assert_in_time!(time < Duration::from_secs(60), "{time:?}");
}

#[test]
fn an_undo_goes_only_for_a_write_of_any_node_and_status_says_so() {
    let options = Options {
        nodes: 4,
        ..small_devices()
    };
    let cluster = Cluster::own("undo_room", options);
    let node = cluster.node(0);
    let worker = cluster.node(3);
    admin(node, &format!("node set {} --data none", worker.name), true);
    cluster.wait_healthy();
    wait_for_ok("the offer of three devices", PATIENCE, || {
        let mib = offered_bytes(worker) / MIB;
        (mib < 90).then_some(()).ok_or(format!("{mib} MiB"))
    });
    let empty_mib = offered_bytes(node) / MIB;
    let mib = empty_mib * 6 / 10;
    let fill = |path: &str| format!("dd if=/dev/urandom of={path} bs=1M count={mib} conv=fsync status=none");
    admin(node, "volume create films", true);
    sh(&node.mount, &fill("volumes/films/first"));
    // Otherwise the offer from before the write would pass for that of the removal.
    wait_for_ok("the reports of the write", PATIENCE, || {
        let offers_mib = [node, worker].map(|node| offered_bytes(node) / MIB);
        if offers_mib.iter().all(|mib| *mib < empty_mib / 2) {
            Ok(())
        } else {
            Err(offers_mib)
        }
    });
    expect(node, "volume rm films", true, "unless writes need the room");
    wait_for_offer(worker, empty_mib * 9 / 10);
    let has_undo = || sh(&node.mount, "ls .snapshots").contains("films");

    // Neither a call that cannot fit nor an import may cost it.
    assert_refused(worker, &format!("fallocate -l {}M large", 2 * mib));
    let source = cluster.local_dir("photos");
    sh(&source, &fill("third"));
    let import = format!("import {} --to photos --stopped", source.display());
    expect(node, &import, false, "beside its snapshots");
    sh(&node.mount, "rm -r photos large");
    assert!(has_undo());
    assert!(finding_in(&node.status().0, "snapshots_given_up").is_err());

    let began = Instant::now();
    sh(&worker.mount, &fill("second"));
    figure::time("a write that needs the room of a removed volume", began.elapsed());
    wait_for("the undo to go", PATIENCE, || (!has_undo()).then_some(()));
    let finding = wait_finding(node, "snapshots_given_up");
    assert!(
        finding["text"].as_str().unwrap().contains("films@before-removal"),
        "{finding}"
    );

    admin(node, "volume snapshot / asked-for", true);
    let refusal = try_sh(&node.mount, &format!("rm second; {}", fill("fourth")));
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("No space left"));
    assert!(fs::exists(node.path(".snapshots/_outside/asked-for/second")).unwrap());
}

#[test]
fn a_stack_goes_back_to_an_hour_in_which_a_part_had_not_changed() {
    let cluster = Cluster::own("unchanged_part", with_fast_clock());
    let node = cluster.node(0);
    admin(node, "volume create html", true);
    admin(node, "volume create db", true);
    sh(&node.mount, "echo old >volumes/html/page");
    wait_for_snapshot(node, "html");
    let hourly = || {
        scheduled_names(node, "html")
            .into_iter()
            .filter(|name| name.starts_with("hourly"))
    };
    let snapshots = hourly().count();
    sh(&node.mount, "echo old >volumes/db/table");
    wait_for_snapshot(node, "db");
    let moment = wait_for_snapshot(node, "db");
    assert_eq!(hourly().count(), snapshots);

    sh(&node.mount, "echo new | tee volumes/html/page volumes/db/table");
    let name = moment.rsplit('/').next().unwrap();
    admin(node, &format!("volume restore html db {name} --yes"), true);
    assert_eq!(
        sh(&node.mount, "cat volumes/html/page volumes/db/table"),
        "old\nold\n"
    );
}

#[test]
#[ignore = "takes minutes"]
fn many_small_files_come_back_on_full_sticks() {
    let options = Options {
        device_mib: Some(400),
        ..small_devices()
    };
    let cluster = Cluster::own("small_rescue", options);
    let node = cluster.node(cluster.follower());
    admin(node, "volume create web", true);
    let web = node.path("volumes/web");
    sh(
        &web,
        "for n in $(seq 200); do mkdir -p site/$n; head -c 400K /dev/urandom | split -b 4K - site/$n/; done; sync .",
    );
    let sums = || {
        sh(
            &web,
            "find site -type f | wc -l; find site -type f | sort | xargs cat | cksum",
        )
    };
    let saved = sums();
    assert!(saved.starts_with("20000\n"), "{saved}");
    admin(node, "volume snapshot web good", true);
    sh(&web, "rm -r site; sync .");

    // The files have 78 MiB.
    let filler_mib = offered_bytes(node) / MIB - 40;
    sh(
        &node.mount,
        &format!("head -c {filler_mib}M /dev/urandom >filler; sync filler"),
    );
    assert!(offered_bytes(node) < 60 * MIB);
    for node in cluster.nodes() {
        throttle(&cluster, node, 60);
    }

    let began = Instant::now();
    admin(node, &format!("undelete {}", web.join("site").display()), true);
    figure::time("undelete of 20,000 files", began.elapsed());
    assert_eq!(sums(), saved);
}

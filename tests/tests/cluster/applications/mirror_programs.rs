//! Debian's lsyncd and Syncthing follow the changes of another node.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bramble_tests::run::try_sh;
use bramble_tests::{Cluster, Options, outcome, read_or_empty, sh, wait_for, wait_for_ok};

use crate::administration::web::Background;

/// Syncthing reports a removal only after six times its delay.
const PATIENCE: Duration = Duration::from_secs(90);
const STEPS: [&str; 6] = [
    "mkdir -p b/deep; echo 1 >b/deep/page; echo 1 >log; echo '#!/bin/sh' >job; chmod +x job",
    "mv b data; mkdir bin; echo 1 >bin/tool",
    "echo 2 >data/deep/later; echo date >>job",
    "echo 2 >>log; mv log log.1; : >log",
    "rm -r data bin; echo defaced >index",
    "echo 3 >after; mkdir -p new/deep; echo 3 >new/deep/page",
];

/// The programs run in the network of node 1, which has no way out.
fn start(cluster: &Cluster, dir: &Path, args: &str) -> Background {
    let (mut command, log) = (Command::new("nsenter"), File::create(dir.join("log")).unwrap());
    cluster.janitor().add_log(&dir.join("log"));
    command
        .arg(format!(
            "--net=/run/netns/{}",
            cluster.network().netns(1).unwrap()
        ))
        .args(args.split(' '))
        .current_dir(dir)
        .env("HOME", dir)
        .env("STMONITORED", "yes")
        .stderr(log.try_clone().unwrap())
        .stdout(log);
    Background::start(cluster, &mut command)
}

fn wait_for_line(dir: &Path, text: &str) {
    wait_for(text, PATIENCE, || {
        read_or_empty(&dir.join("log")).contains(text).then_some(())
    });
}

/// A program on node 1 copies `volumes` to `mirror`.
fn follows(cluster: &Cluster, mirror: &Path, mut after_restore: impl FnMut()) {
    let site = cluster.node(0).path("volumes/site");
    let compare = |step: &str| {
        wait_for_ok(step, PATIENCE, || {
            // The second comparison finds the harm of late events.
            outcome(&try_sh(
                mirror,
                &format!(
                    "for pause in 1 3; do sleep $pause; diff -r site {}; done",
                    site.display()
                ),
            ))
        });
    };
    let change = |step: &&str| {
        sh(&site, step);
        compare(step);
    };
    let _ = cluster.node(1).cli_ok(&["volume", "create", "site"]);
    STEPS[..4].iter().for_each(change);
    let _ = cluster.node(0).cli_ok(&["volume", "snapshot", "site@good"]);
    for node in [0, 1] {
        change(&STEPS[4]);
        let _ = cluster.node(node).cli_ok(&["volume", "restore", "site@good"]);
        compare("the restore");
        after_restore();
        change(&STEPS[5]);
    }
}

fn lsyncd_follows(mode: &str) {
    let cluster = Cluster::own("lsyncd", Options::with_servers());
    let (dir, source, mirror) = (
        cluster.local_dir("lsyncd"),
        cluster.node(1).path("volumes"),
        cluster.local_dir("mirror"),
    );
    fs::create_dir(&source).unwrap();
    fs::write(
        dir.join("config"),
        format!("sync {{ default.{mode}, source = {source:?}, target = {mirror:?}, delay = 1 }}"),
    )
    .unwrap();
    let _lsyncd = start(&cluster, &dir, "lsyncd -nodaemon config");
    wait_for_line(&dir, "finished");
    follows(&cluster, &mirror, || {});
}

#[test]
#[ignore = "needs lsyncd"]
fn lsyncd_follows_with_rsync() {
    lsyncd_follows("rsync");
}

#[test]
#[ignore = "needs lsyncd"]
fn lsyncd_follows_with_cp_and_mv() {
    lsyncd_follows("direct");
}

#[test]
#[ignore = "needs Syncthing"]
fn syncthing_follows_without_rescans() {
    let cluster = Cluster::own("syncthing", Options::with_servers());
    let folders = [cluster.node(1).path("volumes"), cluster.local_dir("mirror")];
    let homes = ["sender", "receiver"].map(|name| cluster.local_dir(name));
    let devices = [0, 1].map(|index| {
let id = sh(&homes[index], "export HOME=$PWD; syncthing generate --home=. --no-default-folder --skip-port-probing >&2; syncthing --home=. --device-id");
format!("<device id='{}'><address>tcp://127.0.0.1:2200{index}</address></device>", id.trim()) }).concat();
    let off = [
        "globalAnnounceEnabled",
        "localAnnounceEnabled",
        "relaysEnabled",
        "natEnabled",
        "crashReportingEnabled",
    ]
    .map(|name| format!("<{name}>false</{name}>"))
    .concat();
    let serve = |index: usize| {
        let (path, kind) = (&folders[index], ["sendonly", "receiveonly"][index]);
        fs::create_dir_all(path).unwrap();
        let config = format!(
            "<configuration version='36'>{devices}<gui enabled='false'/>
             <folder id='f' path={path:?} type='{kind}' rescanIntervalS='0' fsWatcherEnabled='true'
                     fsWatcherDelayS='1'>{devices}</folder>
             <options>{off}<urAccepted>-1</urAccepted><autoUpgradeIntervalH>0</autoUpgradeIntervalH>
             <listenAddress>tcp://127.0.0.1:2200{index}</listenAddress></options></configuration>"
        );
        fs::write(homes[index].join("config.xml"), config).unwrap();
        let program = start(
            &cluster,
            &homes[index],
            "syncthing serve --home=. --no-browser --no-restart",
        );
        wait_for_line(&homes[index], "Completed initial scan");
        program
    };
    let (_receiver, mut sender) = (serve(1), vec![serve(0)]);
    // Syncthing never watches a second directory at one path, also on ext4.
    follows(&cluster, &folders[1], || {
        sender.clear();
        sender.push(serve(0));
    });
}

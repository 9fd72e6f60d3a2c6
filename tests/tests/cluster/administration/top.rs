//! `bramble top` names the cause of slow files.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_tests::devices::throttle;
use bramble_tests::docker::DockerHost;
use bramble_tests::{Cluster, Node, Options, bramble, figure, images, sh, wait_for, wait_for_ok};
use rustix::fs::OFlags;
use serde_json::{Value, json};

const PATIENCE: Duration = Duration::from_secs(120);

fn with_devices() -> Options {
    Options {
        device_mib: Some(1024),
        ..Options::default()
    }
}

/// Repeats `work` until `check` has returned or failed.
fn during(work: impl Fn() + Sync, check: impl FnOnce()) {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                work();
            }
        });
        let checked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(check));
        is_over.store(true, Ordering::Relaxed);
        checked.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

/// Each program lives for two syncs.
fn light_load(node: &Node) {
    sh(
        &node.mount,
        "dd if=/dev/zero of=volumes/web/log bs=4k count=2 oflag=dsync conv=notrunc; sleep 0.1",
    );
}

/// Waits until the first two lines have all `words`. A busy test machine can slow any device for some seconds.
fn expect_cause(node: &Node, words: &[&str]) -> String {
    wait_for(&format!("top to name {words:?}"), PATIENCE, || {
        let text = node.cli_ok(&["top"]);
        eprintln!("$ bramble top\n{text}");
        let answer: String = text.lines().take(2).collect();
        words.iter().all(|word| answer.contains(word)).then_some(text)
    })
}

#[test]
#[ignore = "installs a database in Docker"]
fn a_database_in_a_container_hammers_the_devices() {
    let cluster = Cluster::own(
        "top_database",
        Options {
            namespaces: true,
            docker: true,
            ..with_devices()
        },
    );
    let host = DockerHost::boot(&cluster, 1);
    host.import(images::MARIADB);
    host.wait_for_plugin();
    for volume in ["web", "zabbix_db"] {
        let _ = cluster.node(0).cli_ok(&["volume", "create", volume]);
    }
    let script = r#"set -e
        mariadbd --no-defaults --user=root --datadir=/data --socket=/tmp/socket --skip-networking --skip-grant-tables \
            --innodb-buffer-pool-size=16M --innodb-log-file-size=16M &
        sql() { mariadb --no-defaults -S /tmp/socket "$@"; }
        until sql -e 'create database zabbix; create table zabbix.history (value text)'; do sleep 1; done
        echo inserting
        yes 'insert into history values (repeat("x", 2000));' | sql zabbix"#;
    let run = "run -d --network none --name zabbix --volume-driver bramble -v zabbix_db:/data mariadb sh -c";
    let _ = host.docker(&Vec::from_iter(run.split(' ').chain([script])));
    wait_for("the database", PATIENCE, || {
        host.docker(&["logs", "zabbix"])
            .contains("inserting")
            .then_some(())
    });
    for node in cluster.nodes() {
        throttle(&cluster, node, 30);
    }
    during(
        || {
            light_load(cluster.node(0));
            std::thread::sleep(Duration::from_secs(1));
        },
        || {
            let text = expect_cause(
                cluster.node(2),
                &["zabbix_db causes", "mariadbd (zabbix) on node2"],
            );
            assert!(!text.contains("Another program"));
        },
    );
}

#[test]
fn a_slow_device_differs_from_one_that_another_program_uses() {
    let cluster = Cluster::own("top_devices", with_devices());
    let (first, third) = (cluster.node(0), cluster.node(2));
    let _ = first.cli_ok(&["volume", "create", "web"]);
    during(
        || light_load(first),
        || {
            throttle(&cluster, third, 10);
            let text = expect_cause(first, &["The device of node3 is", "times slower", "dd on node1"]);
            assert!(!text.contains("Another program"));
            eprintln!(
                "$ bramble status\n{}",
                String::from_utf8_lossy(&first.cli(&["status"]).stdout)
            );

            let group = throttle(&cluster, third, 500);
            let script = format!(
                "echo $$ >{group:?}; dd if=/dev/zero of=../other bs=4M count=3 oflag=direct conv=notrunc"
            );
            during(
                || drop(sh(&third.store, &script)),
                || {
                    expect_cause(first, &["Another program writes", "to the device of node3"]);
                },
            );
        },
    );
}

#[test]
#[ignore = "writes for a minute"]
fn own_writes_do_not_look_like_another_program() {
    let cluster = Cluster::own("top_own_writes", with_devices());
    let node = cluster.node(0);
    for node in cluster.nodes() {
        throttle(&cluster, node, 500);
    }
    for script in [
        "dd if=/dev/urandom of=large bs=1M count=30 conv=fsync",
        "dd if=/dev/urandom of=pages bs=16k count=100 oflag=dsync conv=notrunc",
        "rm -rf small; mkdir small; cd small; head -c 1M /dev/urandom | split -b 4k; sync .",
    ] {
        during(
            || drop(sh(&node.mount, script)),
            || {
                for _ in 0..3 {
                    assert!(!expect_cause(node, &["cause"]).contains("Another program"));
                }
            },
        );
    }
}

#[test]
fn status_names_a_device_that_was_far_slower_for_an_hour() {
    let cluster = Cluster::own("slow_hour", Options::default());
    for (index, sync_us) in [6000_u64, 6000, 190_000].into_iter().enumerate() {
        cluster.node(index).stop();
        cluster.node(index).edit_json("wear", |wear| {
            let sample = |duration_s: u64| json!({"duration_s": duration_s, "syncs": 9000, "syncs_us": 9000 * sync_us});
            (wear["sample"], wear["samples"]) = (sample(900), json!([sample(1800), sample(1800)]));
            wear["running_s"] = json!(4500);
        });
        cluster.start(index);
    }
    cluster.wait_healthy();
    let text = wait_for_ok("the finding", PATIENCE / 4, || {
        let text = String::from_utf8(cluster.node(0).cli(&["status"]).stdout).unwrap();
        let words = ["For an hour or more, the device of node3", "SYNC", "up for "];
        words
            .iter()
            .all(|word| text.contains(word))
            .then(|| text.clone())
            .ok_or(text)
    });
    eprintln!("$ bramble status\n{text}");
}

#[test]
fn files_that_stay_open_over_a_handover_count_for_their_directories() {
    let cluster = Cluster::own(
        "top_handover",
        Options {
            parents: true,
            ..Options::one_node()
        },
    );
    let node = cluster.node(0);
    let writers = [
        ("fsync", OFlags::empty()),
        ("sync", OFlags::SYNC),
        ("direct", OFlags::DIRECT | OFlags::SYNC),
    ];
    let files = writers.map(|(name, flags)| {
        sh(&node.mount, &format!("mkdir -p {name}/db; touch {name}/db/log"));
        File::options()
            .write(true)
            .custom_flags(flags.bits().cast_signed())
            .open(node.path(name).join("db/log"))
            .unwrap()
    });
    let _ = node.restart();
    node.wait_healthy();
    let write = || {
        files
            .iter()
            .for_each(|file| file.write_all_at(&[7; 4096], 0).unwrap());
        files[0].sync_data().unwrap();
        std::thread::sleep(Duration::from_millis(20));
    };
    during(write, || {
        let on_terminal = format!("{:?} top --store {:?}", bramble(), node.store);
        // Presses Ctrl-C after the second screen.
        let script = format!(
            r"touch screens
              (timeout 60 sh -c 'until [ $(grep -cF [J screens) -ge 2 ]; do sleep 0.1; done'; printf '\3') |
                  timeout 70 script -qfc '{on_terminal}' /dev/null >screens
              cat screens"
        );
        let screens = sh(&cluster.local_dir("terminal"), &script);
        assert!(
            screens.matches("\x1b[J").count() >= 2 && screens.contains("BUSY"),
            "{screens}"
        );
        let load: Value = serde_json::from_str(&node.cli_ok(&["top", "--json"])).unwrap();
        for (name, _) in writers {
            let mut rows = load["volumes"].as_array().unwrap().iter();
            let row = rows
                .find(|row| row["volume"] == format!("/{name}"))
                .unwrap_or_else(|| panic!("{load:#}"));
            let [syncs, bytes] =
                ["syncs_per_s", "written_bytes_per_s"].map(|rate| row[rate].as_f64().unwrap());
            assert!(syncs > 0.0 && (syncs - bytes / 4096.0).abs() < 1.0, "{load:#}");
            // The name of the process, not that of its thread.
            assert_eq!(
                row["program"],
                fs::read_to_string("/proc/self/comm").unwrap().trim()
            );
        }
    });
}

/// Compare two programs with `BRAMBLE`. A unit test of `bramble-posix` times the counting alone.
#[test]
#[ignore = "a measurement"]
fn processor_time_of_counted_calls() {
    let cluster = Cluster::own("top_cost", Options::default());
    let node = cluster.node(0);
    let _ = node.cli_ok(&["volume", "create", "web"]);
    let cpu = || cluster.nodes().iter().map(Node::cpu).sum::<Duration>();
    let measure = |name: &str, calls: u32, call: &dyn Fn(u32)| {
        let mut rounds = [0, 1, 2, 3, 4].map(|round| {
            let before = cpu();
            (round * calls..(round + 1) * calls).for_each(call);
            sh(&node.mount, "sync .");
            ((cpu() - before) / calls).as_secs_f64() * 1e6
        });
        rounds.sort_by(f64::total_cmp);
        let [least, _, median, _, most] = rounds;
        assert!(least > 0.0, "no {name} has reached a daemon");
        figure::value(
            format!("processor time of a {name}, all nodes"),
            format!("{median:.1} µs ({least:.1} to {most:.1})"),
        );
    };
    let (log, path) = (node.open("volumes/web/log"), |number| {
        node.path(format!("volumes/web/{number}"))
    });
    measure("synced write", 2000, &|_| {
        log.write_all_at(&[7; 4096], 0)
            .and_then(|()| log.sync_data())
            .unwrap()
    });
    measure("create", 4000, &|number| {
        drop(File::create(path(number)).unwrap())
    });
    measure("cached open", 40_000, &|number| {
        drop(File::open(path(number % 1000)).unwrap())
    });
}

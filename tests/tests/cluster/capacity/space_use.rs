//! `bramble df`, and the other places that say with what a device is full.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use bramble_tests::inbox::Inbox;
use bramble_tests::{Cluster, Node, Options, sh, wait_for, wait_for_ok};
use serde_json::Value;

const MIB: u64 = 1 << 20;
const PATIENCE: Duration = Duration::from_secs(90);

fn with_devices(mib: u64) -> Options {
    Options {
        namespaces: true,
        device_mib: Some(mib),
        limits: vec![("journal_bytes_max", 32 * MIB)],
        ..Options::default()
    }
}

fn device_dir(node: &Node) -> &Path {
    node.store.parent().unwrap()
}

fn report(node: &Node) -> Value {
    serde_json::from_str(&node.cli_ok(&["df", "--json"])).unwrap()
}

fn number(dir: &Path, script: &str) -> u64 {
    sh(dir, script).trim().parse().unwrap()
}

fn write(node: &Node, path: &str, mib: u64) {
    sh(
        &node.mount,
        &format!("dd if=/dev/urandom of={path} bs=1M count={mib} conv=fsync"),
    );
}

/// Compares the columns with figures that do not come from Bramble. All errors together must stay within 2 % of the size.
fn compare(node: &Node, parts: &Value, [files, snapshots, others]: [u64; 3]) -> Result<String, String> {
    let part = |name: &str| {
        parts[format!("{name}_bytes")]
            .as_u64()
            .ok_or(format!("no {name} in {parts}"))
    };
    let device = rustix::fs::statvfs(&node.store).unwrap();
    let size = device.f_blocks * device.f_frsize;
    let store = number(&node.store, "{ du -sxB1 . || true; } | cut -f1");
    let pairs = [
        (part("capacity")?, size),
        (part("files")?, files),
        (part("snapshots")?, snapshots),
        (
            part("internal")? + part("garbage")?,
            store.saturating_sub(files + snapshots),
        ),
        (part("other_programs")?, others),
        (
            part("reserved")?,
            (device.f_bfree - device.f_bavail) * device.f_frsize,
        ),
        (part("free")?, device.f_bavail * device.f_frsize),
    ];
    let error: u64 = pairs.iter().map(|(shown, known)| shown.abs_diff(*known)).sum();
    let percent = error as f64 * 100.0 / size as f64;
    let text = format!(
        "{}: errors of {percent:.2} %; shown and known: {pairs:?}",
        node.name
    );
    if percent <= 2.0 { Ok(text) } else { Err(text) }
}

#[test]
fn each_column_agrees_with_an_independent_figure() {
    let cluster = Cluster::own("space_columns", with_devices(512));
    let [first, second, third] = cluster.nodes() else {
        panic!("three nodes")
    };
    let check_devices = |files_mib: u64, snapshots_mib: u64| {
        for (index, others_mib) in [0, 100, 0].into_iter().enumerate() {
            let known = [files_mib, snapshots_mib, others_mib].map(|mib| mib * MIB);
            let check = || {
                compare(
                    cluster.node(index),
                    &report(first)["devices"][index]["parts"],
                    known,
                )
            };
            eprintln!("{}", wait_for_ok("true columns", PATIENCE, check));
        }
    };
    wait_for("the first sample", PATIENCE, || {
        first.store.join("growth").exists().then_some(())
    });
    first.stop();
    first.edit_json("wear", |wear| wear["running_s"] = (7 * 24 * 3600).into());
    cluster.start(0);
    cluster.wait_healthy();

    // Each of these sizes alone would exceed the tolerance in a wrong column.
    sh(device_dir(second), "fallocate -l 100M images");
    sh(
        &third.store,
        "mkdir -p restic-cache/data; fallocate -l 20M restic-cache/data/pack",
    );
    let _ = first.cli_ok(&["volume", "create", "web"]);
    write(first, "volumes/web/cloned", 8);
    let _ = first.cli_ok(&["volume", "clone", "web", "copy"]);
    write(first, "volumes/web/old", 12);
    write(first, "volumes/web/table", 8);
    let _ = first.cli_ok(&["volume", "snapshot", "web", "s"]);
    write(first, "volumes/web/log", 10);
    write(first, "outside", 7);
    let open = [second, third].map(|node| File::open(node.path("volumes/web/log")).unwrap());
    // The snapshot's own size counts each changed extent in full.
    let change = "for i in $(seq 0 7); do dd if=/dev/urandom of=table bs=4k count=1 seek=$((i * 256)) conv=notrunc; done";
    sh(
        &first.path("volumes/web"),
        &format!("{change}; rm cloned old log; sync table ."),
    );
    check_devices(8 + 8 + 10 + 7, 12);

    let has_rows = |rows: &[&str]| {
        let text = first.cli_ok(&["df"]);
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        if rows.iter().all(|row| words.contains(row)) {
            Ok(text)
        } else {
            Err(text)
        }
    };
    let rows = [
        "The cluster holds 33 MiB",
        "LAST 7 DAYS",
        "web 18 MiB +18 MiB up to",
        "10 MiB on node2 and node3",
        "copy 8.0 MiB +8.0 MiB - -",
        "outside of volumes 7.0 MiB +7.0 MiB - -",
    ];
    eprintln!("{}", wait_for_ok("true rows", PATIENCE, || has_rows(&rows)));
    wait_for_ok("the free space of the mount", PATIENCE, || {
        let known = number(&first.mount, "df -B1 --output=avail . | tail -1");
        let shown = report(first)["free_bytes"].as_u64().unwrap_or(0);
        (shown.abs_diff(known) < MIB)
            .then_some(())
            .ok_or(format!("{shown}, not {known}"))
    });
    wait_for_ok("the notes of `volume ls`", PATIENCE, || {
        let notes = String::from_utf8(first.cli(&["volume", "ls"]).stderr).unwrap();
        let is_complete =
            notes.contains("outside of volumes use 7.0 MiB") && notes.contains("still open: 10 MiB");
        is_complete.then_some(()).ok_or(notes)
    });

    drop(open);
    let _ = first.cli_ok(&["volume", "rm", "web@s"]);
    check_devices(8 + 8 + 7, 0);

    second.kill9();
    third.kill9();
    let rows = ["node2 has no figures", "no majority", "web 8.0 MiB +8.0 MiB - -"];
    eprintln!(
        "{}",
        wait_for_ok("rows without a majority", PATIENCE, || has_rows(&rows))
    );
}

#[test]
fn another_program_fills_a_device() {
    const CAUSE: &str = "other programs 790 MiB";
    const ADVICE: &str = "Delete what other programs keep";
    let cluster = Cluster::own("space_filled", with_devices(1024));
    let (node, inbox) = (cluster.node(0), Inbox::http(cluster.network().listen_at_switch()));
    let _ = node.cli_ok(&["alert", "to", &format!("http://{}/", inbox.address())]);
    let _ = node.cli_ok(&["volume", "create", "web"]);
    write(node, "volumes/web/site", 8);
    wait_for("all copies", PATIENCE, || {
        (!node.status_text().contains("copying")).then_some(())
    });
    sh(device_dir(cluster.node(1)), "fallocate -l 790M images");

    let status = wait_for("a full device", PATIENCE, || {
        Some(node.status_text()).filter(|text| text.contains("% full"))
    });
    assert!(
        status.contains(ADVICE) && !status.contains("Delete files"),
        "{status}"
    );
    for command in ["df", "status"] {
        let text = wait_for_ok("the cause in the first two lines", PATIENCE, || {
            let text = String::from_utf8(node.cli(&[command]).stdout).unwrap();
            let top: String = text.lines().take(2).collect();
            if ["device of node2", CAUSE, ADVICE]
                .iter()
                .all(|part| top.contains(part))
            {
                Ok(text)
            } else {
                Err(text)
            }
        });
        eprintln!("$ bramble {command}\n{text}");
    }

    let _ = node.cli_ok(&["alert", "delay", "device_full", "1s"]);
    let alert = wait_for("the alert", PATIENCE, || {
        inbox.take().into_iter().find(|text| text.contains("% full"))
    });
    let (netns, address) = (
        node.netns.as_ref().unwrap(),
        node.listen.replace(":7400", ":7401"),
    );
    let page = sh(
        &node.store,
        &format!("nsenter --net=/run/netns/{netns} curl -sf --noproxy '*' http://{address}/"),
    );
    for text in [alert, page] {
        let parts = ["Bramble uses", ADVICE, "bramble df"];
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }
}

//! The device of a node fails for good. Programs there go on with the files of the other nodes, until the node has a
//! device again.

use std::fs;
use std::time::{Duration, Instant};

use bramble_tests::cluster::break_device;
use bramble_tests::janitor::Janitor;
use bramble_tests::{Cluster, Node, Options, assert_in_time, figure, run, sh, wait_for, wait_for_progress};

use crate::deployment::membership::short_log;
use crate::failures::successors::Tenant;
use bramble_tests::installation::machine_with_units;
use bramble_tests::machine::START_TENANT;

const PATIENCE: Duration = Duration::from_secs(60);
/// The longest pause that programs may notice, on a busy machine.
const PAUSE_MAX: Duration = Duration::from_secs(30);

fn options() -> Options {
    Options {
        namespaces: true,
        parents: true,
        device_mib: Some(1024),
        ..Options::default()
    }
}

/// A row of the list of nodes in `bramble status --json`.
fn row(seen_by: &Node, name: &str) -> Option<serde_json::Value> {
    let status = seen_by.try_status()?;
    let nodes = status.0["cluster"]["nodes"].as_array()?;
    nodes.iter().find(|node| node["name"] == name).cloned()
}

fn wait_device(cluster: &Cluster, victim: usize, lacks_device: bool) {
    let name = &cluster.node(victim).name;
    for node in cluster.nodes() {
        let what = format!(
            "{} to show that {name} lacks its device: {lacks_device}",
            node.name
        );
        wait_for(&what, PATIENCE, || {
            let row = row(node, name)?;
            (row["lacks_device"] == lacks_device && row["reachable"] != lacks_device).then_some(())
        });
    }
}

/// Ids of all nodes in the replicated state, with temporary ones, as the node has last saved them.
fn members(node: &Node) -> Vec<String> {
    let text = fs::read_to_string(node.store.join("members")).unwrap_or_default();
    let members: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let members = members.as_array().into_iter().flatten();
    let name = |member: &serde_json::Value| member[1]["name"].as_str().unwrap_or_default().to_owned();
    members.map(name).collect()
}

fn break_and_check(cluster: &Cluster, victim: usize, tenants: &[Tenant]) -> std::path::PathBuf {
    let (node, other) = (cluster.node(victim), cluster.node((victim + 1) % 3));
    // The node copies its list of the others to memory every two seconds.
    wait_for("the node to be prepared", PATIENCE, || {
        let copy = fs::read_to_string(memory_dir(node).join("members")).ok()?;
        cluster
            .nodes()
            .iter()
            .all(|node| copy.contains(&node.name))
            .then_some(())
    });
    let broken_at = Instant::now();
    let image = cluster.break_device(victim);
    assert!(
        fs::write(node.store.join("probe"), "x").is_err(),
        "the device still works"
    );
    // Every node writes this to its journal.
    sh(&other.mount, "echo broken >>noticed; sync noticed");
    wait_for("the node to notice", PATIENCE, || {
        node.log_contains("the device has failed").then_some(())
    });
    tenants.iter().for_each(|tenant| tenant.wait_steps(50));
    let longest = tenants.iter().map(Tenant::longest).max().unwrap_or_default();
    eprintln!(
        "{} lost its device: all programs continued after {:?}",
        node.name,
        broken_at.elapsed()
    );
    figure::time("longest pause", longest);
    wait_device(cluster, victim, true);
    let text = String::from_utf8(node.cli(&["status"]).stdout).unwrap();
    assert!(
        text.contains("has failed") && text.contains("NO DEVICE"),
        "{text}"
    );
    assert_eq!(members(other).len(), 4);
    image
}

/// The temporary node begins with a blank store, and must keep the session alive until it has the metadata.
#[test]
fn programs_keep_their_locks_while_a_temporary_node_catches_up() {
    let cluster = Cluster::own(
        "slow_temporary",
        Options {
            limits: short_log(),
            ..options()
        },
    );
    let victim = (cluster.leader() + 1) % 3;
    let (node, other) = (cluster.node(victim), cluster.node(cluster.leader()));
    sh(
        &other.mount,
        "head -c 2000000 /dev/urandom | basenc --base64url -w 200 | sed s/^/f/ | xargs touch; sync .",
    );
    sh(
        &other.mount,
        "dd if=/dev/zero of=rows bs=1 count=1000 oflag=dsync status=none",
    );
    let held = node.open("rows");
    held.lock().unwrap();
    let wanted = other.open("rows");
    // Known defect: at 1 Mbit/s the probes time out, and each change of the leader begins the snapshot again
    // (docs/design/fail-slow.md). So this link is faster.
    cluster.network().slow_down(victim, "5mbit");
    let broken_at = Instant::now();
    let _image = cluster.break_device(victim);
    sh(&other.mount, "echo broken >>noticed; sync noticed");
    wait_for_progress("the temporary node to continue the session", 2 * PATIENCE, || {
        assert!(wanted.try_lock().is_err(), "another node has got the lock");
        node.log_contains("session continued").then_some(())
    });
    assert!(
        broken_at.elapsed() > Duration::from_secs(8),
        "no silent session would have ended"
    );
    held.sync_all().unwrap();
}

#[test]
fn programs_go_on_when_a_device_fails_and_comes_back_or_is_replaced() {
    let cluster = Cluster::own("broken_devices", options());
    // A temporary node signs its own certificate, and must use the new authority for it.
    crate::deployment::rekey::rekey_all(&cluster);
    let victim = cluster.follower();
    let (node, other) = (cluster.node(victim), cluster.node((victim + 1) % 3));
    let id = node.status().node_id();
    let large = vec![7; 3 << 20];
    fs::write(other.path("large"), &large).unwrap();
    let tenants: Vec<_> = (0..2)
        .map(|number| Tenant::start(node, &format!("tenant-{number}")))
        .chain([Tenant::start(other, "other")])
        .collect();
    tenants.iter().for_each(|tenant| tenant.wait_steps(50));
    // The daemon copies the store's small files to memory once it has mounted the filesystem.
    let image = break_and_check(&cluster, victim, &tenants);
    let rekey = format!("rekey --to {}/file", cluster.local_dir("refused").display());
    bramble_tests::commands::expect(other, &rekey, false, "works without its device");
    assert!(fs::read(node.path("large")).unwrap() == large);
    fs::write(node.path("while-away"), &large).unwrap();
    fs::File::open(node.path("while-away"))
        .unwrap()
        .sync_all()
        .unwrap();
    assert!(fs::read(other.path("while-away")).unwrap() == large);

    // The same device is plugged in again.
    cluster.plug_device(victim, Some(&image));
    wait_device(&cluster, victim, false);
    node.wait_healthy();
    assert_eq!(
        node.status().node_id(),
        id,
        "the node does not continue with its store"
    );
    tenants.iter().for_each(|tenant| tenant.wait_steps(50));
    wait_for("the temporary node to be gone", PATIENCE, || {
        (members(other).len() == 3).then_some(())
    });

    // The device fails again, and is replaced by a blank one.
    let _ = break_and_check(&cluster, victim, &tenants);
    cluster.plug_device(victim, None);
    let joined = node.join(&other.listen, &other.token(&[]));
    assert!(
        joined.status.success(),
        "{}",
        bramble_tests::run::describe(&joined)
    );
    wait_device(&cluster, victim, false);
    node.wait_healthy();
    assert_ne!(node.status().node_id(), id);
    tenants.iter().for_each(|tenant| tenant.wait_steps(50));
    cluster.wait_voters();
    wait_for("the node to store all chunks again", PATIENCE * 2, || {
        let row = row(other, &node.name)?;
        (row["chunks_complete"] == true && node.status().chunks_count() > 0).then_some(())
    });
    wait_for("the temporary node to be gone", PATIENCE, || {
        (members(other).len() == 3).then_some(())
    });
    assert!(fs::read(node.path("while-away")).unwrap() == large);
    assert!(
        !node.log_contains("have lost their file locks"),
        "{}",
        node.log_tail()
    );
    Tenant::end_all(tenants, cluster.nodes(), PAUSE_MAX);
}

#[test]
fn programs_go_on_when_the_device_of_the_leader_fails() {
    let cluster = Cluster::own("broken_leader", options());
    let victim = cluster.leader();
    let tenants = [
        Tenant::start(cluster.node(victim), "tenant"),
        Tenant::start(cluster.node((victim + 1) % 3), "other"),
    ];
    tenants.iter().for_each(|tenant| tenant.wait_steps(50));
    let logged_at = |text| {
        wait_for(text, PATIENCE, || {
            let mut nodes = cluster.nodes().iter();
            nodes.any(|node| node.log_contains(text)).then(Instant::now)
        })
    };
    let delay = std::thread::scope(|scope| {
        scope.spawn(|| break_and_check(&cluster, victim, &tenants));
        let added_at = logged_at("a temporary node continues its mount");
        logged_at("AddLearner(4)") - added_at
    });
    assert_ne!(cluster.leader(), victim);
    Tenant::end_all(tenants, cluster.nodes(), PAUSE_MAX);
    // The leader asks that node about unlinked files, and the node waits two seconds for the log before it gives up.
    assert_in_time!(
        delay < Duration::from_millis(1800),
        "the temporary node got the log after {delay:?}"
    );
}

/// The directory in memory that belongs to a node's store.
pub(crate) fn memory_dir(node: &Node) -> std::path::PathBuf {
    let dirs = fs::read_dir("/run/bramble").unwrap().flatten();
    let store = format!("{}\n", node.store.display());
    let mut dirs = dirs.map(|dir| dir.path());
    let found = dirs.find(|dir| fs::read_to_string(dir.join("path")).is_ok_and(|path| path == store));
    found.expect("a directory below /run/bramble")
}

#[test]
fn a_node_gives_its_mount_up_if_the_metadata_does_not_fit_into_memory() {
    let cluster = Cluster::own("no_memory", options());
    let victim = cluster.follower();
    let (node, other) = (cluster.node(victim), cluster.node((victim + 1) % 3));
    let image = break_and_check(&cluster, victim, &[]);
    let memory = memory_dir(node).join("memory");
    run("mount", ["-o", "remount,size=10m", memory.to_str().unwrap()]);
    sh(
        &other.mount,
        "mkdir many; cd many; seq 1000000 1060000 | xargs touch; sync .",
    );
    wait_for_progress("the daemon to end", PATIENCE, || node.exited());
    assert!(
        node.log_contains("does not fit into the memory"),
        "{}",
        node.log_tail()
    );
    assert!(!node.is_mounted());
    assert!(!memory_dir(other).join("memory").exists());
    sh(&other.mount, "echo more >after; sync after");
    // With its device, the node starts again.
    node.clear_exited();
    cluster.plug_device(victim, Some(&image));
    cluster.start(victim);
    node.wait_healthy();
    assert_eq!(fs::read_to_string(node.path("after")).unwrap(), "more\n");
}

/// Three nodes on one machine: the first one is bramble.service, with a disk of its own.
const MAKE_CLUSTER: &str = "
wait() { until bramble health --store $1; do sleep 0.2; done; }
start() { systemd-run --quiet --unit=$1 bramble run --store /srv/$1 --docker-plugin off; wait /srv/$1; }
token() { bramble token --store /srv/two; }
mkdir -p /mnt/two /mnt/three
bramble init --store /srv/two --listen 127.0.0.2:7400 --mount /mnt/two --name two
start two
bramble join --store /srv/three --listen 127.0.0.3:7400 --mount /mnt/three --name three --peer 127.0.0.2:7400 --token $(token)
start three
bramble join --store /var/lib/bramble/store --listen 127.0.0.1:7400 --mount /mnt/cluster --name one --peer 127.0.0.2:7400 \
    --token $(token)
systemctl start bramble.service
until bramble status --store /srv/two >/dev/null; do sleep 0.2; done
";

#[test]
fn the_service_keeps_its_mount_when_its_disk_fails() {
    let janitor = Janitor::new(Duration::from_secs(900));
    let hardware = machine_with_units(&janitor, "disk");
    let rules = hardware.initial_file("usr/lib/udev/rules.d/90-bramble.rules");
    fs::copy("../scripts/systemd/90-bramble.rules", rules).unwrap();
    fs::write(
        hardware.initial_file("etc/fstab"),
        "LABEL=bramble /var/lib/bramble ext4 noatime,nofail,x-systemd.device-timeout=infinity 0 0\n",
    )
    .unwrap();
    fs::create_dir_all(hardware.initial_file("var/lib/bramble")).unwrap();
    let plug = |name: &str| {
        let image = janitor.dir().join(name);
        fs::File::create(&image).unwrap().set_len(1 << 30).unwrap();
        run("mkfs.ext4", ["-q", "-F", "-L", name, image.to_str().unwrap()]);
        hardware.plug(&image)
    };
    let (disk, others) = (plug("bramble"), plug("others"));
    let machine = hardware.boot();
    machine.wait_state("var-lib-bramble.mount", "active");
    machine.run(&format!("mount {others} /srv"));
    machine.run(MAKE_CLUSTER);
    machine.run(START_TENANT);
    let lines = || -> u64 { machine.run("wc -l </mnt/cluster/tenant").parse().unwrap() };
    let daemon = || machine.property("bramble.service", "MainPID");
    let goes_on = |before: &str, shows_device: bool| {
        let written = lines();
        wait_for_progress("another daemon", PATIENCE, || {
            let now = daemon();
            (now != "0" && now != before).then_some(())
        });
        wait_for_progress("the tenant to go on", PATIENCE, || {
            assert_eq!(machine.property("tenant.service", "ActiveState"), "active");
            (lines() > written + 50).then_some(())
        });
        wait_for("the other nodes to notice", PATIENCE, || {
            let status = machine.run("bramble status --store /srv/two || true");
            (status.contains("NO DEVICE") != shows_device).then_some(())
        });
        assert_eq!(machine.property("tenant.service", "ActiveState"), "active");
        assert!(
            !machine.try_run("flock -n /mnt/cluster/tenant true"),
            "the lock is lost"
        );
        machine.wait_state("bramble.service", "active");
    };

    let pull = |disk: &str| {
        let before = daemon();
        machine.run("fsfreeze -f /var/lib/bramble");
        let copy = break_device(disk);
        let _ = machine.try_run("fsfreeze -u /var/lib/bramble");
        machine.run(&format!("udevadm trigger --action=remove {disk}"));
        goes_on(&before, false);
        copy
    };

    let copy = pull(&disk);
    // The kernel still has the loop device, so the daemon does not unmount its filesystem.
    let _ = machine.try_run("umount -l /var/lib/bramble");
    assert!(!machine.try_run("mountpoint -q /var/lib/bramble"));
    // The next daemons must not wait for the disk.
    let mut slowest = Duration::ZERO;
    for how in [
        "systemctl restart bramble.service",
        "systemctl kill --signal=KILL --kill-who=main bramble.service",
    ] {
        let before = daemon();
        let began = Instant::now();
        machine.run(&format!("timeout -s KILL 150 {how}"));
        slowest = slowest.max(began.elapsed());
        goes_on(&before, false);
    }

    let before = daemon();
    let disk = machine.plug(&copy);
    machine.run(&format!("udevadm trigger --action=add {disk}"));
    goes_on(&before, true);
    machine.wait_state("var-lib-bramble.mount", "active");

    // After a reset, the old filesystem is still in use, so udev's request for the mount is lost. A loop device causes
    // further events, which must not repeat that request.
    machine.run("rm /usr/lib/udev/rules.d/90-bramble.rules; udevadm control --reload");
    machine.run("systemd-run --quiet sh -c 'exec sleep infinity </var/lib/bramble'");
    let disk = machine.plug(&pull(&disk));
    let before = daemon();
    machine.run(&format!("udevadm trigger --action=add {disk}"));
    machine.run("udevadm settle");
    machine.run("umount -l /var/lib/bramble");
    goes_on(&before, true);

    machine.run("systemctl stop tenant.service");
    let written = lines();
    assert_eq!(
        machine.run(&format!("seq {written} | cmp - /mnt/three/tenant")),
        ""
    );
    machine.shut_down();
    assert_in_time!(
        slowest < Duration::from_secs(30),
        "a restart without the disk took {slowest:?}"
    );
}

//! The checks of the machine, and the peculiarities of Raspberry Pi OS.

use std::time::Duration;

use bramble_tests::{Cluster, Node, Options, sh, wait_for};

const PATIENCE: Duration = Duration::from_secs(60);

/// The files of a Pi that nobody has set up.
const NEW_PI: &str = "mkdir -p sys/class/hwmon/hwmon1 sys/fs/cgroup proc/sys/kernel run/systemd/system
    echo rpi_volt >sys/class/hwmon/hwmon1/name; echo cpu io >sys/fs/cgroup/cgroup.controllers
    echo raspberrypi >proc/sys/kernel/hostname; echo 100.00 >proc/uptime";

/// Ignores the exit status, which also depends on how full this machine's disk is.
fn status(node: &Node, options: &[&str]) -> String {
    let output = node.cli(&[&["status"], options].concat());
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn bootstrap_and_status_name_the_problems_of_a_machine() {
    let cluster = Cluster::own("hardware", Options::default());
    let (pi, other, root) = (cluster.node(2), cluster.node(0), cluster.local_dir("root"));
    sh(&root, NEW_PI);
    let on_pi = |command: &str| {
        format!(
            "BRAMBLE_DISPOSABLE_STORE=yes BRAMBLE_MACHINE_ROOT=$PWD {} {command} --store {} --docker-plugin off",
            pi.program.display(),
            pi.store.display()
        )
    };
    pi.stop();
    let refusal = sh(&root, &format!("! setarch --uname-2.6 env {} 2>&1", on_pi("run")));
    assert!(
        refusal.contains("install the package linux-image") && !pi.is_mounted(),
        "{refusal}"
    );
    let pid = sh(
        &root,
        &format!("{} >>{} 2>&1 & echo $!", on_pi("run"), pi.log.display()),
    );
    cluster.janitor().add_pid(pid.trim().parse().unwrap());
    let bootstrap = on_pi(&format!("bootstrap --start other --mount {}", pi.mount.display()));
    let said = sh(&root, &bootstrap);
    let details = wait_for("the report of node3", PATIENCE, || {
        Some(status(other, &["--verbose"])).filter(|details| details.contains("wear      node3"))
    });
    let summary = status(other, &[]);
    for remedy in ["cgroup_enable=memory", "Raspberry Pi Imager"] {
        assert!(
            said.contains(remedy) && details.contains(remedy),
            "{remedy}\n{said}\n{details}"
        );
        assert!(
            pi.log_contains(remedy) && !summary.contains(remedy),
            "{remedy}\n{summary}"
        );
    }

    let alarm = "sys/class/hwmon/hwmon1/in0_lcrit_alarm";
    sh(&root, &format!("echo 1 >{alarm}"));
    wait_for("the daemon to see the drop", PATIENCE, || {
        root.join("run/bramble-low-voltage").exists().then_some(())
    });
    sh(&root, &format!("echo 0 >{alarm}"));
    wait_for("the finding", PATIENCE, || {
        sh(
            &root,
            "echo $(($(cat run/bramble-low-voltage) + 300)).00 >proc/uptime",
        );
        let summary = status(other, &[]);
        summary
            .contains("The voltage of node3 was too low 5 minutes ago")
            .then_some(())
    });
    let said = sh(&root, &bootstrap);
    assert!(said.contains("power supply"), "{said}");
    sh(&root, &format!("kill {pid}"));
    wait_for("the daemon to end", PATIENCE, || (!pi.is_mounted()).then_some(()));
}

#[test]
fn a_local_name_does_not_lead_to_the_bridge_of_docker() {
    let cluster = Cluster::own("mdns", Options::one_node());
    let (node, dir) = (cluster.node(0), cluster.local_dir("mdns"));
    node.stop();
    node.edit_json("config.json", |config| {
        config["listen"] = "pi-1.local:7400".into()
    });
    let script = format!(
        "echo 172.18.0.1 pi-1.local pi-1.lan >hosts; mount --bind hosts /etc/hosts
        link() {{ ip link add $1 up type bridge; ip address add $2/24 dev $1; }}
        link docker0 172.18.0.1; link wlan0 10.1.0.1; link eth0 10.2.0.1; ip route add default dev wlan0
        {} vip --address 10.2.0.100/24 --store {}",
        node.program.display(),
        node.store.display()
    );
    let assert_interface = |name: &str| {
        let said = sh(&dir, &format!("unshare --net --mount sh -ec '{script}'"));
        assert!(said.contains(&format!("interface {name}")), "{said}");
    };
    assert_interface("wlan0");
    node.edit_json("members", |members| {
        *members = serde_json::json!([[99, {"name": "pi-2", "listen": "10.2.0.2:7400"}]]);
    });
    assert_interface("eth0");
    // The administrator has chosen the address of any other name.
    node.edit_json("config.json", |config| config["listen"] = "pi-1.lan:7400".into());
    assert_interface("docker0");
}

#[test]
fn the_measurement_prints_rates_and_leaves_no_files() {
    let cluster = Cluster::own("measure", Options::one_node());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/measure");
    let mount = &cluster.node(0).mount;
    let before = sh(mount, "ls -A");
    let said = sh(mount, &format!("{script} --seconds 1 ."));
    let rates = said.lines().last().unwrap().split_whitespace();
    let rates = rates.filter(|rate| rate.parse::<f64>().is_ok_and(|rate| rate > 0.0));
    assert_eq!(rates.count(), 3, "{said}");
    assert_eq!(sh(mount, "ls -A"), before);
}

//! Pods that need time to stop.

use serde_json::json;

use super::trial::WRITER;
use super::{ControlPlane, claim, node_name, pod_spec, workload};
use crate::applications::databases::swarm::faults::MachineFault;

/// This machine has no account in Kubernetes.
const VICTIM: usize = 2;

/// The test's kubelet manages control groups itself. Others ask systemd for a scope like this one.
const SCOPED_SAVER: &str = r#"cd /mnt/cluster; rm -f saver
    setsid systemd-run --scope --slice kubepods --property DefaultDependencies=no sh -c '
        trap "echo signal >>saver" TERM; echo start >saver; sleep 9999 & wait; sleep 10; echo saved >>saver; sync saver
    ' </dev/null >/dev/null 2>&1 &
    timeout 20 sh -c 'until [ -s saver ]; do sleep 0.1; done'"#;

impl ControlPlane {
    /// A StatefulSet whose pod can only run on the victim.
    fn pin(&self, name: &str, script: &str) {
        let mut pod = pod_spec(name, script);
        pod["nodeSelector"] = json!({ "kubernetes.io/hostname": node_name(VICTIM) });
        pod["terminationGracePeriodSeconds"] = json!(25);
        self.apply(&[
            claim(name, "ReadWriteOnce", "50Mi"),
            workload("StatefulSet", name, 1, &pod),
        ]);
    }
}

#[test]
#[ignore = "needs Kubernetes"]
fn a_reboot_lets_pods_save() {
    let plane = ControlPlane::start();
    let pis = plane.home.three_pis();
    let hosts = plane.cluster(&pis);
    let host = &hosts[VICTIM];
    // Redis saves at its stop, and takes three seconds for each key.
    plane.pin(
        "redis",
        "exec redis-server --dir /data --bind 127.0.0.1 --rdb-key-save-delay 3000000",
    );
    for fault in [MachineFault::Reboot, MachineFault::RebootOfAll] {
        host.insist(&format!("redis-cli set {fault:?} kept | grep -x OK"));
        host.run(SCOPED_SAVER);
        fault.strike(&hosts, VICTIM, || ());
        host.insist("redis-cli ping | grep -x PONG");
        let left = host.run(&format!(
            "echo $(redis-cli get {fault:?}) $(cat /mnt/cluster/saver)"
        ));
        assert_eq!(left.trim(), "kept start signal saved", "{fault:?}");
    }
}

#[test]
#[ignore = "needs Kubernetes"]
fn a_successor_on_the_same_node_waits_for_the_old_pod() {
    let plane = ControlPlane::start();
    let pis = plane.home.three_pis();
    let hosts = plane.cluster(&pis);
    let host = &hosts[VICTIM];
    plane.pin("writer", WRITER);
    let file = plane.directory_of("writer").join("turns");
    let runs = format!("uniq {}", file.display());
    host.insist(&format!("test $({runs} | wc -l) = 1"));
    // After so long, the kubelet has lost its watch. It then gives the deleted pod its whole grace period.
    MachineFault::Cable(60).strike(&hosts, VICTIM, || ());
    host.insist(&format!("test $({runs} | wc -l) -gt 1"));
    host.insist("test $(grep -c 'kubernetes.io~csi' /proc/mounts) = 1");
    let runs = host.run(&runs);
    assert_eq!(runs.lines().count(), 2, "two pods have written in turns:\n{runs}");
}

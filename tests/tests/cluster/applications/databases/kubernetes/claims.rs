//! What users do with claims.

use serde_json::{Value, json};

use super::{ControlPlane, Host, claim, node_name, pod_spec};

/// An idle pod without a controller.
fn pod(name: &str, claim: &str, host: usize) -> Value {
    let mut spec = pod_spec(claim, "exec sleep 9999");
    spec["nodeName"] = json!(node_name(host));
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec })
}

impl ControlPlane {
    /// Waits until the pod runs, and `script` succeeds in it.
    fn exec(&self, pod: &str, script: &str) -> String {
        self.insist(&format!("kubectl exec {pod} -- sh -ec '{script}'"))
    }

    fn raise(&self, claim: &str, size: &str) {
        let patch = json!({ "spec": { "resources": { "requests": { "storage": size } } } });
        self.run(&format!("kubectl patch pvc {claim} -p '{patch}'"));
    }

    fn await_event(&self, object: &str, words: &str) {
        self.insist(&format!(
            "kubectl get events --field-selector involvedObject.name={object} | grep -F '{words}'"
        ));
    }
}

fn one_node_writes_and_all_read(plane: &ControlPlane, hosts: &[Host<'_>]) {
    plane.apply(&[claim("once", "ReadWriteOnce", "8Mi"), pod("first", "once", 0)]);
    plane.exec(
        "first",
        "mkdir /data/part; echo row >/data/part/file; sync /data/part/file",
    );
    let mut reader = pod("reader", "once", 2);
    reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = json!(true);
    let mut neighbour = pod("neighbour", "once", 0);
    neighbour["spec"]["containers"][0]["volumeMounts"][0]["subPath"] = json!("part");
    plane.apply(&[pod("second", "once", 1), reader, neighbour]);
    plane.exec(
        "reader",
        "grep row /data/part/file; touch /data/new 2>&1 | grep Read-only",
    );
    plane.exec("neighbour", "grep row /data/file; touch /data/new");
    plane.await_event("second", "node pi-1 uses it");
    let volume = plane
        .directory_of("once")
        .file_name()
        .unwrap()
        .display()
        .to_string();
    hosts[1].insist("bramble volume ls | grep 'pi-1 *default/once$'");
    hosts[1].run(&format!("bramble volume snapshot {volume} now; ! bramble volume rm {volume} 2>/tmp/said; grep 'by pod' /tmp/said"));

    // The holder keeps the volume until its last pod has ended, also through an update of both packages.
    plane.run("kubectl delete pod first");
    let restarts =
        || plane.run("kubectl get pod neighbour -o jsonpath='{.status.containerStatuses[0].containerID}'");
    let before = restarts();
    hosts[0].run(
        "dpkg --install /srv/bramble.deb /srv/bramble-kubernetes.deb; systemctl restart bramble; sleep 20",
    );
    plane.exec("neighbour", "echo later >>/data/file");
    assert_eq!(restarts(), before);
    assert!(plane.try_run("kubectl exec second -- true").is_err());
    plane.run("kubectl delete pod neighbour");
    plane.exec("second", "grep later /data/part/file");
}

fn a_lost_volume_returns_only_with_its_lock(plane: &ControlPlane, hosts: &[Host<'_>]) {
    hosts[1].run("systemctl stop bramble");
    plane.apply(&[pod("third", "once", 0)]);
    plane.exec("third", "echo third >>/data/part/file");
    hosts[1].run("systemctl start bramble");
    hosts[0].insist("bramble status | grep 'the pod default/second'");
    assert!(
        plane
            .try_run("kubectl exec second -- cat /data/part/file")
            .is_err()
    );
    plane.run("kubectl delete pod third");
    plane.exec("second", "grep third /data/part/file; touch /data/again");
    hosts[0].insist("bramble status >/tmp/said || true; ! grep -i -e 'the pod' -e docker /tmp/said");
}

fn the_size_is_a_quota_that_can_grow(plane: &ControlPlane, hosts: &[Host<'_>]) {
    let fill = "dd if=/dev/urandom of=/data/large bs=1M count=12 conv=fsync";
    plane.exec("second", &format!("{fill} 2>&1 | grep -i quota"));
    plane.raise("once", "32Mi");
    plane.insist("kubectl get pvc once | grep 32Mi");
    plane.exec("second", fill);
    hosts[1].insist(
        r#"curl -s --noproxy '*' http://127.0.0.1:10255/metrics | grep '^kubelet_volume_stats.*"once"' >/tmp/metrics
           awk '/capacity_bytes/ { size = $2 } /used_bytes/ { used = int($2 / 2^20) } END { exit !(size == 2^25 && used == 12) }' /tmp/metrics"#,
    );
}

fn a_clone_gets_its_group_once(plane: &ControlPlane) {
    let mut copy = claim("copy", "ReadWriteOncePod", "32Mi");
    copy["spec"]["dataSource"] = json!({ "kind": "PersistentVolumeClaim", "name": "once" });
    let mut grouped = pod("grouped", "copy", 2);
    grouped["spec"]["securityContext"] = json!({ "runAsUser": 1000, "fsGroup": 2000 });
    plane.apply(&[copy, grouped.clone()]);
    plane.exec(
        "grouped",
        "echo copy >>/data/part/file; touch /data/key; chmod 600 /data/key",
    );
    assert_eq!(plane.exec("second", "tail -n 1 /data/part/file"), "third");
    plane.run("kubectl delete pod grouped");
    plane.apply(&[grouped]);
    assert_eq!(plane.exec("grouped", "stat -c %g:%a /data/key"), "2000:600");
}

fn classes_have_options_and_refusals_have_reasons(plane: &ControlPlane) {
    let class = |name: &str, parameters: Value| {
        let metadata = json!({ "name": name });
        json!({ "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": metadata, "provisioner": "bramble", "parameters": parameters })
    };
    let with = |name: &str, field: &str, value: &str| {
        let mut claim = claim(name, "ReadWriteMany", "8Mi");
        claim["spec"][field] = json!(value);
        claim
    };
    plane.apply(&[
        class("typo", json!({ "snapshot": "daily:7" })),
        class(
            "private",
            json!({ "mode": "0750", "uid": "65534", "snapshots": "daily:7" }),
        ),
        with("typo", "storageClassName", "typo"),
        with("private", "storageClassName", "private"),
        with("block", "volumeMode", "Block"),
        claim("huge", "ReadWriteOnce", "9Ti"),
        pod("private", "private", 1),
        claim("fixed", "ReadOnlyMany", "8Mi"),
        pod("fixed", "fixed", 0),
    ]);
    plane.await_event("typo", "there is no option");
    plane.await_event("block", "no block volumes");
    plane.await_event("huge", "more than the cluster holds");
    assert_eq!(plane.exec("private", "stat -c %u:%a /data"), "65534:750");
    plane.exec("fixed", "touch /data/new 2>&1 | grep Read-only");
    plane.run("kubectl delete pvc typo block huge");
}

fn an_existing_volume_is_named_and_never_deleted(plane: &ControlPlane, hosts: &[Host<'_>]) {
    hosts[0].run("bramble volume create old --path 'my sites/old' --mode 777; umask 0; echo page >'/mnt/cluster/my sites/old/page'");
    for (name, handle, mode) in [
        ("old", "old", "ReadWriteOnce"),
        ("shared", "old", "ReadOnlyMany"),
        ("outside", "../..", "ReadWriteMany"),
    ] {
        let mut claim = claim(name, mode, "8Mi");
        claim["spec"]["volumeName"] = json!(name);
        let spec = json!({
            "storageClassName": "bramble",
            "capacity": { "storage": "8Mi" },
            "accessModes": [mode],
            "persistentVolumeReclaimPolicy": "Delete",
            "csi": { "driver": "bramble", "volumeHandle": handle },
        });
        let persistent = json!({ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": name }, "spec": spec });
        plane.apply(&[persistent, claim, pod(name, name, usize::from(name == "old"))]);
        plane.exec("old", "echo more >>/data/page");
    }
    plane.await_event("shared", "is exclusive: give the pod");
    plane.await_event("outside", "there is no volume ../..");
    hosts[0].insist("bramble volume ls | grep 'pi-2 *default/old$'");
    plane.run("kubectl delete pod old shared outside; kubectl delete pvc old shared outside");
    plane.await_event("old", "the volume stays");
    hosts[0].run("grep more '/mnt/cluster/my sites/old/page'");
}

fn the_policy_decides_a_deletion(plane: &ControlPlane, hosts: &[Host<'_>]) {
    let [kept, deleted] = ["once", "copy"].map(|claim| plane.directory_of(claim));
    plane.run(
        r#"kubectl patch pv $(kubectl get pvc once -o jsonpath={.spec.volumeName}) -p '{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}'
           kubectl delete pods --all; kubectl delete pvc --all"#,
    );
    plane.insist("kubectl get pv >listed; grep Released.*default/once listed; ! grep default/copy listed");
    hosts[2].run(&format!(
        "test -s {}/large; test ! -e {}",
        kept.display(),
        deleted.display()
    ));
}

fn a_claim_that_is_deleted_with_its_persistent_volume_starts_empty(plane: &ControlPlane, hosts: &[Host<'_>]) {
    let create_empty = || {
        plane.apply(&[claim("once", "ReadWriteOnce", "8Mi")]);
        let directory = plane.directory_of("once").display().to_string();
        hosts[0].run(&format!(
            "cd {directory}; test -z \"$(ls)\"; echo row >file; sync file"
        ));
        directory
    };
    plane.run("kubectl delete pv --all");

    let mut retained = Vec::new();
    for policy in ["Delete", "Retain"] {
        for objects in ["pvc/once pv/$name", "pv/$name pvc/once"] {
            let directory = create_empty();
            plane.run(&format!(
                r#"name=$(kubectl get pvc once -o jsonpath={{.spec.volumeName}})
                   kubectl patch pv $name -p '{{"spec": {{"persistentVolumeReclaimPolicy": "{policy}"}}}}'
                   kubectl delete {objects}"#
            ));
            if policy == "Retain" {
                retained.push(directory);
            }
        }
    }

    let last = create_empty();
    plane.run("kubectl delete pvc once");
    hosts[0].insist(&format!("test ! -e {last}"));

    for directory in retained {
        let volume = directory.rsplit('/').next().unwrap();
        hosts[0].run(&format!("grep row {directory}/file"));
        hosts[0].insist(&format!(
            "bramble volume ls | grep '^{volume} .*default/once (deleted)$'"
        ));
    }
}

/// The services see what a new installation would show them: no claim, no PersistentVolume, and another CSIDriver.
fn lose_all_objects(plane: &ControlPlane, hosts: &[Host<'_>]) {
    for host in hosts {
        host.run("systemctl stop bramble-kubernetes");
    }

    plane.run("kubectl delete pvc --all; kubectl delete pv --all; kubectl delete csidriver bramble");

    for host in hosts {
        host.run("bramble-kubernetes setup");
    }
}

/// The volumes of deleted claims with the same name still exist.
fn a_new_installation_takes_a_volume_over_with_its_size(plane: &ControlPlane, hosts: &[Host<'_>]) {
    let manifests = |size| plane.apply(&[claim("once", "ReadWriteOnce", size), pod("site", "once", 0)]);
    let await_size = |size: &str| {
        plane.insist(&format!(
            "kubectl get pvc once -o jsonpath={{.status.capacity.storage}} | grep -x {size}"
        ))
    };
    let write = |name: &str, mebibytes: u32| {
        plane.exec(
            "site",
            &format!("dd if=/dev/urandom of=/data/{name} bs=1M count={mebibytes} conv=fsync"),
        )
    };

    manifests("8Mi");
    let directory = plane.directory_of("once");
    plane.raise("once", "32Mi");
    await_size("32Mi");
    write("large", 20);
    plane.run("kubectl delete pod site");

    lose_all_objects(plane, hosts);
    manifests("8Mi");
    await_size("32Mi");
    assert_eq!(plane.directory_of("once"), directory);

    // The service has seen the smaller request by the time that it has served a later claim.
    plane.raise("once", "16Mi");
    plane.apply(&[claim("later", "ReadWriteOnce", "1Mi")]);
    plane.directory_of("later");
    write("more", 4);
    await_size("32Mi");

    plane.raise("once", "48Mi");
    await_size("48Mi");
    write("most", 16);

    let volume = directory.file_name().unwrap().display();
    plane.run("kubectl delete pod site; kubectl delete pvc once");
    hosts[0].insist(&format!(
        "bramble volume ls | grep '^{volume} .*default/once (deleted)$'"
    ));
    hosts[0].run(&format!("test -s {}/large", directory.display()));
}

#[test]
#[ignore = "needs Kubernetes"]
fn claims_work_as_users_expect() {
    let plane = ControlPlane::start();
    let pis = plane.home.three_pis();
    let hosts = plane.cluster(&pis);
    one_node_writes_and_all_read(&plane, &hosts);
    a_lost_volume_returns_only_with_its_lock(&plane, &hosts);
    the_size_is_a_quota_that_can_grow(&plane, &hosts);
    a_clone_gets_its_group_once(&plane);
    classes_have_options_and_refusals_have_reasons(&plane);
    an_existing_volume_is_named_and_never_deleted(&plane, &hosts);
    the_policy_decides_a_deletion(&plane, &hosts);
    a_claim_that_is_deleted_with_its_persistent_volume_starts_empty(&plane, &hosts);
    a_new_installation_takes_a_volume_over_with_its_size(&plane, &hosts);
}

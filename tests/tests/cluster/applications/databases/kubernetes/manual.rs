//! Follows docs/KUBERNETES.md.

use serde_json::json;

use super::{ControlPlane, Host, IMAGE, claim};
use crate::applications::databases::swarm::faults::MachineFault;
use bramble_tests::home::page::ManualPage;

/// Creates the class of k3s, or restores its mark, as each start of k3s does.
fn apply_local_path(plane: &ControlPlane) {
    plane.apply(&[json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": { "name": "local-path", "annotations": { "storageclass.kubernetes.io/is-default-class": "true" } },
        "provisioner": "rancher.io/local-path",
    })]);
}

/// `choose` runs `setup --default-class`.
fn our_class_becomes_the_default(plane: &ControlPlane, host: &Host<'_>, choose: impl Fn()) {
    let create_claim = |name: &str| {
        let mut classless = claim(name, "ReadWriteOnce", "1Mi");
        classless["spec"]["storageClassName"].take();
        plane.apply(&[classless]);
    };
    let assert_gets_volume = |name: &str| {
        create_claim(name);
        host.run(&format!("test -d {}", plane.directory_of(name).display()));
    };
    create_claim("local");
    plane.run("kubectl get pvc local | grep local-path");
    choose();
    assert_gets_volume("first");

    // Now the other class is newer, and has lost its mark until the next start of k3s.
    plane.run("kubectl delete storageclass local-path; sleep 1");
    apply_local_path(plane);
    host.run("bramble-kubernetes setup | grep 'Default StorageClass: local-path'");
    plane.run(
        r#"kubectl annotate storageclass local-path storageclass.kubernetes.io/is-default-class-
        kubectl patch storageclass bramble -p '{"mountOptions": ["nodev"]}'"#,
    );
    choose();
    apply_local_path(plane);
    assert_gets_volume("second");
    plane.run("kubectl get storageclass bramble -o jsonpath={.mountOptions} | grep nodev; kubectl delete pvc local first second");
}

#[test]
#[ignore = "needs Kubernetes"]
fn the_manual_leads_to_a_database_that_survives_a_pulled_plug() {
    let (plane, page) = (ControlPlane::start(), ManualPage::open_consoles("KUBERNETES.md"));
    let pis = plane.home.three_pis();
    let hosts = plane.machines(&pis);
    let example = format!(
        "sed -i 's|image: .*|image: {IMAGE}\\n          command: [sh, /judged.sh, postgres, \"5432\"]|; s|/var/lib/postgresql/data|/data|
            s|  containers:|  hostNetwork: true\\n      securityContext: {{ runAsUser: 65534 }}\\n    &|' \
            /usr/share/doc/bramble-kubernetes/postgres.yml; kubectl apply"
    );
    let replacements = [
        (
            "apt install ./bramble-kubernetes_*_arm64.deb",
            "dpkg --install /srv/bramble-kubernetes.deb",
        ),
        ("kubectl apply", &example),
    ];
    let follow = |words, host: &Host<'_>| {
        host.with(|machine| page.run(words, std::slice::from_ref(machine), &replacements))
    };
    let refusal = |host: &Host<'_>, command: &str, words: &str| {
        host.run(&format!(
            "! bramble-kubernetes {command} 2>/tmp/said; grep '{words}' /tmp/said"
        ))
    };

    refusal(&hosts[2], "setup --kubeconfig /srv/guest", "denies a right");
    refusal(&hosts[2], "setup --default-class", "class needs an administrator");
    apply_local_path(&plane);
    for host in [0, 1, 0] {
        follow("apt install", &hosts[host]);
    }
    hosts[2].run("bramble-kubernetes setup | grep 'no administrator'");
    plane.run("for right in 'get secrets' 'create pods'; do kubectl auth can-i $right --as system:serviceaccount:kube-system:bramble | grep -x no; done");
    follow("kubectl apply", &hosts[0]);

    let ask = |statement: &str| {
        let script =
            format!("/usr/lib/postgresql/*/bin/psql -XqAt -h 127.0.0.1 -U root postgres -c '{statement}'");
        let node = plane.insist("kubectl wait --for=condition=Ready pod/postgres-0 >/dev/null; kubectl get pod postgres-0 -o jsonpath={.spec.nodeName}");
        let host = node.strip_prefix("node-").unwrap().parse::<usize>().unwrap() - 1;
        (host, hosts[host].insist(&script).trim().to_owned())
    };
    let (first, _) = ask("insert into t values (1)");
    refusal(&hosts[first], "remove", "kubectl drain");
    MachineFault::PowerCut(25).strike(&hosts, first, || ());
    let (second, rows) = ask("select n from t");
    assert!(second != first && rows == "1", "{second} has {rows}");
    plane.insist("kubectl get nodes -o json >listed; ! grep bramble/silent listed");

    let await_status =
        |test: &str| hosts[2].insist(&format!("bramble status >/tmp/said || true; {test} /tmp/said"));
    plane.run("kubectl delete secret --namespace kube-system bramble");
    await_status("grep 'On pi-1, this node cannot move the pods'");
    hosts[0].run("systemctl stop bramble-kubernetes");
    await_status("grep 'On pi-1, the service for Kubernetes does not run'");
    follow("apt install", &hosts[0]);
    follow("--failover-after", &hosts[1]);
    await_status("! grep Kubernetes");
    our_class_becomes_the_default(&plane, &hosts[0], || {
        _ = follow("setup --default-class", &hosts[0])
    });

    plane.run("kubectl delete statefulset postgres --cascade=foreground");
    hosts[2].run("bramble-kubernetes remove | grep 'kubectl taint'");
    // This node leaves Bramble first, as after the death of its stick.
    hosts[1].run("systemctl stop bramble");
    plane.insist("kubectl get node node-2 -o json | grep bramble/silent");
    hosts[0].insist("bramble node rm pi-2");
    hosts[1].run("bramble-kubernetes remove | grep 'stay for.*pi-1'");
    plane.run("kubectl get node node-2 -o json >listed; ! grep -e bramble/silent -e bramble/member listed");
    plane.insist("test $(kubectl get nodes -o json | grep -c 'nodeid.*bramble') = 1");
    follow("bramble-kubernetes remove", &hosts[0]);
    plane.run(
        "kubectl get storageclass,csidriver,clusterrole,nodes --show-labels >listed; ! grep bramble listed",
    );
    hosts[0].run("test -s /mnt/cluster/volumes/default_data-postgres-0_*/db/PG_VERSION");
    page.assert_all_have_run();
}

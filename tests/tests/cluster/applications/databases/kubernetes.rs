//! A real Kubernetes on three machines with the packages. Its control plane runs beside the switch, or on them.

mod claims;
mod figures;
mod manual;
mod stops;
mod trial;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use bramble_tests::images::DATABASES;
use bramble_tests::{outcome, package, sh, wait_for_ok};
use serde_json::{Value, json};

use super::swarm::{PATIENCE, PAUSE};
use bramble_tests::home::hosts::Host;
use bramble_tests::home::{Home, Pi, stack_dir};

const SERVER: &str = "10.77.0.200";
const IMAGE: &str = "databases:1";
/// The first machine has the administrator's file of k3s, the second one that of kubeadm, and the third one none.
const ADMIN_FILES: [&str; 2] = ["etc/rancher/k3s/k3s.yaml", "etc/kubernetes/admin.conf"];

fn programs() -> PathBuf {
    std::env::var_os("BRAMBLE_TEST_KUBERNETES")
        .expect("`scripts/test full kubernetes` sets this")
        .into()
}

/// The names differ from those in Bramble.
fn node_name(index: usize) -> String {
    format!("node-{}", index + 1)
}

/// The commands of the servers that use the etcd of their machine.
fn servers_at(address: &str, elects_leader: bool) -> [String; 3] {
    let client = format!("--kubeconfig=srv/kubeconfig --leader-elect={elects_leader} --secure-port=0");
    [
        format!(
            "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address={address} --tls-cert-file=srv/certificate \
             --tls-private-key-file=srv/key --token-auth-file=srv/tokens --authorization-mode=RBAC --service-account-issuer=https://{SERVER} \
             --service-account-key-file=srv/key --service-account-signing-key-file=srv/key --service-cluster-ip-range=10.78.0.0/24 \
             --kubelet-preferred-address-types=InternalIP"
        ),
        format!(
            "kube-controller-manager {client} --service-account-private-key-file=srv/key --root-ca-file=srv/certificate --flex-volume-plugin-dir=flex"
        ),
        format!("kube-scheduler {client}"),
    ]
}

#[derive(Clone, Copy, PartialEq)]
enum ServerLocation {
    Switch,
    /// As with k3s, each machine has all servers, and its clients use only its own API server.
    Machines,
}

struct ControlPlane {
    home: Home,
    place: ServerLocation,
    servers: Vec<Child>,
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

impl ControlPlane {
    fn start() -> Self {
        let mut plane = Self::prepare(ServerLocation::Switch);
        let [api_server, clients @ ..] = servers_at(SERVER, false);
        plane.serve("etcd --unsafe-no-fsync");
        plane.serve(&api_server);
        plane.insist("kubectl get --raw /readyz");
        clients.iter().for_each(|client| plane.serve(client));
        plane
    }

    /// The servers start with the machines.
    fn for_machines() -> Self {
        let plane = Self::prepare(ServerLocation::Machines);
        fs::copy(
            stack_dir().join("kubernetes-server.sh"),
            plane.home.dir().join("srv/server.sh"),
        )
        .unwrap();
        plane.run(&format!(
            "for program in etcd kube-apiserver kube-controller-manager kube-scheduler; do cp {}/$program srv; done
             sed -i s/{SERVER}/10.77.0.1/ kubeconfig; sed -i s/{SERVER}/127.0.0.1/ srv/kubeconfig srv/guest",
            programs().display()
        ));
        plane
    }

    /// Writes the files for an API server beside the switch.
    fn prepare(place: ServerLocation) -> Self {
        let plane = Self {
            home: Home::with_image(DATABASES, Duration::from_secs(2 * 3600)),
            place,
            servers: Vec::new(),
        };
        let dir = plane.home.dir().to_owned();
        fs::copy(
            package::build_kubernetes(&dir.join("kubernetes-package")),
            dir.join("srv/bramble-kubernetes.deb"),
        )
        .unwrap();
        fs::copy(stack_dir().join("kubernetes-node.sh"), dir.join("srv/node.sh")).unwrap();
        sh(
            &dir,
            &format!(
                r#"ip -n {switch} link set lo up; cp {0}/kubelet {0}/kubectl srv; mv srv/image.tar .
            echo '{{"architecture": "'$(dpkg --print-architecture)'", "os": "linux", "config": {{"Cmd": ["sleep", "999999"], "Env": ["PATH=/usr/bin:/bin"]}},
                "rootfs": {{"type": "layers", "diff_ids": ["sha256:'$(sha256sum image.tar | cut -c -64)'"]}}}}' >config.json
            echo '[{{"Config": "config.json", "RepoTags": ["{IMAGE}"], "Layers": ["image.tar"]}}]' >manifest.json
            tar -cf srv/archive.tar manifest.json config.json image.tar
            printf 'admin,admin,1,system:masters\nguest,guest,2\n' >srv/tokens
            openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=server -addext subjectAltName=IP:{SERVER},IP:10.77.0.1,IP:127.0.0.1 \
                -addext basicConstraints=CA:false -keyout srv/key -out srv/certificate 2>/dev/null
            for user in admin guest; do
                echo '{{"current-context": "test", "contexts": [{{"name": "test", "context": {{"cluster": "test", "user": "'$user'"}}}}],
                    "clusters": [{{"name": "test", "cluster": {{"server": "https://{SERVER}:6443", "certificate-authority-data": "'$(base64 -w 0 srv/certificate)'"}}}}],
                    "users": [{{"name": "'$user'", "user": {{"token": "'$user'"}}}}]}}' >srv/$user
            done; cp srv/admin kubeconfig; mv srv/admin srv/kubeconfig"#,
                programs().display(),
                switch = plane.home.switch,
            ),
        );
        plane
    }

    fn serve_on(hosts: &[Host<'_>]) {
        let peer = |host: &Host<'_>| format!("http://{}:2380", host.address());
        let members =
            Vec::from_iter(hosts.iter().map(|host| format!("{}={}", host.name, peer(host)))).join(",");
        for host in hosts {
            // The two times are those of k3s.
            let etcd = format!(
                "etcd --name={} --initial-cluster={members} --initial-advertise-peer-urls={} --listen-peer-urls=http://0.0.0.0:2380 \
                 --advertise-client-urls=http://{}:2379 --listen-client-urls=http://0.0.0.0:2379 --heartbeat-interval=500 --election-timeout=5000",
                host.name,
                peer(host),
                host.address()
            );
            let servers = servers_at(&host.address(), true).join("' '");
            host.run(&format!("sh /srv/server.sh '{etcd}' '{servers}'"));
        }
        await_api_servers(hosts);
    }

    /// Runs in the switch's network, where the janitor ends all processes.
    fn command(&self, script: &str) -> Command {
        let (mut command, dir) = (Command::new("nsenter"), self.home.dir());
        command
            .arg(format!("--net=/run/netns/{}", self.home.switch))
            .args(["sh", "-euc", script]);
        command
            .current_dir(dir)
            .env_clear()
            .env("HOME", dir)
            .env("KUBECONFIG", dir.join("kubeconfig"));
        command.env("PATH", format!("{}:/usr/bin:/bin", programs().display()));
        command
    }

    fn serve(&mut self, server: &str) {
        let log = server.split(' ').next().unwrap();
        let child = self
            .command(&format!("exec {server} </dev/null >{log}.log 2>&1"))
            .spawn();
        self.servers.push(child.unwrap());
    }

    fn try_run(&self, script: &str) -> Result<String, String> {
        outcome(&self.command(script).output().unwrap()).map(|printed| printed.trim().to_owned())
    }

    fn run(&self, script: &str) -> String {
        self.try_run(script)
            .unwrap_or_else(|error| panic!("`{script}`: {error}"))
    }

    fn insist(&self, script: &str) -> String {
        let report = "kubectl get pods,pvc,pv,nodes -o wide; kubectl get events --field-selector type=Warning | tail -n 20";
        wait_for_ok(script, PATIENCE, || {
            self.try_run(script).map_err(|error| {
                std::thread::sleep(PAUSE);
                format!("{error}\n{}", self.try_run(report).unwrap_or_default())
            })
        })
    }

    fn apply(&self, objects: &[Value]) {
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
        fs::write(self.home.dir().join("objects.json"), list.to_string()).unwrap();
        self.insist("kubectl apply --validate=false -f objects.json");
    }

    /// Forms Bramble's cluster, starts the kubelets, and installs both packages.
    fn machines<'a>(&'a self, pis: &'a [Pi<'a>]) -> Vec<Host<'a>> {
        let admin_files = match self.place {
            ServerLocation::Switch => &ADMIN_FILES[..],
            ServerLocation::Machines => &[ADMIN_FILES[0]; 3],
        };
        for (pi, path) in pis.iter().zip(admin_files) {
            fs::copy(
                self.home.dir().join("srv/kubeconfig"),
                pi.machine.initial_file(path),
            )
            .unwrap();
        }
        let hosts = Vec::from_iter(pis.iter().map(|pi| Host::new(&self.home, pi, self.home.boot(pi))));
        if self.place == ServerLocation::Machines {
            Self::serve_on(&hosts);
        }
        for (index, (host, pi)) in hosts.iter().zip(pis).enumerate() {
            host.run("dpkg --install /srv/bramble.deb /srv/bramble-kubernetes.deb");
            host.run("! bramble-kubernetes setup 2>/tmp/said; grep 'has no kubelet' /tmp/said");
            host.run(&format!(
                "timeout 90 sh /srv/node.sh {} {} {}",
                node_name(index),
                host.address(),
                pi.machine.group()
            ));
            let place = match index {
                0 => "--listen 10.77.0.1".to_owned(),
                _ => format!("--peer 10.77.0.1 --token {}", hosts[0].run("bramble token")),
            };
            host.run(&format!(
                "bramble bootstrap {place} --no-swarm --disk {0} --yes-erase {0}",
                pi.stick
            ));
        }
        self.insist("test $(kubectl get nodes | grep -c ' Ready') = 3");
        hosts
    }

    /// As [`ControlPlane::machines`], and sets them up.
    fn cluster<'a>(&'a self, pis: &'a [Pi<'a>]) -> Vec<Host<'a>> {
        let hosts = self.machines(pis);
        hosts
            .iter()
            .for_each(|host| drop(host.run("bramble-kubernetes setup")));
        hosts
    }

    /// The directory of a claim's volume.
    fn directory_of(&self, claim: &str) -> PathBuf {
        self.run(&format!(
            "kubectl wait --for=jsonpath={{.status.phase}}=Bound pvc/{claim}"
        ));
        let volume = format!(
            "kubectl get pv $(kubectl get pvc {claim} -o jsonpath={{.spec.volumeName}}) -o jsonpath={{.spec.csi.volumeHandle}}"
        );
        Path::new("/mnt/cluster/volumes").join(self.run(&volume))
    }
}

fn await_api_servers(hosts: &[Host<'_>]) {
    for host in hosts {
        host.insist("/srv/kubectl --kubeconfig /srv/kubeconfig get --raw /readyz");
    }
}

fn claim(name: &str, mode: &str, size: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": { "name": name },
        "spec": { "storageClassName": "bramble", "accessModes": [mode], "resources": { "requests": { "storage": size } } },
    })
}

/// Runs `script` as nobody, with the claim at /data.
fn pod_spec(claim: &str, script: &str) -> Value {
    json!({
        "hostNetwork": true,
        "terminationGracePeriodSeconds": 2,
        "securityContext": { "runAsUser": 65534 },
        "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": claim } }],
        "containers": [{
            "name": "main",
            "image": IMAGE,
            "command": ["sh", "-c", script],
            "env": [{ "name": "NODE", "valueFrom": { "fieldRef": { "fieldPath": "spec.nodeName" } } }],
            "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
        }],
    })
}

/// A Deployment or a StatefulSet.
fn workload(kind: &str, name: &str, replicas: usize, pod: &Value) -> Value {
    let labels = json!({ "app": name });
    json!({
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": { "name": name },
        "spec": {
            "replicas": replicas,
            "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": pod },
        },
    })
}

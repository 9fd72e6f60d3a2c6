//! Real GlusterFS servers and clients, in the network namespaces of a cluster's nodes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::{Cluster, Node, assert_success, try_run, wait_for};

const PATIENCE: Duration = Duration::from_secs(120);

/// The first process of a server. Its own process namespace ends all daemons with it.
const SERVER: &str = r#"
# Copies of other mounts would keep their filesystems alive.
grep -o ' /tmp/bramble-test-[^ ]*' /proc/self/mounts | sort -r | xargs -r -n 1 umount -l
mount -t tmpfs tmpfs /run
mount --bind "$1/state" /var/lib/glusterd
mount --bind "$1/log" /var/log/glusterfs
glusterd
touch "$1/ready"
exec sleep infinity
"#;

/// One server beside each node. The cluster needs `namespaces`.
pub struct GlusterPool<'a> {
    cluster: &'a Cluster,
    servers: Vec<Child>,
    clients: Vec<Child>,
}

/// Returns a command that runs in the network of `node`.
///
/// # Panics
/// If the node has no network namespace.
#[must_use]
pub fn beside(node: &Node, program: &str) -> Command {
    let netns = node.netns.as_ref().expect("the cluster needs namespaces");
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net=/run/netns/{netns}"))
        .arg(program)
        .stdin(Stdio::null());
    command
}

impl<'a> GlusterPool<'a> {
    /// # Panics
    /// If the servers do not start.
    #[must_use]
    pub fn start(cluster: &'a Cluster) -> Self {
        assert!(
            Path::new("/usr/sbin/glusterd").exists(),
            "install glusterfs-server"
        );
        let mut pool = Self {
            cluster,
            servers: Vec::new(),
            clients: Vec::new(),
        };
        for (index, node) in cluster.nodes().iter().enumerate() {
            let dir = pool.dir(index);
            for name in ["state", "log"] {
                fs::create_dir(dir.join(name)).unwrap();
            }
            let mut server = beside(node, "unshare");
            server.args([
                "--mount-proc",
                "--pid",
                "--kill-child",
                "sh",
                "-ec",
                SERVER,
                "gluster",
            ]);
            let server = server.arg(&dir).spawn().unwrap();
            cluster.janitor().add_pid(server.id());
            pool.servers.push(server);
            wait_for("glusterd", PATIENCE, || dir.join("ready").exists().then_some(()));
        }
        for index in 1..pool.servers.len() {
            pool.gluster(&format!("peer probe {}", pool.ip(index)));
        }
        wait_for("GlusterFS's peers", PATIENCE, || {
            let peers = pool
                .gluster("peer status")
                .matches("Peer in Cluster (Connected)")
                .count();
            (peers + 1 == pool.servers.len()).then_some(())
        });
        pool
    }

    fn dir(&self, index: usize) -> PathBuf {
        self.cluster.local_dir(&format!("gluster{}", index + 1))
    }

    /// The address of a server.
    #[must_use]
    pub fn ip(&self, index: usize) -> &'a str {
        let listen = &self.cluster.node(index).listen;
        listen.split_once(':').map_or(listen, |(ip, _)| ip)
    }

    /// The directory of a volume's brick on a server.
    #[must_use]
    pub fn brick(&self, volume: &str, index: usize) -> PathBuf {
        self.dir(index).join(volume)
    }

    /// Runs a shell script on the first server, and returns its output.
    ///
    /// # Panics
    /// If it fails.
    pub fn sh(&self, script: &str) -> String {
        let pid = self.servers[0].id().to_string();
        let processes = format!("--pid=/proc/{pid}/ns/pid_for_children");
        let output = try_run(
            "nsenter",
            ["--net", "--mount", &processes, "-t", &pid, "sh", "-ec", script],
        );
        assert_success(&output, || format!("`{script}`"));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs the command `gluster` on the first server.
    pub fn gluster(&self, words: &str) -> String {
        self.sh(&format!("gluster --mode=script {words}"))
    }

    /// Creates and starts a volume with one brick on each server. `layout` is `replica 3`, or empty to distribute.
    pub fn create(&self, volume: &str, layout: &str) {
        let brick = |index| format!("{}:{}", self.ip(index), self.brick(volume, index).display());
        let bricks: Vec<_> = (0..self.servers.len()).map(brick).collect();
        self.gluster(&format!(
            "volume create {volume} {layout} {} force",
            bricks.join(" ")
        ));
        self.gluster(&format!("volume start {volume}"));
        wait_for("GlusterFS's bricks", PATIENCE, || {
            let status = self.gluster(&format!("volume status {volume} detail"));
            let online = status
                .lines()
                .filter(|line| line.starts_with("Online") && line.contains(": Y"));
            (online.count() == bricks.len()).then_some(())
        });
    }

    /// Mounts a volume on the machine of node `index`, and returns the mount point.
    ///
    /// # Panics
    /// If that does not work.
    pub fn mount(&mut self, volume: &str, index: usize, has_acls: bool) -> PathBuf {
        let point = self
            .cluster
            .local_dir(&format!("{volume}-client{}", self.clients.len() + 1));
        self.cluster.janitor().add_mount(&point);
        let client = beside(self.cluster.node(index), "glusterfs")
            .args([
                "--no-daemon",
                "--volfile-server",
                self.ip(index),
                "--volfile-id",
                volume,
            ])
            .args(has_acls.then_some("--acl"))
            .arg("--log-file")
            .args([&point.with_extension("log"), &point])
            .spawn()
            .unwrap();
        self.cluster.janitor().add_pid(client.id());
        self.clients.push(client);
        wait_for("GlusterFS's mount", PATIENCE, || {
            point.join(".meta").exists().then_some(())
        });
        point
    }
}

impl Drop for GlusterPool<'_> {
    fn drop(&mut self) {
        for child in self.clients.iter_mut().chain(&mut self.servers) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

//! Clusters of real daemons.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bramble_hosts::device::{attach_image, make_image};

use crate::failure::{Watchdog, report_teardown};
use crate::janitor::Janitor;
use crate::net::Network;
use crate::node::Node;
use crate::run::{bramble, run, try_run};
use crate::{assert_success, wait_for, wait_for_progress};

/// How to build a cluster.
#[derive(Debug, Clone)]
pub struct Options {
    pub nodes: usize,
    /// Gives each node its own network namespace, so that tests can cut links.
    pub namespaces: bool,
    /// Size in MiB of the filesystem that each node's store gets, on a loop device. With `None`, all stores
    /// are on this machine's disk.
    pub device_mib: Option<u64>,
    /// After this time the test counts as hanging, and its daemons are killed.
    pub limit: Duration,
    /// Limits for the nodes' configuration: names and values.
    pub limits: Vec<(&'static str, u64)>,
    /// Prepares each node for a [`DockerHost`](crate::docker::DockerHost), and serves Docker's volume plugin
    /// there. Needs `namespaces`.
    pub docker: bool,
    /// The program of all nodes, if not the one that is tested.
    pub program: Option<PathBuf>,
    /// Starts each daemon as a user does by hand: with a parent process that continues its mount.
    pub parents: bool,
    /// Creates only the hosts. The test itself turns them into nodes.
    pub blank: bool,
    /// Log filter of the daemons (`BRAMBLE_LOG`), if not the default.
    pub log: Option<&'static str>,
    /// The snapshot schedules run so many times as fast as real time. With 1, a new cluster takes no snapshot for half an hour.
    pub schedule_speed: u16,
    /// The nodes do not measure their devices, and presume 100 MiB/s and this time for a sync. That decides up to which size the log
    /// carries the bytes of a sync: 200 KiB for each millisecond, and at most 512 KiB.
    pub presumed_sync_time: Option<Duration>,
}

impl Default for Options {
    fn default() -> Self {
        let limit = Duration::from_secs(crate::brief_or_full(900, 7200));
        Self {
            nodes: 3,
            namespaces: false,
            device_mib: None,
            limit,
            limits: Vec::new(),
            docker: false,
            program: None,
            parents: false,
            blank: false,
            log: None,
            schedule_speed: 1,
            presumed_sync_time: None,
        }
    }
}

impl Options {
    #[must_use]
    pub fn one_node() -> Self {
        Self {
            nodes: 1,
            ..Self::default()
        }
    }

    /// For tests that run servers beside the nodes, such as GlusterFS or WordPress. They use fixed ports, and take long.
    #[must_use]
    pub fn with_servers() -> Self {
        Self {
            namespaces: true,
            limit: Duration::from_secs(7200),
            ..Self::default()
        }
    }
}

/// A running cluster. Dropping it removes everything that it created on the machine.
pub struct Cluster {
    test: String,
    nodes: Vec<Node>,
    network: Network,
    options: Options,
    janitor: Janitor,
}

/// Lets one test at a time use the machine. Holds the shared cluster, which keeps running between tests.
static MACHINE: Mutex<Option<Cluster>> = Mutex::new(None);

/// The cluster that tests share. A test must leave it as healthy as it was before.
pub struct SharedCluster {
    guard: MutexGuard<'static, Option<Cluster>>,
    dir: String,
    _watchdog: Watchdog,
}

/// A cluster that only one test uses.
pub struct OwnCluster {
    cluster: Cluster,
    _machine: MutexGuard<'static, Option<Cluster>>,
}

impl Cluster {
    /// Returns the shared cluster of three nodes, with a new directory named `test` for this test.
    ///
    /// # Panics
    /// If the cluster does not come up.
    #[must_use]
    pub fn shared(test: &str) -> SharedCluster {
        let mut guard = MACHINE.lock().unwrap_or_else(PoisonError::into_inner);
        if guard.is_none() {
            let limit = Duration::from_secs(crate::brief_or_full(2, 24) * 3600);
            *guard = Some(Self::build(
                "shared",
                Options {
                    limit,
                    ..Options::default()
                },
            ));
        }
        // From here on, a failure discards the cluster.
        let cluster = SharedCluster {
            _watchdog: guard.as_ref().unwrap().watch(),
            guard,
            dir: test.to_owned(),
        };
        cluster.wait_healthy();
        fs::create_dir(cluster.dir(0)).unwrap();
        cluster
    }

    /// Kills the daemons if the returned value still exists when the time limit for a test is over. Calls
    /// that hang then fail.
    fn watch(&self) -> Watchdog {
        let running = self.nodes.iter().filter(|node| node.is_started());
        let pids: Vec<_> = running.map(|node| node.pid().to_string()).collect();
        Watchdog::start(Options::default().limit, move || {
            let _ = try_run("kill", ["-9"].into_iter().chain(pids.iter().map(String::as_str)));
        })
    }

    /// Builds a cluster that only the test named `test` uses.
    ///
    /// # Panics
    /// If the cluster does not come up.
    #[must_use]
    pub fn own(test: &str, options: Options) -> OwnCluster {
        let machine = MACHINE.lock().unwrap_or_else(PoisonError::into_inner);
        OwnCluster {
            cluster: Self::build(test, options),
            _machine: machine,
        }
    }

    fn build(test: &str, options: Options) -> Self {
        assert!(
            rustix::process::geteuid().is_root(),
            "cluster tests mount filesystems: run them as root"
        );
        let janitor = Janitor::new(options.limit);
        let network = if options.namespaces {
            Network::namespaces(&janitor, options.nodes)
        } else {
            Network::loopback()
        };
        let mut cluster = Self {
            test: test.to_owned(),
            nodes: Vec::new(),
            network,
            options,
            janitor,
        };
        if let Some(reference) = crate::reference() {
            cluster.bind_reference(&reference);
            return cluster;
        }
        if cluster.options.blank {
            for _ in 0..cluster.options.nodes {
                let node = cluster.prepare();
                cluster.nodes.push(node);
            }
            return cluster;
        }
        for _ in 0..cluster.options.nodes {
            cluster.grow();
        }
        cluster.wait_healthy();
        cluster.wait_voters();
        cluster
    }

    /// Mounts plain directories in place of nodes: see [`reference`](crate::reference()).
    fn bind_reference(&mut self, dirs: &[PathBuf]) {
        for dir in dirs.iter().cycle().take(self.options.nodes) {
            let node = self.prepare();
            run("mount", [Path::new("--bind"), dir, &node.mount]);
            self.nodes.push(node);
        }
    }

    /// Adds one node to the cluster, and waits until it is healthy.
    ///
    /// # Panics
    /// If that does not work.
    pub fn grow(&mut self) {
        let node = self.prepare();
        match self.nodes.first() {
            None => self.init(&node),
            Some(first) => {
                let token = first.token(&[]);
                let output = node.join(&first.listen, &token);
                assert_success(&output, || "join");
            }
        }
        node.set_limits(&self.options.limits);
        if let Some(time) = self.options.presumed_sync_time {
            node.save_device_speed(time, 100 << 20);
        }
        self.nodes.push(node);
        self.start(self.nodes.len() - 1);
        self.nodes.last().unwrap().wait_healthy();
    }

    /// As [`Cluster::grow`], with a device of this size.
    pub fn grow_with_device(&mut self, mib: u64) {
        self.options.device_mib = Some(mib);
        self.grow();
    }

    /// Prepares the directories and the network of a node that is in no cluster yet.
    ///
    /// # Panics
    /// If that does not work.
    #[must_use]
    pub fn prepare(&self) -> Node {
        let index = self.nodes.len();
        let base = self.janitor.dir().join(format!("node{}", index + 1));
        fs::create_dir_all(base.join("mnt")).unwrap();
        fs::create_dir_all(base.join("device")).unwrap();
        self.janitor.add_mount(&base.join("mnt"));
        self.janitor.add_log(&base.join("log"));
        // The log of a daemon that `bramble bootstrap` starts in the background.
        self.janitor.add_log(&base.join("device/bramble.log"));
        // First, because its bind mount would hide the device.
        if self.options.docker {
            crate::docker::prepare(&self.janitor, &base);
        }
        if let Some(mib) = self.options.device_mib {
            self.add_device(&base, mib);
        }
        Node {
            name: format!("node{}", index + 1),
            listen: self.network.listen(index),
            store: base.join("device/store"),
            mount: base.join("mnt"),
            log: base.join("log"),
            program: self.options.program.clone().unwrap_or_else(bramble),
            netns: self.network.netns(index),
            filter: self.options.log,
            has_parent: self.options.parents,
            schedule_speed: self.options.schedule_speed,
            docker_plugin: self.options.docker.then(|| crate::docker::plugin_socket(&base)),
            daemon: Mutex::new(None),
        }
    }

    /// Mounts a new ext4 filesystem at `base/device`, on a loop device.
    fn add_device(&self, base: &Path, mib: u64) {
        self.janitor.add_mount(&base.join("device"));
        let image = base.join("image");
        Self::make_image(&image, mib);
        self.mount_image(base, &image);
    }

    fn make_image(image: &Path, mib: u64) {
        make_image(image, mib << 20, "").unwrap();
    }

    /// Mounts `image` at `base/device`. Returns the loop device.
    fn mount_image(&self, base: &Path, image: &Path) -> String {
        let device = attach_image(&self.janitor.process, image).unwrap();
        run("mount", [&device, base.join("device").to_str().unwrap()]);
        device
    }

    /// Makes all reads and writes of a node's device fail from now on. Returns an image with what the device held at
    /// that moment.
    ///
    /// # Panics
    /// If the node has no device of its own, or the device still works.
    #[must_use]
    pub fn break_device(&self, index: usize) -> PathBuf {
        let device_dir = self.nodes[index].store.parent().unwrap().to_owned();
        let device_dir = device_dir.to_str().unwrap();
        let device = run("findmnt", ["-n", "-o", "SOURCE", device_dir]);
        // Nothing is written between the copy and the failure.
        run("fsfreeze", ["-f", device_dir]);
        let copy = break_device(device.trim());
        let _ = try_run("fsfreeze", ["-u", device_dir]);
        copy
    }

    /// Mounts a device in the place of a broken one: the one with the contents of `image`, or a blank one.
    ///
    /// # Panics
    /// If that does not work.
    pub fn plug_device(&self, index: usize, image: Option<&Path>) {
        let device_dir = self.nodes[index].store.parent().unwrap();
        let base = device_dir.parent().unwrap();
        run("umount", ["-l", device_dir.to_str().unwrap()]);
        let blank = base.join("blank");
        if image.is_none() {
            Self::make_image(&blank, self.options.device_mib.unwrap());
        }
        let _ = self.mount_image(base, image.unwrap_or(&blank));
    }

    /// Kills all daemons, and makes their devices lose what was not synced. The nodes can then be started again.
    ///
    /// # Panics
    /// If the nodes have no devices of their own, or a device still works.
    pub fn cut_power(&self) {
        self.cut_power_of(&Vec::from_iter(0..self.nodes.len()));
    }

    /// Like [`Cluster::cut_power`], for some nodes.
    ///
    /// # Panics
    /// If the nodes have no devices of their own.
    pub fn cut_power_of(&self, indexes: &[usize]) {
        self.cut_power_with(indexes, || {});
    }

    /// As [`Cluster::cut_power_of`]. `kill_programs` runs once the daemons are dead.
    ///
    /// # Panics
    /// If the nodes have no devices of their own.
    pub fn cut_power_with(&self, indexes: &[usize], kill_programs: impl FnOnce()) {
        let nodes = || indexes.iter().map(|index| self.node(*index));
        assert!(self.options.device_mib.is_some());
        nodes().for_each(|node| node.signal("STOP"));
        let device_dirs: Vec<_> = nodes().map(|node| node.store.parent().unwrap()).collect();
        for (node, device_dir) in nodes().zip(&device_dirs) {
            crate::sys::halt_filesystem(device_dir).unwrap();
            fs::write(device_dir.join("late"), "").unwrap_err();
            node.kill9();
        }
        kill_programs();
        for (&index, device_dir) in indexes.iter().zip(&device_dirs) {
            let device = run("findmnt", ["-n", "-o", "SOURCE", device_dir.to_str().unwrap()]);
            self.plug_device(index, Some(&break_device(device.trim())));
        }
    }

    fn init(&self, node: &Node) {
        let output = node.init();
        assert_success(&output, || "init");
    }

    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// A node, counted from 0.
    #[must_use]
    pub fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    /// The network between the nodes.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// A directory on this machine's own disk, outside the cluster's filesystem.
    #[must_use]
    pub fn local_dir(&self, name: &str) -> PathBuf {
        let dir = self.janitor.dir().join(name);
        fs::create_dir_all(&dir).unwrap();
        dir
    }

    /// The janitor that removes what this cluster created. Tests add what they create themselves.
    #[must_use]
    pub fn janitor(&self) -> &Janitor {
        &self.janitor
    }

    /// Starts a node's daemon, and does not wait until it is ready.
    ///
    /// # Panics
    /// If it runs.
    pub fn start(&self, index: usize) {
        let pid = self.nodes[index].spawn();
        self.janitor.add_pid(pid);
    }

    /// Waits until all nodes with a running daemon are healthy.
    ///
    /// # Panics
    /// If that takes more than a minute, or a daemon has ended.
    pub fn wait_healthy(&self) {
        for node in self.nodes.iter().filter(|node| node.is_started()) {
            node.wait_healthy();
        }
    }

    /// Waits until the cluster has all its voters: up to 3 for four nodes, and 5 for more.
    ///
    /// # Panics
    /// If that takes more than a minute.
    pub fn wait_voters(&self) {
        let wanted = match self.nodes.len() {
            few @ 0..=2 => few,
            3 | 4 => 3,
            _ => 5,
        };
        let Some(first) = self.nodes.iter().find(|node| node.is_started()) else {
            return;
        };
        wait_for_progress(&format!("{wanted} voters"), Duration::from_secs(60), || {
            (first.try_status()?.voters() >= wanted as u64).then_some(())
        });
    }

    /// Returns the index of the leader once all running nodes agree on it.
    ///
    /// # Panics
    /// If they do not agree within 30 s.
    #[must_use]
    pub fn leader(&self) -> usize {
        wait_for_progress("the nodes to agree on a leader", Duration::from_secs(30), || {
            let mut running = self.nodes.iter().filter(|node| node.is_started());
            let leader = running.next()?.try_status()?.leader()?;
            let agreed = running
                .all(|node| node.try_status().and_then(|status| status.leader()) == Some(leader.clone()));
            agreed.then(|| self.nodes.iter().position(|node| node.name == leader))?
        })
    }

    /// A node that does not lead.
    #[must_use]
    pub fn follower(&self) -> usize {
        (self.leader() + 1) % self.nodes.len()
    }

    /// Waits until every running node has applied all that node `index` has applied so far.
    ///
    /// # Panics
    /// If that takes more than two minutes.
    pub fn wait_caught_up(&self, index: usize) {
        let goal = self.nodes[index].status().applied_index();
        for node in self.nodes.iter().filter(|node| node.is_started()) {
            wait_for_progress(
                &format!("{} to apply entry {goal}", node.name),
                Duration::from_secs(120),
                || (node.try_status()?.applied_index() >= goal).then_some(()),
            );
        }
    }

    /// The janitor keeps the whole logs of the daemons.
    fn report_failure(&self) {
        eprintln!("cluster {}:", self.test);
        self.nodes
            .iter()
            .for_each(|node| eprintln!("{}", node.log_tail()));
        let Some(dir) = self.janitor.logs.kept_dir() else {
            return;
        };
        let _ = fs::create_dir_all(&dir);
        for node in &self.nodes {
            for log in ["keepalived.log", "check.log", "docker.log"] {
                let _ = fs::copy(
                    node.log.with_file_name(log),
                    dir.join(format!("{}.{log}", node.name)),
                );
            }
            let status = node.cli(&["status", "--json"]);
            let status = [status.stdout, status.stderr].concat();
            let _ = fs::write(dir.join(format!("{}.status", node.name)), status);
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.report_failure();
            report_teardown();
        }
        // Wait for the daemons here, since only their parent can. The janitor, which is dropped next, kills
        // all other processes.
        for node in &mut self.nodes {
            if let Some(child) = node.daemon.get_mut().unwrap_or_else(PoisonError::into_inner) {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }
}

impl SharedCluster {
    /// This test's directory as node `index` mounts it.
    #[must_use]
    pub fn dir(&self, index: usize) -> PathBuf {
        self.node(index).path(&self.dir)
    }
}

impl Deref for SharedCluster {
    type Target = Cluster;
    fn deref(&self) -> &Cluster {
        self.guard.as_ref().expect("there while the guard lives")
    }
}

impl Drop for SharedCluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            // Commit this test's changes now, so that a refusal fails this test and not the next one.
            for node in self.nodes().iter().filter(|node| node.is_started()) {
                let _ = fs::File::open(&node.mount).and_then(|root| root.sync_all());
            }
        }
        if std::thread::panicking() || self.janitor.logs.have_forbidden_line() {
            // The janitor reports the line. The next test builds a new shared cluster.
            drop(self.guard.take());
        }
    }
}

impl Deref for OwnCluster {
    type Target = Cluster;
    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for OwnCluster {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

/// Makes all reads and writes of a loop device fail. Returns a copy of its image.
///
/// # Panics
/// If the device still works.
#[must_use]
pub fn break_device(device: &str) -> PathBuf {
    let image = run("losetup", ["-n", "-O", "BACK-FILE", device]);
    let image = image.trim();
    let copy = format!("{image}-copy");
    run("cp", ["--sparse=always", image, &copy]);
    let file = fs::File::options().write(true).open(image).unwrap();
    // A write between the two steps gives the image a length again.
    wait_for("an empty device", Duration::from_secs(30), || {
        file.set_len(0).unwrap();
        run("losetup", ["-c", device]);
        (run("blockdev", ["--getsize64", device]).trim() == "0").then_some(())
    });
    let of = format!("of={device}");
    let written = try_run("dd", ["if=/dev/zero", &of, "bs=4096", "count=1", "oflag=direct"]);
    let read = fs::read(device).map_or(0, |bytes| bytes.len());
    assert!(!written.status.success() && read == 0, "{device} still works");
    copy.into()
}

/// Builds a second cluster for a test that has one already.
///
/// # Panics
/// If there is no `bramble`.
#[must_use]
pub fn second(test: &str, options: Options) -> Cluster {
    assert!(bramble().exists());
    Cluster::build(test, options)
}

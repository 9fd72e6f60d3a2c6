//! Docker's daemon on the hosts of a cluster's nodes.
//!
//! Each host has its own network, mount, UTS and process namespaces, its own `/run`, data root and
//! containerd. The node's daemon runs outside the host's mount namespace, so that tests see its mount. The
//! host sees the mount as well, because the node's directory is a shared mount.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::cluster::{Cluster, Options, OwnCluster};
use crate::janitor::Janitor;
use crate::node::signal_process;
use crate::run::{describe, run, sh, try_run, try_sh};
use crate::wait_for;
use crate::{assert_success, images};

/// The image that every host has.
pub const IMAGE: &str = images::BUSYBOX;

/// Builds a cluster whose hosts can run Docker.
pub fn docker_cluster(test: &str, nodes: usize) -> OwnCluster {
    let options = Options {
        nodes,
        namespaces: true,
        docker: true,
        ..Options::default()
    };
    Cluster::own(test, options)
}

/// Docker on the host of one node. Dropping it kills Docker.
pub struct DockerHost {
    base: PathBuf,
    process: Mutex<Option<Child>>,
}

/// Prepares the parts of a host that its node needs, in the node's directory.
pub(crate) fn prepare(janitor: &Janitor, base: &Path) {
    let run_dir = base.join("run");
    fs::create_dir_all(&run_dir).unwrap();
    // Makes later mounts below this directory visible to the host.
    janitor.add_mount(base);
    run("mount", [Path::new("--bind"), base, base]);
    run("mount", [Path::new("--make-shared"), base]);
    janitor.add_mount(&run_dir);
    run(
        "mount",
        [Path::new("-t"), Path::new("tmpfs"), Path::new("tmpfs"), &run_dir],
    );
}

/// The socket on which the node in this directory serves its volume plugin.
pub(crate) fn plugin_socket(base: &Path) -> PathBuf {
    base.join("run/docker/plugins/bramble.sock")
}

impl DockerHost {
    /// Starts Docker on the host of a cluster's node, and imports [`IMAGE`].
    ///
    /// # Panics
    /// If it does not come up within five minutes.
    #[must_use]
    pub fn start(cluster: &Cluster, index: usize) -> Self {
        let host = Self::boot(cluster, index);
        host.import(IMAGE);
        host
    }

    /// Starts Docker on the host of a cluster's node, with its existing data.
    ///
    /// # Panics
    /// If it does not come up within five minutes.
    #[must_use]
    pub fn boot(cluster: &Cluster, index: usize) -> Self {
        let node = cluster.node(index);
        let base = node.mount.parent().unwrap().to_owned();
        let netns = node.netns.as_deref().expect("hosts have networks of their own");
        let state = cluster.janitor().dir().file_name().unwrap().to_str().unwrap();
        let child = Command::new("nsenter")
            .arg(format!("--net=/run/netns/{netns}"))
            .args(["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child"])
            .args(["--propagation", "slave", "/bin/sh", "-c"])
            .args([include_str!("docker-host.sh"), "docker-host"])
            .arg(&base)
            .args([&node.name, &format!("{state}-{}", node.name)])
            .stdin(Stdio::null())
            .spawn()
            .expect("cannot start a host");
        cluster.janitor().add_pid(child.id());
        let host = Self {
            base,
            process: Mutex::new(Some(child)),
        };
        wait_for("Docker to answer", Duration::from_secs(300), || {
            host.try_docker(&["version"]).status.success().then_some(())
        });
        host
    }

    /// Empties the host's `/run`, as a power cut does. Docker must not run. A node that runs creates its socket again.
    pub fn clear_run(&self) {
        sh(&self.base.join("run"), "rm -rf -- *");
    }

    /// Runs `docker` for this host.
    ///
    /// # Panics
    /// If there is no `docker`.
    #[must_use]
    pub fn try_docker(&self, args: &[&str]) -> Output {
        self.command(args).output().expect("cannot run docker")
    }

    /// Returns the command that [`DockerHost::try_docker`] runs.
    #[must_use]
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("docker");
        command
            .env("DOCKER_CONFIG", self.base.join("docker-config"))
            .env_remove("DOCKER_HOST")
            .arg("--host")
            .arg(format!("unix://{}/run/docker.sock", self.base.display()))
            .args(args)
            .stdin(Stdio::null());
        command
    }

    /// Like [`DockerHost::try_docker`], for a command that must succeed. Returns its output without the last
    /// newline.
    ///
    /// # Panics
    /// If it fails.
    pub fn docker(&self, args: &[&str]) -> String {
        let output = self.try_docker(args);
        assert_success(&output, || format!("docker {args:?}"));
        String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
    }

    /// Like [`DockerHost::try_docker`], for a command that must fail. Returns its error message.
    ///
    /// # Panics
    /// If it succeeds.
    pub fn refused(&self, args: &[&str]) -> String {
        let output = self.try_docker(args);
        assert!(!output.status.success(), "docker {args:?}: {}", describe(&output));
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Runs a shell script in a new container with a volume at `/data`. Returns its output.
    ///
    /// # Panics
    /// If it fails.
    pub fn sh(&self, volume: &str, script: &str) -> String {
        let volume = format!("{volume}:/data");
        self.docker(&[
            "run",
            "--rm",
            "--network",
            "none",
            "-v",
            &volume,
            IMAGE,
            "sh",
            "-euc",
            script,
        ])
    }

    /// Runs a shell script in `dir`. There, `docker` uses this host and asks no registry for images. Returns
    /// its output.
    ///
    /// # Panics
    /// If it fails.
    pub fn shell(&self, dir: &Path, script: &str) -> String {
        let output = self.try_shell(dir, script);
        assert_success(&output, || format!("`{script}`"));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Like [`DockerHost::shell`], but the script may fail.
    ///
    /// # Panics
    /// If there is no shell.
    #[must_use]
    pub fn try_shell(&self, dir: &Path, script: &str) -> Output {
        let script = format!(
            "docker() {{
                 if [ \"$1 $2\" = 'stack deploy' ]; then
                     shift 2
                     set -- stack deploy --resolve-image never \"$@\"
                 fi
                 command docker --host 'unix://{0}/run/docker.sock' \"$@\"
             }}
             export DOCKER_CONFIG='{0}/docker-config'
             {script}",
            self.base.display()
        );
        try_sh(dir, &script)
    }

    /// Waits until Docker knows the volume plugin, without using the plugin.
    ///
    /// # Panics
    /// If it does not within a minute.
    pub fn wait_for_plugin(&self) {
        wait_for("Docker to know the plugin", Duration::from_secs(60), || {
            let known = self.docker(&["info", "--format", "{{json .Plugins.Volume}}"]);
            known.contains("\"bramble\"").then_some(())
        });
    }

    /// Kills Docker, containerd and all containers at once, as a power cut does. Checks that they are gone.
    ///
    /// # Panics
    /// If they were gone before.
    pub fn kill9(&self) {
        let mut child = self.lock().take().expect("Docker runs");
        assert!(
            child.try_wait().unwrap().is_none(),
            "Docker ended before{}",
            self.log_tail()
        );
        child.kill().unwrap();
        child.wait().unwrap();
        wait_for("Docker to be gone", Duration::from_secs(30), || {
            (!self.try_docker(&["version"]).status.success()).then_some(())
        });
    }

    /// Sends a signal to `dockerd` alone.
    ///
    /// # Panics
    /// If it does not run.
    pub fn signal(&self, signal: &str) {
        let host = self.lock().as_ref().expect("Docker runs").id();
        let dockerd = std::fs::read_to_string(format!("/proc/{host}/task/{host}/children")).unwrap();
        signal_process(dockerd.trim().parse().unwrap(), signal);
    }

    /// Lets Docker stop its containers and end, as in a shutdown.
    ///
    /// # Panics
    /// If it does not run.
    pub fn stop(&self) {
        self.signal("TERM");
        self.lock().take().unwrap().wait().unwrap();
    }

    /// Deletes all data of a killed Docker, as if the host's disk had been replaced.
    ///
    /// # Panics
    /// If that does not work.
    pub fn wipe(self) {
        let base = self.base.clone();
        drop(self);
        let script = "rm -rf docker containerd docker-config image image.tar docker.log
                      find run -mindepth 1 -depth -delete";
        crate::sh(&base, script);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Child>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Imports one of the [`images`] into this host.
    ///
    /// # Panics
    /// If it cannot be made.
    pub fn import(&self, image: &str) {
        // Built once for all hosts of the cluster.
        let tree = self.base.with_file_name(format!("image-{image}"));
        let archive = tree.with_extension("tar");
        let (tree_arg, archive_arg) = (tree.to_str().unwrap(), archive.to_str().unwrap());
        if !archive.exists() {
            fs::create_dir_all(&tree).unwrap();
            images::fill(image, &tree);
            run("tar", ["-C", tree_arg, "-cf", archive_arg, "."]);
        }
        self.docker(&["import", archive_arg, image]);
    }

    /// The end of Docker's log, for error messages.
    #[must_use]
    pub fn log_tail(&self) -> String {
        let text = fs::read_to_string(self.base.join("docker.log")).unwrap_or_default();
        let lines: Vec<_> = text.lines().collect();
        let tail = lines[lines.len().saturating_sub(15)..].join("\n");
        format!("\n--- log of Docker in {} ---\n{tail}", self.base.display())
    }
}

impl Drop for DockerHost {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log_tail());
        }
        if let Some(mut child) = self.lock().take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Joins the hosts of all nodes into one Swarm, in which all are managers.
///
/// # Panics
/// If that does not work.
pub fn make_swarm(cluster: &Cluster, hosts: &[DockerHost]) {
    let ip = |index: usize| cluster.node(index).listen.split(':').next().unwrap().to_owned();
    // Swarm asks each node for its plugins, so Docker must know them first.
    hosts.iter().for_each(DockerHost::wait_for_plugin);
    hosts[0].docker(&["swarm", "init", "--advertise-addr", &ip(0)]);
    let token = hosts[0].docker(&["swarm", "join-token", "-q", "manager"]);
    let peer = format!("{}:2377", ip(0));
    for (index, host) in hosts.iter().enumerate().skip(1) {
        let place = ["swarm", "join", "--advertise-addr", &ip(index)];
        host.docker(&[&place[..], &["--token", &token, &peer]].concat());
    }
}

/// Fetches a URL from inside a network namespace. Returns `None` if the server does not answer.
#[must_use]
pub fn fetch(netns: &str, url: &str) -> Option<String> {
    let net = format!("--net=/run/netns/{netns}");
    // Some versions of Busybox's wget have no time limit.
    let args = [&net, "timeout", "3", "busybox", "wget", "-q", "-O", "-", url];
    let output = try_run("nsenter", args);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    output.status.success().then_some(text)
}

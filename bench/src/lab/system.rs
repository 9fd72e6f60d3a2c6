//! The filesystems that the lab compares, and how it starts them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::command::wait_for;
use super::host::{Host, Hosts};
use super::nodes::Nodes;
use crate::{Error, Result};

/// A filesystem to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum System {
    /// The ext4 of the device itself, on one host. Shows the speed without replication.
    Ext4,
    /// GlusterFS with three replicas.
    Glusterfs,
    /// Bramble with three nodes.
    Bramble,
    /// Bramble with three nodes, which systemd runs with the unit of the package.
    BrambleSystemd,
    /// Three nodes of the program after `--baseline`.
    #[value(skip)]
    Baseline,
}

/// Longest wait for each step of a start.
pub const START: Duration = Duration::from_secs(120);

impl System {
    /// The name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Glusterfs => "glusterfs",
            Self::Bramble => "bramble",
            Self::BrambleSystemd => "bramble-systemd",
            Self::Baseline => "baseline",
        }
    }

    /// Number of hosts that it needs.
    #[must_use]
    pub fn hosts(self) -> u8 {
        match self {
            Self::Ext4 => 1,
            _ => 3,
        }
    }

    /// The filesystem's mount point, as the host sees it.
    #[must_use]
    pub fn mount(self, host: &Host) -> &Path {
        match self {
            Self::Ext4 => &host.device_dir,
            _ => &host.mount,
        }
    }

    /// Starts the filesystem, and mounts it on all hosts. Only Bramble has a `program`, and returns nodes. An
    /// error includes the daemons' logs.
    pub fn start(self, hosts: &Hosts, program: Option<PathBuf>) -> Result<Option<Nodes>> {
        let started = match (self, program) {
            (Self::Glusterfs, _) => start_glusterfs(hosts).map(|()| None),
            (Self::BrambleSystemd, Some(program)) => Nodes::start_under_systemd(hosts, &program).map(Some),
            (_, Some(program)) => Nodes::start(hosts, program).map(Some),
            (_, None) => Ok(None),
        };
        started.map_err(|e| Error::Usage(format!("cannot start {}: {e}\n{}", self.name(), hosts.logs())))
    }
}

fn start_glusterfs(hosts: &Hosts) -> Result<()> {
    for host in hosts.all() {
        // As on a real machine, GlusterFS keeps its state on the device. Its logs are in memory.
        host.sh(&format!(
            "cd {}; mkdir glusterd brick; mkdir -p /var/lib/glusterd /var/log/glusterfs
             mount --bind glusterd /var/lib/glusterd; mount -t tmpfs tmpfs /var/log/glusterfs
             glusterd --log-file={}",
            host.device_dir.display(),
            host.log.display()
        ))?;
    }
    let first = hosts.first()?;
    let gluster = |words: &str| first.sh(&format!("gluster --mode=script {words}"));
    wait_for("glusterd to answer", START, || Ok(gluster("peer status").is_ok()))?;
    for host in hosts.all().iter().skip(1) {
        gluster(&format!("peer probe {}", host.ip))?;
    }
    let others = hosts.all().len().saturating_sub(1);
    wait_for("GlusterFS's peers to connect", START, || {
        let status = gluster("peer status")?;
        Ok(status.matches("Peer in Cluster (Connected)").count() == others)
    })?;
    let bricks: Vec<_> = hosts
        .all()
        .iter()
        .map(|host| format!("{}:{}", host.ip, host.device_dir.join("brick").display()))
        .collect();
    gluster(&format!(
        "volume create lab replica {} {} force",
        bricks.len(),
        bricks.join(" ")
    ))?;
    gluster("volume start lab")?;
    for host in hosts.all() {
        let script = format!("mount -t glusterfs {}:/lab {}", host.ip, host.mount.display());
        wait_for("GlusterFS to mount", START, || Ok(host.sh(&script).is_ok()))?;
    }
    wait_for("GlusterFS's bricks", START, || {
        let status = gluster("volume heal lab info")?;
        Ok(status.matches("Status: Connected").count() == bricks.len())
    })
}

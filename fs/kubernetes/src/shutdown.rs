//! `bramble-kubernetes stop-pods`: stops the pods that have Bramble's files, before a shutdown stops the
//! daemon.
//!
//! A kubelet leaves its containers running when it ends, and systemd knows no order between them and the
//! daemon. A database could thus lose its filesystem before it has saved its data. So `bramble-pods.service`,
//! which systemd stops before the daemon, runs this command.
//!
//! The kubelet may have ended already, so the command reads /proc instead. It finds each process that is in a
//! pod's control group and has a mount of Bramble, asks it to stop, and waits until none is left, or for 90
//! seconds.
//!
//! Each process gets only one signal, because a second one makes many applications end without saving. If a
//! container is a systemd scope, systemd may be stopping it already, so the command leaves the signal to
//! systemd. Any other process gets SIGTERM from here: nobody else would send it before the daemon has ended.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal};
use tokio::time::Instant;

use crate::mount_table;
use crate::tree::MOUNT_TYPE;

/// systemd's default for an application that it stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Each kubelet keeps its pods below a control group whose name ends with this word. If systemd manages the
/// groups, `.slice` follows.
const PODS_GROUP: &str = "kubepods";

#[derive(Debug, thiserror::Error)]
pub enum ShutdownError {
    #[error("cannot list the processes")]
    Listing(#[from] io::Error),
    #[error("pods still have Bramble's files after {STOP_TIMEOUT:?}, and lose them now: {0:?}")]
    Late(BTreeSet<StopTarget>),
}

/// What must be asked to stop.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopTarget {
    /// A container that is a unit of systemd, by its name.
    Scope(String),
    /// A process that systemd does not manage, by its id.
    Process(i32),
}

impl StopTarget {
    /// The target for a process, given by its directory in /proc. `None` if it is no pod's, or has no mount
    /// of Bramble.
    fn of(process: &Path) -> Option<Self> {
        let pid = process.file_name()?.to_str()?.parse().ok()?;
        let groups = std::fs::read_to_string(process.join("cgroup")).ok()?;
        let (_, group) = groups.lines().find_map(|line| line.split_once(PODS_GROUP))?;
        let table = mount_table::read(&process.join("mountinfo")).ok()?;
        mount_table::entries(&table).find(|entry| entry.kind == MOUNT_TYPE)?;

        // Take the outermost scope. A pod with a systemd of its own has further ones, which the machine's
        // systemd does not know.
        if group.starts_with(".slice/")
            && let Some(scope) = group.split('/').find(|name| name.ends_with(".scope"))
        {
            return Some(Self::Scope(scope.into()));
        }
        Some(Self::Process(pid))
    }

    fn all(processes: &Path) -> io::Result<BTreeSet<Self>> {
        let targets = std::fs::read_dir(processes)?.map(|process| Ok(Self::of(&process?.path())));
        targets.filter_map(Result::transpose).collect()
    }

    fn ask_to_stop(&self) -> anyhow::Result<()> {
        match self {
            Self::Scope(name) => crate::systemctl(&["stop", "--no-block"], name),
            Self::Process(pid) => {
                let pid = Pid::from_raw(*pid).ok_or(rustix::io::Errno::SRCH)?;
                Ok(rustix::process::kill_process(pid, Signal::TERM)?)
            }
        }
    }
}

pub async fn stop_pods() -> Result<(), ShutdownError> {
    let processes = Path::new("/proc");
    let deadline = Instant::now() + STOP_TIMEOUT;

    // Only the processes of this first scan are asked. An application may start helpers to save its data.
    for target in StopTarget::all(processes)? {
        if let Err(error) = target.ask_to_stop() {
            eprintln!("cannot stop {target:?}: {error:#}");
        }
    }

    loop {
        match StopTarget::all(processes)? {
            left if left.is_empty() => return Ok(()),
            left if Instant::now() > deadline => return Err(ShutdownError::Late(left)),
            _ => tokio::time::sleep(STOP_CHECK_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_with_our_files_stop_and_each_scope_only_once() {
        let processes = tempfile::tempdir().unwrap();
        for (pid, group, kind) in [
            ("1", "0::/kubepods/burstable/pod1/a", MOUNT_TYPE),
            ("2", "0::/kubepods/burstable/pod2/b", "ext4"),
            ("3", "0::/kubepods.slice/kubepods-pod3.slice/c.scope", MOUNT_TYPE),
            (
                "4",
                "0::/kubepods.slice/kubepods-pod3.slice/c.scope/init.scope",
                MOUNT_TYPE,
            ),
            ("5", "0::/kubepods/pod5/d/init.scope", MOUNT_TYPE),
            ("6", "2:rdma:/\n1:name=systemd:/kubepods/pod6/e", MOUNT_TYPE),
            ("7", "0::/system.slice/docker-f.scope", MOUNT_TYPE),
            ("8", "0::/system.slice/k3s.service", MOUNT_TYPE),
            ("9", "0::/own.slice/own-kubepods.slice/c.scope", MOUNT_TYPE),
        ] {
            let process = processes.path().join(pid);
            std::fs::create_dir(&process).unwrap();
            std::fs::write(process.join("cgroup"), group).unwrap();
            let table = format!("9 1 0:42 /volumes/db /data rw - {kind} source rw");
            std::fs::write(process.join("mountinfo"), table).unwrap();
        }
        let mut expected = BTreeSet::from([1, 5, 6].map(StopTarget::Process));
        expected.insert(StopTarget::Scope("c.scope".into()));
        assert_eq!(StopTarget::all(processes.path()).unwrap(), expected);
    }
}

//! `bramble demo`: runs a cluster of three nodes on this machine until Ctrl-C, and then deletes it.
//!
//! Each node is a child process (`bramble run`) with its own store, mount point and log in one directory, and
//! with its own port on 127.0.0.1. The first node creates the cluster, and the others join one after the
//! other. The user is invited to kill a node, and the demo starts it again later.
//!
//! The demo runs as root and deletes directories, so it is careful about where:
//!
//! - No other user can change the directory (`trusted_dir.rs`).
//! - It deletes what it finds there at the start only if a marker file shows that an earlier demo has left
//!   it.
//! - It locks that file while it runs, so a second demo cannot delete the nodes of the first.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bramble_base::mount::mount_point;
use bramble_daemon::offline::create;
use bramble_data_dir::config::{Config, OnQuorumLoss, ResourceLimits};
use bramble_data_dir::memory_dir::MemoryDir;
use bramble_status::web::WEB_VARIABLE;
use raftstore::disk::RealDisk;
use raftstore::kv::EngineKind;
use tokio::net::TcpSocket;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use super::trusted_dir;
use crate::command::runtime::Runtime;
use crate::command::{CommandResult, Explain as _, admin};

const NODES: usize = 3;
/// A node that takes longer to start has failed.
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// A node that takes longer to stop is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// A node that was killed is started again after this time.
const RESTART_AFTER: Duration = Duration::from_secs(20);
/// Between two checks of the nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// File that marks a directory as a demo's, so that the next demo may delete what a killed one left there.
const MARKER: &str = ".bramble-demo";

pub(super) fn demo(dir: Option<&Path>) -> CommandResult {
    mount_point::check_privileges()?;
    let default = std::env::temp_dir().join("bramble-demo");
    let dir = std::path::absolute(dir.unwrap_or(&default)).cannot("resolve", dir.unwrap_or(&default))?;
    let runtime = Runtime::new()?;

    let directory = DemoDirectory::take(&dir)?;
    let result = runtime.block_on(run_until_signal(&directory));
    directory.clear();
    result
}

/// The directory with the mounts, stores and logs of the nodes.
struct DemoDirectory {
    dir: PathBuf,
    /// Whether this demo has created the directory, and so removes it at the end.
    made: bool,
    /// The marker file, which stays locked as long as it is open.
    _lock: fs::File,
}

impl DemoDirectory {
    /// Locks the directory, and deletes what a killed demo has left in it.
    fn take(dir: &Path) -> Result<Self> {
        let made = !dir.exists();
        trusted_dir::create(dir)?;

        let marker = dir.join(MARKER);
        let left_over = marker.exists();
        #[expect(clippy::disallowed_methods, reason = "a lock file holds no data")]
        let lock = fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&marker)
            .cannot("open", &marker)?;
        if lock.try_lock().is_err() {
            bail!(
                "a demo is running in {}: stop it first, or choose another directory",
                dir.display()
            );
        }
        let directory = Self {
            dir: dir.to_owned(),
            made,
            _lock: lock,
        };

        let taken = (1..=NODES)
            .flat_map(|n| [directory.mount(n), directory.store(n), directory.log(n)])
            .find(|path| path.symlink_metadata().is_ok());
        match taken {
            Some(_) if left_over => directory.remove_nodes(),
            Some(path) => {
                // If the new marker stayed, the next demo would take these files for a demo's, and delete
                // them.
                let _ = fs::remove_file(marker);
                bail!(
                    "{} exists already, and no demo has created it: choose another directory",
                    path.display()
                );
            }
            None => {}
        }
        Ok(directory)
    }

    fn mount(&self, n: usize) -> PathBuf {
        self.dir.join(format!("node{n}"))
    }

    fn store(&self, n: usize) -> PathBuf {
        self.dir.join(format!("store{n}"))
    }

    fn log(&self, n: usize) -> PathBuf {
        self.dir.join(format!("log{n}"))
    }

    /// Unmounts and deletes all that the nodes have left. It ignores errors, because any part may be missing.
    fn remove_nodes(&self) {
        for n in 1..=NODES {
            let mount = self.mount(n);
            while mount_point::mounted(&mount)
                .ok()
                .flatten()
                .is_some_and(|kind| kind == mount_point::MOUNT_TYPE)
            {
                if mount_point::detach(&mount).is_err() {
                    break;
                }
            }

            // A daemon makes the directory under its mount immutable, so that nothing can write there by
            // mistake.
            let _ = mount_point::set_immutable(&mount, false);
            // Not `remove_dir_all`: if the filesystem is still mounted there, that would delete its files.
            let _ = fs::remove_dir(mount);
            let _ = fs::remove_dir_all(self.store(n));
            let _ = fs::remove_file(self.log(n));
            // A node also has a directory in the machine's memory, with copies of its keys.
            let memory = MemoryDir::of(&self.store(n));
            let _ = mount_point::detach(&memory.tmpfs());
            let _ = fs::remove_dir_all(memory.copies().root());
        }
    }

    fn clear(&self) {
        self.remove_nodes();
        let _ = fs::remove_file(self.dir.join(MARKER));
        if self.made {
            let _ = fs::remove_dir(&self.dir);
        }
    }
}

struct DemoNode {
    /// The node's number, from 1.
    n: usize,
    child: Child,
    /// When the process has ended, if it has.
    ended: Option<tokio::time::Instant>,
}

async fn run_until_signal(directory: &DemoDirectory) -> CommandResult {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut nodes = Vec::new();
    let result = tokio::select! {
        result = run_nodes(directory, &mut nodes) => result,
        _ = terminate.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
    };

    println!("stopping the nodes ...");
    for node in &mut nodes {
        stop(node).await;
    }
    result
}

/// Creates and starts the nodes, and then restarts each one that ends. Returns only with an error. It adds
/// the nodes to the caller's `nodes`, so that the caller can stop them after it has dropped this future.
async fn run_nodes(directory: &DemoDirectory, nodes: &mut Vec<DemoNode>) -> CommandResult {
    let reserved: std::io::Result<(Vec<_>, Vec<_>)> = (0..NODES).map(|_| reserve_port()).collect();
    let (addresses, _sockets) = reserved.explain("cannot reserve a port on 127.0.0.1")?;
    for n in 1..=NODES {
        fs::create_dir(directory.mount(n)).cannot("create", directory.mount(n))?;
        let config = Config {
            name: format!("node{n}"),
            listen: addresses[n - 1].into(),
            mount: directory.mount(n),
            engine: EngineKind::default(),
            on_quorum_loss: OnQuorumLoss::default(),
            mount_options: Vec::new(),
            compression: None,
            limits: ResourceLimits::default(),
        };
        if n == 1 {
            create::init(
                Arc::new(RealDisk),
                &directory.store(n),
                &config,
                Duration::from_mins(1),
            )?;
        } else {
            let token = admin::create_token(&directory.store(1), Duration::from_mins(1)).await?;
            let token = token.parse()?;
            create::join(
                Arc::new(RealDisk),
                &directory.store(n),
                &config,
                &addresses[0].into(),
                &token,
            )
            .await?;
        }

        nodes.push(DemoNode {
            n,
            child: spawn(directory, n)?,
            ended: None,
        });
        wait_healthy(directory, nodes).await?;
    }

    let mut explained = false;
    loop {
        // The user is invited to kill a node only once all vote: before that, the others may lack a majority.
        if !explained
            && let Ok(status) = admin::status_within(&directory.store(1)).await
            && status.raft.voters >= NODES as u64
        {
            println!("Status page: {}", status.web.line());
            explain(directory, nodes);
            explained = true;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
        for node in nodes.iter_mut() {
            restart_if_ended(directory, node)?;
        }
    }
}

/// Finds a free port, and returns it with a socket that is bound to it but does not listen. While that socket
/// is open, the kernel picks the port for no other process, also while the node restarts.
fn reserve_port() -> std::io::Result<(SocketAddr, TcpSocket)> {
    let socket = TcpSocket::new_v4()?;
    // With this option, a node can listen on the port while this socket stays bound to it.
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    Ok((socket.local_addr()?, socket))
}

/// Starts the daemon of node `n`. The variables tell it that its store is meant to be lost, and give its
/// status page a loopback address of its own.
fn spawn(directory: &DemoDirectory, n: usize) -> Result<Child> {
    #[expect(clippy::disallowed_methods, reason = "a log for people")]
    let log = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(directory.log(n))
        .cannot("open", directory.log(n))?;

    let binary = std::env::current_exe()?;
    Ok(Command::new(binary)
        .args(["run", "--die-with-parent", "--docker-plugin", "off", "--store"])
        .arg(directory.store(n))
        .env(bramble_base::device::volatile::DISPOSABLE_VARIABLE, "yes")
        .env(WEB_VARIABLE, format!("127.0.0.{n}"))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()?)
}

/// Waits until the last of `nodes`, which has just been started, is healthy.
async fn wait_healthy(directory: &DemoDirectory, nodes: &mut [DemoNode]) -> CommandResult {
    let Some(newest) = nodes.last_mut() else {
        return Ok(());
    };
    let n = newest.n;
    let log = || fs::read_to_string(directory.log(n)).unwrap_or_default();
    let healthy = async {
        loop {
            if admin::check_health(&directory.store(n)).await.is_ok() {
                return Ok(());
            }
            if let Ok(Some(status)) = newest.child.try_wait() {
                bail!("node {n} has ended ({status}). Its log:\n{}", log());
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };

    match tokio::time::timeout(START_TIMEOUT, healthy).await {
        Ok(result) => result,
        Err(_) => Err(anyhow!(
            "node {n} was not healthy within {} s. Its log:\n{}",
            START_TIMEOUT.as_secs(),
            log()
        )),
    }
}

fn explain(directory: &DemoDirectory, nodes: &[DemoNode]) {
    let dir = directory.dir.display();
    println!(
        "\nThree nodes share the same files, mounted at {dir}/node1, {dir}/node2 and {dir}/node3. Try:\n"
    );
    println!("    echo hello > {dir}/node1/greeting");
    println!("    cat {dir}/node3/greeting");
    if let Some(pid) = nodes.get(1).and_then(|node| node.child.id()) {
        println!("    kill -9 {pid}                     # node 2: the others continue");
    }
    println!("    bramble status --store {dir}/store1\n");
    println!(
        "A node that you kill starts again after {} s and catches up. Ctrl-C stops the nodes and deletes \
         everything.",
        RESTART_AFTER.as_secs()
    );
}

/// Notices that the process of a node has ended, and starts it again after [`RESTART_AFTER`].
fn restart_if_ended(directory: &DemoDirectory, node: &mut DemoNode) -> CommandResult {
    match node.ended {
        None => {
            if let Ok(Some(status)) = node.child.try_wait() {
                println!(
                    "node {} has ended ({status}). The others continue. It starts again in {} s and catches \
                     up.",
                    node.n,
                    RESTART_AFTER.as_secs()
                );
                node.ended = Some(tokio::time::Instant::now());
            }
        }
        Some(ended) if ended.elapsed() >= RESTART_AFTER => {
            node.child = spawn(directory, node.n)?;
            node.ended = None;
            println!(
                "node {} was started again, as process {}",
                node.n,
                node.child.id().unwrap_or(0)
            );
        }
        Some(_) => {}
    }
    Ok(())
}

/// Asks a node to stop, and kills it after [`STOP_TIMEOUT`].
async fn stop(node: &mut DemoNode) {
    let pid = node
        .child
        .id()
        .and_then(|pid| i32::try_from(pid).ok())
        .and_then(rustix::process::Pid::from_raw);
    let Some(pid) = pid else { return };

    let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
    if tokio::time::timeout(STOP_TIMEOUT, node.child.wait())
        .await
        .is_err()
    {
        let _ = node.child.kill().await;
    }
}

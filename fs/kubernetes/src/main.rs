//! `bramble-kubernetes`: lets the pods of Kubernetes use Bramble's volumes.
//!
//! A volume is a directory of the replicated filesystem, which each node has mounted. Each node runs this
//! binary as a systemd service, beside Bramble's daemon. The service has three jobs:
//!
//! - [`node`] is the CSI driver: it binds a volume's directory into a pod when the kubelet asks for that.
//! - [`claims`] is the provisioner: it creates, grows and deletes the volumes of PersistentVolumeClaims.
//! - [`failover`] deletes the pods of a node that Bramble no longer hears, so that they start elsewhere.
//!
//! The last two need an account in Kubernetes, which only some nodes may have. The service keeps no state:
//! the kernel's table has the mounts, Kubernetes has its objects, and the daemon knows which pod *holds*
//! (uses) which volume. The daemon also decides which node may write to an *exclusive* volume.
//!
//! Read [`daemon`] and [`api`] first, the clients of the two sides, and then the three jobs. [`evictions`]
//! connects the failover with the driver, and [`tree`] opens paths in the mount. Two more commands run
//! outside of the service: [`setup`] installs and removes it, and writes its [`settings`]. [`shutdown`] stops
//! the pods before the daemon stops. docs/design/kubernetes.md has the rejected alternatives.

mod api;
mod claims;
mod daemon;
mod evictions;
mod failover;
// This file is shared as source, because its crate would bring all of Raft and the storage engines along.
#[expect(dead_code, reason = "the daemon uses the rest")]
#[path = "../../crates/base/src/mount/mount_table.rs"]
mod mount_table;
mod node;
mod settings;
mod setup;
mod shutdown;
mod tree;

use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use clap::Parser;

use self::daemon::Daemon;
use self::settings::ServiceSettings;

/// Serves Bramble's volumes to Kubernetes.
#[derive(Debug, Parser)]
#[command(version)]
enum KubernetesCommand {
    /// Set this node up. Run this on each node that has Bramble and a kubelet.
    ///
    /// On a node of the control plane, the command also creates the StorageClass `bramble` and an account. You can
    /// repeat it at any time.
    Setup(setup::SetupArgs),
    /// Undo the setup of this node. All volumes and their files stay.
    ///
    /// On the last node, the command also removes the StorageClass and the account.
    Remove(setup::AdminArgs),
    /// Run the service. systemd does this.
    #[command(hide = true)]
    Run,
    /// Stop the pods that have Bramble's files. systemd does this in a shutdown.
    #[command(hide = true)]
    StopPods,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run(KubernetesCommand::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bramble-kubernetes: {error:#}");
            // Do not return: dropping the runtime would wait for threads that hang in the filesystem.
            std::process::exit(1)
        }
    }
}

async fn run(command: KubernetesCommand) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!("only root can do this: use sudo");
    }
    match command {
        KubernetesCommand::Setup(args) => setup::install(args).await,
        KubernetesCommand::Remove(args) => setup::remove(args).await,
        KubernetesCommand::Run => serve().await,
        KubernetesCommand::StopPods => Ok(shutdown::stop_pods().await?),
    }
}

/// Runs the service. It begins to work once the daemon has answered for the first time.
async fn serve() -> Result<()> {
    // systemd's journal adds the time.
    let log = tracing_subscriber::fmt().without_time().with_ansi(false);
    log.with_max_level(tracing::Level::INFO).init();

    let settings = ServiceSettings::load()?;
    // Remove a socket from the last boot before the wait for the daemon. The kubelet would try it meanwhile,
    // with longer and longer pauses.
    settings.remove_socket()?;

    let daemon = Daemon::new();
    let presence = daemon.watch_presence().await;
    if let Some(account) = settings.account.clone() {
        let client = api::connect(account).await?;
        let mount = presence.borrow().mount.clone().into();
        tokio::spawn(claims::serve(client.clone(), daemon.clone(), mount));
        tokio::spawn(failover::watch(client, daemon.clone(), presence.clone()));
    }

    node::serve(&settings.socket(), daemon, presence).await
}

fn systemctl(words: &[&str], unit: &str) -> Result<()> {
    let mut command = std::process::Command::new("systemctl");
    let output = command
        .args(words)
        .arg(unit)
        .output()
        .context("cannot run systemctl")?;
    if !output.status.success() {
        bail!(
            "`systemctl {} {unit}` has failed: {}",
            words.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(())
}

/// The last failure of a task that repeats. The same failure is logged only once in a row, because systemd's
/// journal may be on an SD card.
#[derive(Default)]
struct FailureLog(Option<String>);

impl FailureLog {
    /// The error of the last attempt. `None` if it has succeeded.
    fn failure(&self) -> Option<&str> {
        self.0.as_deref()
    }

    /// Notes the result of an attempt to do `work`, and returns its value.
    fn note<T>(&mut self, work: &str, result: Result<T>) -> Option<T> {
        let text = result.as_ref().err().map(|error| format!("{error:#}"));
        if text != self.0
            && let Some(error) = &text
        {
            tracing::warn!("cannot {work} now: {error}");
        }
        self.0 = text;
        result.ok()
    }
}

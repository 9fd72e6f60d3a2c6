//! Serves Bramble's volumes to Kubernetes. docs/design/kubernetes.md gives the reasons.
//!
//! Each node runs this binary as a service, and as a client of its [`daemon`]. The service mounts volumes for the kubelet
//! ([`node`]). If it has an account in Kubernetes, it also serves the [`claims`], and moves the pods of a silent node
//! ([`failover`]). [`setup`] installs and removes it. Another unit stops the pods in a [`shutdown`].

mod api;
mod claims;
mod daemon;
mod evictions;
mod failover;
// The crate of this file would bring all of Raft and the storage engines along.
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
            // The runtime would wait for calls that hang in the filesystem.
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

async fn serve() -> Result<()> {
    // The journal adds the time.
    let log = tracing_subscriber::fmt().without_time().with_ansi(false);
    log.with_max_level(tracing::Level::INFO).init();
    let settings = ServiceSettings::load()?;
    // The kubelet would try the socket of the last boot, with longer and longer pauses.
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

/// Logs a failure that repeats only once, because the journal may be on an SD card.
#[derive(Default)]
struct FailureLog(Option<String>);

impl FailureLog {
    fn failure(&self) -> Option<&str> {
        self.0.as_deref()
    }

    fn note<T>(&mut self, work: &str, result: Result<T>) -> Option<T> {
        let text = result.as_ref().err().map(|error| format!("{error:#}"));
        if let Some(error) = text.as_ref().filter(|_| text != self.0) {
            tracing::warn!("cannot {work} now: {error}");
        }
        self.0 = text;
        result.ok()
    }
}

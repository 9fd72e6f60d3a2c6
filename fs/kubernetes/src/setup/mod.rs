//! The commands `bramble-kubernetes setup` and `remove`, which the administrator runs on each node. Both can
//! be repeated.
//!
//! `install` saves the service's settings, starts its systemd unit, and waits until the kubelet has accepted
//! it as a CSI driver. With an administrator's kubeconfig, it first creates Bramble's objects in Kubernetes
//! (`objects`, `default_class`). The service never gets the administrator's rights, but only the token of its
//! own account. Without such a kubeconfig, the node gets no account, and its service only mounts volumes.
//!
//! `remove` undoes that for this node, and deletes the objects if no other node has the service. It never
//! deletes a volume.

mod default_class;
mod objects;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::config::Kubeconfig;
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use crate::api::{self, DRIVER, MEMBER_LABEL, ask, list_all, registered_name};
use crate::daemon::Daemon;
use crate::failover::{self, FailoverDelay, SILENT_TAINT, SilentTaint};
use crate::settings::{REGISTRATION_PATH, SETTINGS_PATH, ServiceSettings, unless_missing};
use crate::{mount_table, node, systemctl};

const UNIT: &str = "bramble-kubernetes.service";
const SHUTDOWN_UNIT: &str = "bramble-pods.service";
/// Where k3s and kubeadm leave the administrator's rights on a node of the control plane.
const ADMIN_KUBECONFIGS: [&str; 2] = ["/etc/rancher/k3s/k3s.yaml", "/etc/kubernetes/admin.conf"];
const NEEDS_ADMIN: &str =
    "needs an administrator's rights: run this on the control plane, or give --kubeconfig";
/// The kubelet's directory with both k3s and kubeadm.
const DEFAULT_KUBELET_DIR: &str = "/var/lib/kubelet";
const REGISTRATION_CHECKS_MAX: u32 = 100;
const REGISTRATION_CHECK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub struct AdminArgs {
    /// A kubeconfig with an administrator's rights [default: that of k3s or kubeadm].
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct SetupArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// The kubelet's --root-dir [default: that of the last setup, or /var/lib/kubelet].
    #[arg(long, value_name = "DIR")]
    kubelet_dir: Option<PathBuf>,
    /// Move the pods of a node that has been silent for this time, such as 30s, or `never`. This holds for all nodes, and
    /// begins as 10s.
    #[arg(long, value_name = "TIME")]
    failover_after: Option<FailoverDelay>,
    /// Make `bramble` the default StorageClass, so that claims without a class get its volumes. This holds for all nodes.
    #[arg(long)]
    default_class: bool,
}

impl AdminArgs {
    /// `None` on a node without an administrator's rights.
    async fn connect(self) -> Result<Option<(Client, Kubeconfig)>> {
        let usual = || {
            ADMIN_KUBECONFIGS
                .iter()
                .map(PathBuf::from)
                .find(|path| path.exists())
        };
        let Some(path) = self.kubeconfig.or_else(usual) else {
            return Ok(None);
        };

        let connection = async {
            let config = Kubeconfig::read_from(&path)?;
            anyhow::Ok(Some((api::connect(config.clone()).await?, config)))
        };
        connection
            .await
            .with_context(|| format!("cannot use {} as a kubeconfig", path.display()))
    }
}

/// A kubeconfig for the service: the server of `admin`'s current context, with the rights of `token`.
fn account_of(admin: &Kubeconfig, token: &str) -> Result<Kubeconfig> {
    let context = admin
        .contexts
        .iter()
        .find(|context| Some(&context.name) == admin.current_context.as_ref());
    let name = context
        .and_then(|named| named.context.as_ref())
        .map(|context| &context.cluster);
    let clusters: Vec<_> = admin
        .clusters
        .iter()
        .filter(|cluster| Some(&cluster.name) == name)
        .collect();

    Ok(serde_json::from_value(json!({
        "clusters": clusters,
        "users": [{ "name": DRIVER, "user": { "token": token } }],
        "contexts": [{ "name": DRIVER, "context": { "cluster": name, "user": DRIVER } }],
        "current-context": DRIVER,
    }))?)
}

pub async fn install(args: SetupArgs) -> Result<()> {
    let mut settings = ServiceSettings::load().unwrap_or_else(|_| ServiceSettings {
        kubelet_dir: DEFAULT_KUBELET_DIR.into(),
        node: None,
        account: None,
    });
    if let Some(directory) = args.kubelet_dir {
        settings.kubelet_dir = std::path::absolute(directory)?;
    }
    if !settings.registry().is_dir() {
        bail!(
            "this machine has no kubelet, because {} is missing. Install k3s or a kubelet first. If it has another directory, \
             give that with --kubelet-dir",
            settings.registry().display()
        );
    }

    let node = Daemon::new().presence().await?.node;
    match args.admin.connect().await? {
        Some((client, admin)) => {
            let token = objects::create(&client, args.failover_after).await?;
            settings.account = Some(account_of(&admin, &token)?);
            println!("Kubernetes has the StorageClass {DRIVER}.");
            if args.default_class {
                default_class::choose_ours(&client).await?;
            }
            default_class::report(&client).await?;
            println!("Failover after: {}", FailoverDelay::read(&client).await?);
        }
        None if args.failover_after.is_some() => bail!("--failover-after {NEEDS_ADMIN}"),
        None if args.default_class => bail!("--default-class {NEEDS_ADMIN}"),
        None => {}
    }

    settings.node = Some(node.clone());
    settings.save()?;
    systemctl(&["enable"], UNIT)?;
    systemctl(&["restart"], UNIT)?;
    await_registration().await?;

    println!("Pods on {node} can use Bramble's volumes.");
    if settings.account.is_none() {
        println!(
            "This node has no administrator's kubeconfig. So claims need the same command on a node of the control plane."
        );
    }
    Ok(())
}

/// Waits until the restarted service has written down the kubelet's answer to its registration.
async fn await_registration() -> Result<()> {
    for _ in 0..REGISTRATION_CHECKS_MAX {
        match std::fs::read_to_string(REGISTRATION_PATH) {
            Ok(refusal) if refusal.is_empty() => return Ok(()),
            Ok(refusal) => bail!("the kubelet refuses the service for now: {refusal}"),
            Err(_) => tokio::time::sleep(REGISTRATION_CHECK_INTERVAL).await,
        }
    }
    bail!(
        "the kubelet does not answer: start it, and repeat the command. `journalctl -u {UNIT}` has the service's log"
    )
}

pub async fn remove(args: AdminArgs) -> Result<()> {
    let pods: BTreeSet<String> = node::pod_mounts(&mount_table::read_own()?)
        .into_iter()
        .map(|mount| mount.pod_uid)
        .collect();
    if !pods.is_empty() {
        bail!(
            "pods on this node have Bramble's volumes ({}), and could not end without the service. Delete them, or move them \
             with `kubectl drain`. Nothing was changed",
            pods.len()
        );
    }

    let admin = args.connect().await?;
    let settings = ServiceSettings::load().ok();
    // This node's name in Bramble. A node that has left Bramble has no daemon, so the settings have the name,
    // too.
    let name = match Daemon::new().presence().await {
        Ok(presence) => Some(presence.node),
        Err(_) => settings.as_ref().and_then(|settings| settings.node.clone()),
    };
    // List the nodes before the service stops, because the kubelet then forgets this node's name in Bramble.
    let members = match &admin {
        Some((client, _)) => list_all::<Node>(client).await?.items,
        None => Vec::new(),
    };

    systemctl(&["disable", "--now"], UNIT)?;
    systemctl(&["stop"], SHUTDOWN_UNIT)?;
    if let Some(settings) = settings {
        settings.remove_socket()?;
    }
    unless_missing(std::fs::remove_file(Path::new(SETTINGS_PATH)))?;
    println!(
        "{} serves Kubernetes no more. All volumes stay: see `bramble volume ls`.",
        name.as_deref().unwrap_or("This node")
    );

    let (Some((client, _)), Some(name)) = (admin, name) else {
        println!("Run this with its name in Kubernetes, so that it gets only pods without claims:");
        // The label must go first: while the node has it, the failover would bring the taint back.
        println!("  kubectl label node NAME {MEMBER_LABEL}-");
        println!("  kubectl taint node NAME {SILENT_TAINT}-    # if it has this taint");
        return Ok(());
    };

    // Take the label from this node, and from each other one whose service is no longer registered.
    let mut others = Vec::new();
    for node in members
        .iter()
        .filter(|node| node.labels().contains_key(MEMBER_LABEL))
    {
        match registered_name(node) {
            Some(other) if other != name => others.push(other),
            _ => forget(&client, node).await?,
        }
    }
    if others.is_empty() {
        objects::delete(&client).await?;
        println!("Removed the StorageClass {DRIVER} and the account.");
    } else {
        println!("The StorageClass and the account stay for {}.", others.join(", "));
    }
    Ok(())
}

/// Removes Bramble's label and taint from a node. The kubelet sets the label of a driver, but never removes
/// it.
async fn forget(client: &Client, node: &Node) -> Result<()> {
    let patch = Patch::Merge(json!({ "metadata": { "labels": { MEMBER_LABEL: null } } }));
    let nodes = Api::<Node>::all(client.clone());
    let node = ask(nodes.patch(&node.name_any(), &PatchParams::default(), &patch)).await?;
    failover::set_taint(client, &node, SilentTaint::Absent).await
}

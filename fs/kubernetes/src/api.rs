//! The connection to Kubernetes's API server, and the names that Bramble has there.
//!
//! Requests go through `ask`, which gives them a time limit, and errors that say what to do.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Result, anyhow};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::api::{ListParams, ObjectList};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;

/// The name of the CSI driver, of the provisioner, of the StorageClass and of the account.
pub const DRIVER: &str = "bramble";
/// The kubelet gives this label to each node with the service. Only such nodes get pods with our volumes.
pub const MEMBER_LABEL: &str = "bramble/member";
/// The kubelet notes here what each CSI driver calls the node.
const NODE_IDS_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";

/// A request needs a time limit, because a server that has lost its power never closes its connections.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn connect(account: Kubeconfig) -> Result<Client> {
    let mut config = Config::from_custom_kubeconfig(account, &KubeConfigOptions::default()).await?;
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    // Ignore a proxy in root's environment. It is meant for the internet, and not for the cluster's own
    // server.
    config.proxy_url = None;
    Ok(Client::try_from(config)?)
}

/// Limits the time of a request, and turns its error into advice.
pub async fn ask<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T> {
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    match answer.map_err(|_| anyhow!("Kubernetes does not answer: check `kubectl get nodes`"))? {
        Ok(answer) => Ok(answer),
        Err(kube::Error::Api(status)) if matches!(status.code, 401 | 403) => Err(anyhow!(
            "Kubernetes denies a right: {}. Run `bramble-kubernetes setup --kubeconfig FILE` with an administrator's file",
            status.message
        )),
        Err(kube::Error::Api(status)) => Err(anyhow!("Kubernetes refuses: {}", status.message)),
        Err(error) => Err(anyhow!(
            "cannot reach Kubernetes ({error}): check `kubectl get nodes`"
        )),
    }
}

/// All objects of a kind, in all namespaces.
pub async fn list_all<K>(client: &Client) -> Result<ObjectList<K>>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    ask(Api::all(client.clone()).list(&ListParams::default())).await
}

/// Takes "already exists" for a success, because another node or an earlier attempt may have created the
/// object.
pub fn unless_present<T>(creation: kube::Result<T>) -> kube::Result<()> {
    match creation {
        Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(()),
        other => other.map(drop),
    }
}

/// The name that a node of Kubernetes has in Bramble, which can be another one. `None` unless the service is
/// registered with that node's kubelet.
pub fn registered_name(node: &Node) -> Option<String> {
    let ids = node.annotations().get(NODE_IDS_ANNOTATION)?;
    serde_json::from_str::<BTreeMap<String, String>>(ids)
        .ok()?
        .remove(DRIVER)
}

/// The name of the Bramble volume behind a PersistentVolume. `None` if it belongs to another driver.
pub fn volume_of(persistent: &PersistentVolume) -> Option<&str> {
    let source = persistent.spec.as_ref()?.csi.as_ref()?;
    (source.driver == DRIVER).then_some(&source.volume_handle)
}

//! The CSI driver: the gRPC server that the kubelet calls to give a Bramble volume to a pod ("publish"), and
//! to take it away.
//!
//! One Unix socket serves three services: the kubelet's registration of plugins, and CSI's Identity and Node.
//! The kubelet finds the socket in its plugin directory, so the driver needs no sidecar for the registration.
//! This file only translates requests and errors. `publisher` does the work, with `bind_mounts` for the
//! mounts and `group` for a pod's `fsGroup`. `authority` repairs a header of the kubelet's requests.

mod authority;
mod bind_mounts;
mod group;
mod publisher;

use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use bramble_proto::PresenceResponse;
use futures::TryStreamExt as _;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

pub use self::bind_mounts::pod_mounts;
use self::csi::identity_server::{Identity, IdentityServer};
use self::csi::node_server::{Node, NodeServer};
use self::csi::{
    Capabilities, Capability, CapabilityCode, NodeInfo, Nothing, PluginName, PublishRequest, PublishedVolume,
    Sharing, Topology, VolumeStats,
};
use self::publisher::{PodVolume, Publication, PublishError, Publisher};
use self::registration::registration_server::{Registration, RegistrationServer};
use self::registration::{NoFields, PluginInfo, RegistrationStatus};
use crate::api::{DRIVER, MEMBER_LABEL};
use crate::daemon::{Daemon, DaemonError};
use crate::settings::{REGISTRATION_PATH, announce};

mod csi {
    tonic::include_proto!("csi.v1");
}
mod registration {
    tonic::include_proto!("pluginregistration");
}

/// CSI's number for a capability of the plugin: only some nodes can mount its volumes.
const VOLUME_ACCESSIBILITY_CONSTRAINTS: i32 = 2;
/// CSI's numbers for capabilities of the node. With the second one, the kubelet leaves `fsGroup` to the
/// service.
const GET_VOLUME_STATS: i32 = 2;
const VOLUME_MOUNT_GROUP: i32 = 6;

type Answer<T> = Result<Response<T>, Status>;

/// Answers the kubelet on `socket`, until the server fails.
pub async fn serve(
    socket: &Path,
    daemon: Daemon,
    presence: watch::Receiver<PresenceResponse>,
) -> anyhow::Result<()> {
    let publisher = Arc::new(Publisher::new(daemon, &presence.borrow()));
    tokio::spawn(Arc::clone(&publisher).keep_holds(presence));

    let listener =
        UnixListener::bind(socket).with_context(|| format!("cannot listen on {}", socket.display()))?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;

    let plugin = KubeletPlugin(publisher);
    let server = tonic::transport::Server::builder()
        .add_service(RegistrationServer::new(plugin.clone()))
        .add_service(IdentityServer::new(plugin.clone()))
        .add_service(NodeServer::new(plugin));
    Ok(server
        .serve_with_incoming(UnixListenerStream::new(listener).map_ok(authority::corrected))
        .await?)
}

#[derive(Clone)]
struct KubeletPlugin(Arc<Publisher>);

impl From<PublishError> for Status {
    fn from(error: PublishError) -> Self {
        let text = error.to_string();
        // The code tells the kubelet whether the call may have had an effect. After `aborted` and
        // `unavailable`, it assumes that the volume may be mounted, and unpublishes it later.
        match error {
            PublishError::Invalid(_) => Self::invalid_argument(text),
            PublishError::Busy => Self::aborted(text),
            PublishError::Predecessor(_) | PublishError::Daemon(DaemonError::Refused(_)) => {
                Self::failed_precondition(text)
            }
            PublishError::Daemon(_) | PublishError::Mount(_) => Self::unavailable(text),
        }
    }
}

fn capabilities(numbers: &[i32]) -> Answer<Capabilities> {
    let codes = numbers.iter().map(|&number| Some(CapabilityCode { number }));
    let capabilities = codes.map(|code| Capability { code }).collect();
    Ok(Response::new(Capabilities { capabilities }))
}

/// Checks the kubelet's request to publish, and extracts what the publisher needs.
fn publication(request: PublishRequest) -> Result<Publication, PublishError> {
    let capability = request.volume_capability.unwrap_or_default();
    let Some(mount) = capability.mount else {
        return Err(PublishError::Invalid("Bramble has no block volumes".into()));
    };

    let sharing = capability.access_mode.unwrap_or_default().mode();
    let only_reads = request.readonly
        || matches!(
            sharing,
            Sharing::SingleNodeReaderOnly | Sharing::MultiNodeReaderOnly
        );
    let group = Some(mount.volume_mount_group).filter(|group| !group.is_empty());
    let group = group.map(|group| group.parse()).transpose();

    Ok(Publication {
        pod_volume: PodVolume::new(request.volume_id, request.target_path.into())?,
        flags: bind_mounts::parse_options(&mount.mount_flags, only_reads)
            .map_err(|unknown| PublishError::Invalid(unknown.to_string()))?,
        pod_only_reads: request.readonly,
        has_one_writer: sharing != Sharing::MultiNodeMultiWriter,
        group: group.map_err(|error| PublishError::Invalid(format!("fsGroup is no group id: {error}")))?,
    })
}

impl KubeletPlugin {
    /// Runs `work` in a task of its own, so that it is not cancelled if the kubelet gives up. The work then
    /// keeps its turn until it has really ended, and the kubelet's repeated call cannot overtake it.
    async fn finish<T: Send + 'static, F>(&self, work: impl FnOnce(Arc<Publisher>) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, PublishError>> + Send + 'static,
    {
        let done = tokio::spawn(work(Arc::clone(&self.0))).await;
        Ok(done.map_err(|error| Status::unavailable(error.to_string()))??)
    }
}

#[tonic::async_trait]
impl Registration for KubeletPlugin {
    async fn get_info(&self, _: Request<NoFields>) -> Answer<PluginInfo> {
        Ok(Response::new(PluginInfo {
            kind: "CSIPlugin".into(),
            name: DRIVER.into(),
            supported_versions: vec!["1.0.0".into()],
        }))
    }

    async fn notify_registration_status(&self, request: Request<RegistrationStatus>) -> Answer<NoFields> {
        let status = request.into_inner();
        tracing::info!(
            status.plugin_registered,
            status.error,
            "the kubelet has answered the registration"
        );
        announce(REGISTRATION_PATH, &status.error);
        Ok(Response::new(NoFields {}))
    }
}

#[tonic::async_trait]
impl Identity for KubeletPlugin {
    async fn get_plugin_info(&self, _: Request<Nothing>) -> Answer<PluginName> {
        Ok(Response::new(PluginName {
            name: DRIVER.into(),
            vendor_version: env!("CARGO_PKG_VERSION").into(),
        }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Nothing>) -> Answer<Capabilities> {
        capabilities(&[VOLUME_ACCESSIBILITY_CONSTRAINTS])
    }

    async fn probe(&self, _: Request<Nothing>) -> Answer<Nothing> {
        Ok(Response::new(Nothing {}))
    }
}

#[tonic::async_trait]
impl Node for KubeletPlugin {
    async fn node_publish_volume(&self, request: Request<PublishRequest>) -> Answer<Nothing> {
        let wanted = publication(request.into_inner())?;
        self.finish(async |publisher| publisher.publish(wanted).await)
            .await?;
        Ok(Response::new(Nothing {}))
    }

    async fn node_unpublish_volume(&self, request: Request<PublishedVolume>) -> Answer<Nothing> {
        let PublishedVolume { volume_id, path } = request.into_inner();
        let pod_volume = PodVolume::new(volume_id, path.into())?;
        self.finish(async |publisher| publisher.unpublish(pod_volume).await)
            .await?;
        Ok(Response::new(Nothing {}))
    }

    async fn node_get_volume_stats(&self, request: Request<PublishedVolume>) -> Answer<VolumeStats> {
        let PublishedVolume { volume_id, path } = request.into_inner();
        let pod_volume = PodVolume::new(volume_id, path.into())?;
        let usage = self
            .finish(async |publisher| publisher.usage(pod_volume).await)
            .await?;
        Ok(Response::new(VolumeStats { usage }))
    }

    async fn node_get_capabilities(&self, _: Request<Nothing>) -> Answer<Capabilities> {
        capabilities(&[GET_VOLUME_STATS, VOLUME_MOUNT_GROUP])
    }

    async fn node_get_info(&self, _: Request<Nothing>) -> Answer<NodeInfo> {
        // The kubelet turns this topology into a label of its node, which the PersistentVolumes require.
        let segments = HashMap::from([(MEMBER_LABEL.into(), "true".into())]);
        Ok(Response::new(NodeInfo {
            node_id: self.0.node.clone(),
            accessible_topology: Some(Topology { segments }),
        }))
    }
}

//! What other nodes can ask about Docker and the virtual address on this machine.
//!
//! Each daemon can reach only the Docker on its own machine. So a command that concerns all machines asks
//! their daemons, through the cluster service (`cluster.rs`). This crate knows nothing about Docker, and the
//! crate `daemon` implements this trait for it.

use bramble_proto::{
    PathUsersRequest, PathUsersResponse, SwarmLookResponse, VirtualAddressResponse, VolumeContainersRequest,
    VolumeContainersResponse,
};

use crate::client::wire::WireError;

#[async_trait::async_trait]
pub trait LocalDocker: Send + Sync + 'static {
    /// Reports this machine's state in Swarm. A manager also reports the nodes that it sees, and with
    /// `tokens` the join tokens.
    async fn report(&self, tokens: bool) -> SwarmLookResponse;

    /// Lists the containers on this machine that have the volume, or a bind mount of its directory.
    ///
    /// # Errors
    /// If Docker does not run or does not answer, and the kernel has no such bind mount.
    async fn volume_containers(
        &self,
        request: &VolumeContainersRequest,
    ) -> Result<VolumeContainersResponse, WireError>;

    /// Lists the containers, services and local volumes on this machine, with the paths that they use. If the
    /// request names paths that a restore is about to replace, also says what that would do here.
    async fn path_users(&self, request: &PathUsersRequest) -> Result<PathUsersResponse, WireError>;

    /// Returns this node's settings for the virtual address, the IP address that keepalived keeps on a
    /// healthy node. Another node asks in order to inherit them.
    async fn virtual_address(&self) -> Result<VirtualAddressResponse, WireError>;

    /// Removes a machine from the Swarm that this machine manages, if it is down and the Swarm can do without
    /// it. `node_id` is its id in the Swarm, and not in Bramble.
    async fn remove(&self, node_id: &str) -> Result<(), WireError>;
}

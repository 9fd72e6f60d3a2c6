//! What other nodes can ask about Docker and the virtual address on this machine.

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

    /// Lists the containers, services and local volumes with their paths, and says what a restore would do here.
    async fn path_users(&self, request: &PathUsersRequest) -> Result<PathUsersResponse, WireError>;

    async fn virtual_address(&self) -> Result<VirtualAddressResponse, WireError>;

    /// Removes a machine from the Swarm that this machine manages, if it is down and the Swarm can do without
    /// it.
    async fn remove(&self, node_id: &str) -> Result<(), WireError>;
}

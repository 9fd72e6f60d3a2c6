//! Tells the crate `volumes` about the space on this node's device, so that it can remove snapshots early.
//!
//! A snapshot that a schedule would remove later anyway is *expiring*. `df` counts the space that only such
//! snapshots hold as free. So when a write needs that space, the volumes must remove some of them now. Only a
//! node that stores the chunks knows how much each removal frees, and [`LocalChunks`] reads that from the
//! chunk store.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bramble_chunk::ChunkMaintenance;
use bramble_chunk::store::{ChunkStore, Shortage};
use bramble_cluster::ClusterParts;
use bramble_cluster::session::SessionKeeper;
use bramble_proto::MakeRoomRequest;
use bramble_volumes::{ChunkDevice, DeviceSpace};
use raftstore::blocking;
use raftstore::meta::SnapshotSpan;

/// How long another node has to remove snapshots. After that, the caller can choose a node again.
const FREE_UP_SPACE_TIMEOUT: Duration = Duration::from_secs(10);

/// The chunk store of this node, and the way to the other nodes.
pub struct LocalChunks {
    pub(crate) cluster: ClusterParts,
    pub(crate) session: Arc<SessionKeeper>,
    pub(crate) store: Arc<ChunkStore>,
    /// Chunk maintenance, once it has started.
    pub(crate) maintenance: Arc<OnceLock<Arc<ChunkMaintenance>>>,
}

#[async_trait]
impl ChunkDevice for LocalChunks {
    /// `None` until the first count of garbage since the start. The figures would be incomplete before.
    fn space(&self) -> Option<DeviceSpace> {
        let maintenance = self.maintenance.get()?;
        if !maintenance.has_counted_garbage() {
            return None;
        }

        let free_space = self.store.free_space();
        Some(DeviceSpace {
            capacity_bytes: free_space.capacity_bytes,
            free_bytes: free_space.free_bytes() + self.store.unmeasured_bytes(),
            expiring_bytes: free_space.expiring_bytes,
            history_bytes: free_space.history_bytes,
            working_bytes: free_space.working_bytes(),
            is_cleaner_short: free_space.shortage() > Shortage::None,
            is_shared: free_space.is_shared,
            lacks_copies: maintenance.repair_progress().full,
            written_at: maintenance.written_at(),
        })
    }

    /// Counts again, and returns the bytes that only expiring snapshots hold, by the range of snapshots that
    /// holds them.
    async fn expiring_spans(&self) -> BTreeMap<SnapshotSpan, u64> {
        if let Some(maintenance) = self.maintenance.get() {
            maintenance.count_now().await;
        }
        blocking::in_place(|| self.store.expiring_spans())
    }

    fn hurry_count(&self) {
        if let Some(maintenance) = self.maintenance.get() {
            maintenance.hurry_survey();
        }
    }

    /// Asks the live node with the most expiring bytes to remove snapshots. Returns whether the write may fit
    /// soon.
    async fn ask_for_space(&self, lacking_bytes: u64) -> bool {
        let view = self.session.view().borrow().clone();
        let holders = view.live_nodes().filter_map(|report| {
            let expiring_bytes = report.stats?.expiring_bytes;
            (report.node_id != self.cluster.id && expiring_bytes > 0)
                .then_some((expiring_bytes, report.node_id))
        });
        let Some((_, node)) = holders.max() else {
            return false;
        };

        match self
            .cluster
            .call(node, FREE_UP_SPACE_TIMEOUT, MakeRoomRequest { lacking_bytes })
            .await
        {
            Ok(answer) => answer.may_fit,
            Err(error) => {
                // That node may still be at work, so the write should try again and not fail.
                tracing::debug!(node, %error, "another node has not made room yet");
                true
            }
        }
    }
}

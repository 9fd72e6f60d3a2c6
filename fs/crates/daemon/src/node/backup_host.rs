//! Starts the scheduler of backups, and tells it about this node and the others.
//!
//! Each node runs a scheduler, and one of them runs restic when a backup is due. The crate `backup` makes
//! that choice from the [`HostCondition`] that this module collects.

use std::sync::Arc;

use bramble_backup::{BackupHost, BackupScheduler, BackupService, HostCondition};
use bramble_base::task::SpawnBoxed as _;
use bramble_cluster::ClusterParts;
use bramble_cluster::session::SessionKeeper;
use bramble_data_dir::layout::Store;
use tokio::task::JoinSet;

use super::mount_slots::MountSlots;
use super::parts::NodeParts;
use crate::upkeep::drain::Drain;

/// With less free space, this node is the last choice for a backup, because restic keeps its cache in the
/// store.
const AVAILABLE_BYTES_MIN: u64 = 1 << 30;

struct ThisHost {
    cluster: ClusterParts,
    session: Arc<SessionKeeper>,
    drain: Arc<Drain>,
    mount: MountSlots,
}

impl BackupHost for ThisHost {
    fn condition(&self) -> HostCondition {
        // The leader's latest reports about all nodes, this one among them.
        let view = self.session.view().borrow().clone();
        let own = view.nodes.iter().find(|report| report.node_id == self.cluster.id);
        let stats = own.and_then(|report| report.stats);
        let lacks_free_space = stats.is_some_and(|stats| stats.available_bytes < AVAILABLE_BYTES_MIN);

        let members = self.cluster.directory.members();
        HostCondition {
            is_mounted: self.mount.is_mounted(),
            leads: self.cluster.leadership.leads(),
            is_last_choice: lacks_free_space || self.drain.is_on(),
            live_nodes: view
                .live_nodes()
                .filter_map(|report| Some(members.get(&report.node_id)?.name.clone()))
                .collect(),
        }
    }
}

pub(crate) fn start(
    tasks: &mut JoinSet<()>,
    shared: &NodeParts,
    store: &Store,
    mount: &MountSlots,
    service: &Arc<BackupService>,
) {
    // A temporary node has its store in memory, so restic's cache has no place there.
    if store.identity.is_temporary {
        return;
    }

    let host = ThisHost {
        cluster: shared.cluster(),
        session: Arc::clone(&shared.session),
        drain: Arc::clone(&shared.drain),
        mount: mount.clone(),
    };
    let scheduler = BackupScheduler::new(Arc::clone(service), Box::new(host), store.layout.root());
    tasks.spawn_boxed(scheduler.run());
}

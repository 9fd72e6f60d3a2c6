//! Connects the parts of a node to [`crate::status`].

use std::sync::Arc;

use super::environment::Environment;
use super::mount_slots::MountSlots;
use super::parts::NodeParts;
use super::upkeep::drain::Drain;
use super::upkeep::leftovers::Leftovers;
use super::upkeep::storage::Storage;
use crate::chunk::ChunkMaintenance;
use crate::data_dir::layout::Store;
use crate::lease::HolderStatus;
use crate::status::{DaemonState, Inspector, InspectorParts, Leftover};

struct ThisDaemon {
    mount: MountSlots,
    drain: Arc<Drain>,
    leftovers: Arc<Leftovers>,
    /// Describes the repairs at the start.
    start_warnings: Vec<String>,
}

impl DaemonState for ThisDaemon {
    fn is_mounted(&self) -> bool {
        self.mount.is_mounted()
    }

    fn is_draining(&self) -> bool {
        self.drain.is_on()
    }

    fn leases(&self) -> HolderStatus {
        self.mount.lease_holder.status()
    }

    fn leftovers(&self) -> Vec<Leftover> {
        self.leftovers.list()
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = self.start_warnings.clone();
        warnings.extend(self.mount.cut_off.warning());
        warnings.extend(self.mount.local_volumes.warning());
        warnings
    }

    fn volume_warning(&self) -> Option<String> {
        self.mount.cut_off.start_warning()
    }
}

pub(super) fn inspector(
    store: &Store,
    storage: &Storage,
    environment: &Environment,
    shared: &NodeParts,
    mount: &MountSlots,
    maintenance: &Arc<ChunkMaintenance>,
) -> Arc<Inspector> {
    let start_warnings = environment.device_warning.iter().chain(&storage.warnings);
    Arc::new(Inspector::new(InspectorParts {
        id: shared.id,
        cluster_id: store.identity.cluster_id.clone(),
        store: store.layout.root().to_owned(),
        config: store.config.clone(),
        raft: shared.raft.clone(),
        maintenance: Arc::clone(maintenance),
        device: shared.device,
        meta: Arc::clone(&shared.meta),
        journal: Arc::clone(&shared.journal),
        chunks: Arc::clone(&shared.chunks),
        directory: Arc::clone(&shared.directory),
        peers: Arc::clone(&shared.peers),
        leader: Arc::clone(&shared.leader),
        session: Arc::clone(&shared.session),
        write_rate: Arc::clone(&shared.write_rate),
        installed: Arc::clone(&shared.installed),
        clock: Arc::clone(&shared.clock),
        replicas: Arc::clone(&shared.replicas),
        daemon: Box::new(ThisDaemon {
            mount: mount.clone(),
            drain: Arc::clone(&shared.drain),
            leftovers: Arc::clone(&shared.leftovers),
            start_warnings: start_warnings.cloned().collect(),
        }),
    }))
}

//! What a node uses besides its store. Tests replace these parts.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::mount_log::MountLog;
use bramble_chunk::MaintenanceOptions;
use bramble_chunk::store::StoreOptions;
use bramble_cluster::server::meta::OpenFiles;
use bramble_cluster::session::EarlierSession;
use bramble_swarm::DockerSocket;
use bramble_write_behind::WriteBehindOptions;
use raftstore::clock::Clock;
use tokio::runtime::Handle;

use crate::process::binary::ThisBinary;

/// Changes the limits that a node has chosen. With small ones, the simulation soon reaches rare branches.
pub trait Tuning: Send + Sync {
    fn chunk_store(&self, _: &mut StoreOptions) {}
    fn maintenance(&self, _: &mut MaintenanceOptions) {}
    fn write_behind(&self, _: &mut WriteBehindOptions) {}

    /// How many times as fast as real time the snapshot schedules run.
    fn schedule_speed(&self) -> u32 {
        1
    }
}

pub struct NoTuning;

impl Tuning for NoTuning {}

/// Reads the traffic of the network interface that has this address.
pub type InterfaceBytes = fn(Option<IpAddr>) -> Option<u64>;

pub struct Environment {
    pub clock: Arc<dyn Clock>,
    /// Serves the connections for chunks. These cannot delay Raft if it is another runtime than the node's.
    pub chunk_runtime: Handle,
    /// How often the journal is checked: [`crate::upkeep::housekeeping::INTERVAL`], or more often in tests.
    pub housekeeping_interval: Duration,
    /// The highest feature level that this daemon supports. With a lower one, it plays an older binary.
    pub feature_level: u32,
    pub tuning: Arc<dyn Tuning>,
    pub interface_bytes: InterfaceBytes,
    /// Docker on this machine. Other nodes ask this node about Swarm.
    pub docker: Option<Arc<DockerSocket>>,
    /// The log of this daemon's mount.
    pub mount_log: Arc<MountLog>,
    pub(crate) binary: Arc<ThisBinary>,
    pub(crate) earlier: Option<EarlierMount>,
    /// Says that the device has failed, if this is a temporary node.
    pub(crate) device_warning: Option<String>,
}

/// What this daemon must know from its start on, to continue the mount of an earlier one.
pub(crate) struct EarlierMount {
    pub(crate) session: Option<EarlierSession>,
    pub(crate) open_files: Arc<dyn OpenFiles>,
}

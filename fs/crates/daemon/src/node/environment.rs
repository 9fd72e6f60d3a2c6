//! What a node gets from its process, besides its store. `lifecycle.rs` fills an [`Environment`] for the real
//! daemon. Tests and the simulation put in their own clock, limits and intervals.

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

/// Changes the limits that a node has chosen: each method may edit the options of one component. With small
/// limits, the simulation soon reaches rare branches.
pub trait Tuning: Send + Sync {
    fn chunk_store(&self, _: &mut StoreOptions) {}
    fn maintenance(&self, _: &mut MaintenanceOptions) {}
    fn write_behind(&self, _: &mut WriteBehindOptions) {}

    /// How many times as fast as real time the snapshot schedules run.
    fn schedule_speed(&self) -> u32 {
        1
    }
}

/// Leaves all limits as they are.
pub struct NoTuning;

impl Tuning for NoTuning {}

/// Reads the byte counter of the network interface that has this address. The detector of fail-slow nodes
/// uses it.
pub type InterfaceBytes = fn(Option<IpAddr>) -> Option<u64>;

/// The argument of `RunningNode::start`.
pub struct Environment {
    pub clock: Arc<dyn Clock>,
    /// Serves the connections for chunks. If it is another runtime than the node's, bulk data cannot delay
    /// Raft.
    pub chunk_runtime: Handle,
    /// How often the journal is checked: [`crate::upkeep::housekeeping::INTERVAL`], or more often in tests.
    pub housekeeping_interval: Duration,
    /// The highest feature level that this daemon supports. With a lower one, it plays an older binary.
    pub feature_level: u32,
    pub tuning: Arc<dyn Tuning>,
    pub interface_bytes: InterfaceBytes,
    /// Docker on this machine. Other nodes ask this node about Swarm.
    pub docker: Option<Arc<DockerSocket>>,
    /// Records the state of this daemon's mount, so that the next daemon can continue it.
    pub mount_log: Arc<MountLog>,
    /// Lets `bramble upgrade` end this daemon in favour of a newly installed binary.
    pub(crate) binary: Arc<ThisBinary>,
    /// Set if the last daemon has left its mount.
    pub(crate) earlier: Option<EarlierMount>,
    /// The warning for `status` if the device has failed, and the node has its store in memory.
    pub(crate) device_warning: Option<String>,
}

/// What this daemon must know from its start on, to continue the mount of an earlier one.
pub(crate) struct EarlierMount {
    /// `None` if the session had ended before the earlier daemon did.
    pub(crate) session: Option<EarlierSession>,
    pub(crate) open_files: Arc<dyn OpenFiles>,
}

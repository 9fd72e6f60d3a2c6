//! Why the daemon did not start, or did not continue. `end.rs` derives the exit status and the fate of the
//! mount from these errors, and `device_check.rs` decides whether the device is to blame.

use std::io;

use bramble_base::mount::mount_point::MountPointError;
use bramble_cluster::client::wire::WireError;
use bramble_data_dir::config::ConfigError;
use bramble_data_dir::layout::StoreError;
use bramble_data_dir::listen::ListenError;
use bramble_data_dir::tls::TlsError;
use bramble_fuse::MountError;
use tokio::task::JoinError;

use super::node::start_error::StartError;
use super::upkeep::repairs::RepairError;

/// An error that ends the daemon.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    MountPoint(#[from] MountPointError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Start(#[from] StartError),
    /// The node cannot get a session.
    #[error(transparent)]
    Session(#[from] WireError),
    #[error(transparent)]
    Mount(#[from] MountError),
    /// A running node has stopped taking part in Raft, for example after a failed write. The text says why.
    #[error("this node has left the cluster's quorum: {0}")]
    LeftQuorum(String),
    /// The cluster has removed this node. No later daemon can use its store, so systemd must not start one.
    #[error("{}", WireError::Removed)]
    Removed,
    /// The daemon must not start again before the administrator has replaced the device.
    #[error(transparent)]
    ReplaceDevice(RepairError),
    /// The device has failed, and no temporary node can start.
    #[error(transparent)]
    Temporary(#[from] TemporaryError),
    #[error(
        "the device of the store has failed, and the metadata of the cluster does not fit into the memory of this machine: \
         programs here get no files until the device is replaced"
    )]
    /// A temporary node's store has outgrown its share of the machine's memory.
    MemoryFull,
    #[error(transparent)]
    System(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Why no temporary node can start: a node with its store in memory, which continues the mount after the
/// device has failed.
#[derive(Debug, thiserror::Error)]
pub enum TemporaryError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("cannot mount a filesystem in memory: {0}")]
    Mount(io::Error),
    #[error("the other nodes cannot continue this node's mount: {0}")]
    Refused(String),
}

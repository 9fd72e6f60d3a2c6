//! Why the daemon did not start, or did not continue.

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
    #[error("this node has left the cluster's quorum: {0}")]
    LeftQuorum(String),
    /// No later daemon can use this store, so systemd must not start one.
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
    MemoryFull,
    #[error(transparent)]
    System(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Why no temporary node can start.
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

//! Makes a starting daemon wait while `bramble move` changes the device of its store.
//!
//! That command copies the store while the daemon runs. For the last changes, it closes a gate ([`MoveGate`])
//! and restarts the daemon. The next daemon must not open the store before the gate opens, or the two copies
//! would differ. It waits here, and sends keep-alives for the session of the mount, so that applications keep
//! their locks. What it needs for that comes from the copies of the store's small files in `/run/bramble`.
//! `docs/design/devices.md` has all steps of a move.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_cluster::session::EarlierSession;
use bramble_data_dir::config::Config;
use bramble_data_dir::layout::{Identity, Store, StoreError};
use bramble_data_dir::memory_dir::MemoryDir;
use bramble_data_dir::move_gate::MoveGate;
use raftstore::disk::RealDisk;

use super::predecessor;
use super::run_error::RunError;

const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The node's configuration, if a move is under way and the last daemon has left its mount.
pub(super) fn kept_config(memory: &MemoryDir) -> Option<Config> {
    match MoveGate::check(memory) {
        Err(StoreError::Moving) => Config::load(memory.copies()).ok(),
        _ => None,
    }
}

/// Blocks until no move is under way, and then opens the store.
pub(super) fn open_store(memory: &MemoryDir, path: &Path) -> Result<Store, RunError> {
    loop {
        match MoveGate::check(memory) {
            Err(StoreError::Moving) => std::thread::sleep(CHECK_INTERVAL),
            gate => return Ok(gate.and_then(|()| Store::open(Arc::new(RealDisk), path))?),
        }
    }
}

/// Like [`open_store`], but `session` stays open meanwhile. So applications keep their locks.
pub(super) async fn open_store_in_session(
    memory: &MemoryDir,
    session: Option<EarlierSession>,
) -> Result<Store, RunError> {
    tracing::info!("waiting until the store has moved to its new device");
    let node = Identity::load(memory.copies())?.node_id;
    let _keep_alives = session.and_then(|session| predecessor::keep_session(memory.copies(), node, session));

    let memory = memory.clone();
    tokio::task::spawn_blocking(move || open_store(&memory, memory.device_store().root())).await?
}

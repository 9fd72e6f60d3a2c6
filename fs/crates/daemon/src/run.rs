//! The process of `bramble run`: takes its locks, store and socket, runs the node, and exits.
//!
//! Three functions nest here. [`run`] sets up the process, and turns the daemon's end into an exit status.
//! `run_node` finds the configuration, and locks the mount point. `run_store` gets the socket, the threads
//! and the store, and calls `lifecycle.rs`, which has the daemon's life. The simulation enters at the third.
//!
//! The last daemon may have left its mount, whose applications now wait. systemd then passes in the
//! descriptors that it has kept (`kept`). The store is one of three:
//!
//! - Usually, it is the one on the device.
//! - If the last daemon has recorded a failure of the device, it is a store in memory. The daemon then runs a
//!   *temporary node*, which gets all files from the other nodes (`temporary.rs`).
//! - While `bramble move` copies the store to another device, the daemon waits for the copy
//!   (`store_move.rs`).
//!
//! In the last two cases, the configuration comes from a copy in `/run/bramble`, and the store is opened
//! later, while keep-alives preserve the mount's session.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::mount::mount_point;
use bramble_base::task;
use bramble_data_dir::address::NodeAddress;
use bramble_data_dir::config::Config;
use bramble_data_dir::layout::Store;
use bramble_data_dir::listen::listen_error;
use bramble_data_dir::memory_dir::MemoryDir;
use bramble_data_dir::web_port::listen_with_priority;
use bramble_docker::PluginSocket;
use raftstore::meta::FEATURE_LEVEL;

use super::end::{DaemonEnd, DeviceEnd, EndCause, MountEnd, MountStage, ProcessEnd};
use super::lifecycle;
use super::lifecycle::ProcessParts;
use super::predecessor::{self, Predecessor};
use super::process::pid_file::PidFile;
use super::process::{failed_starts, fd_store, instance_locks, logging, malloc, memory_lock, panics};
use super::remount;
use super::run_error::RunError;
use super::store_move;
use super::temporary::OwnDevice;

/// Runs the daemon, and ends the process with it. Returns only if the process cannot become the daemon of
/// `store`.
pub fn run(store: &Path, die_with_parent: bool, plugin: PluginSocket) -> Result<(), RunError> {
    let death_signal = if fd_store::belongs_to_parent() {
        // The parent process has systemd's role. Without it, nothing would start this daemon again.
        Some(rustix::process::Signal::KILL)
    } else {
        die_with_parent.then_some(rustix::process::Signal::TERM)
    };
    rustix::process::set_parent_process_death_signal(death_signal).map_err(io::Error::from)?;

    let mut kept = fd_store::take();
    malloc::set_up();
    logging::start();
    panics::set_up();

    let memory = MemoryDir::of(store);
    // Only root can open the locks. For other users, the check of privileges gives a clearer error later.
    let locks = kept
        .remove(fd_store::LOCKS)
        .or_else(|| instance_locks::open(&memory).ok());
    if let Some(locks) = &locks {
        instance_locks::lock_store(locks, &memory)?;
    }

    // This must see `kept` before an ended connection is removed from it. A fence ends the connection, and
    // the new mount after it still needs a temporary node if the device has failed.
    let device = OwnDevice::new(memory.clone(), &kept);
    predecessor::drop_ended_connection(&mut kept);
    let had_mount = kept.contains_key(fd_store::LOG);
    let stage = MountStage::unserved(had_mount);
    let mut end = run_node(store, &device, plugin, kept, locks.as_ref())
        .unwrap_or_else(|error| DaemonEnd::decide(EndCause::Error(error), stage));

    // If the device has caused the failure, the next daemon continues the mount as a temporary node.
    if let ProcessEnd::Failure(error) = &end.process {
        if had_mount && device.can_go_on_without(error) {
            end = DaemonEnd::decide(EndCause::DeviceFailed, stage);
        } else {
            // End the mount if no daemon has worked for a minute. Usually the supervisor does that, but an
            // older parent process does not, nor does a unit without `ExecStopPost`.
            if had_mount && failed_starts::give_up_if_hopeless(&memory) {
                predecessor::forget_mount();
            }

            logging::print_error(&format!("bramble: {error}"));
            if matches!(error, RunError::Removed) {
                super::end::removal_note::write(store);
            }
            // Commands such as `bramble status` show this error later, but only for a store that exists.
            if store.is_dir()
                && let Err(error) = memory.note_last_error(&error.to_string())
            {
                tracing::debug!(%error, "cannot note the error for `bramble status`");
            }
            remount::before_exit(store);
        }
    }

    // Exit without dropping `locks`: tasks may still use the store, so they must last as long as the process.
    std::process::exit(end.exit_status())
}

/// Runs the node of `store`. `kept` are the descriptors that the last daemon has left.
fn run_node(
    path: &Path,
    device: &OwnDevice,
    plugin: PluginSocket,
    kept: BTreeMap<String, OwnedFd>,
    locks: Option<&OwnedFd>,
) -> Result<DaemonEnd, RunError> {
    let (store, config) = match device
        .kept_config()?
        .or_else(|| store_move::kept_config(device.memory()))
    {
        Some(config) => (None, config),
        None => {
            let store = store_move::open_store(device.memory(), path)?;
            let config = store.config.clone();
            (Some(store), config)
        }
    };

    mount_point::check_privileges()?;
    memory_lock::lock_or_warn();
    if let Some(locks) = locks {
        instance_locks::lock_mount_point(locks, &config.mount)?;
        if let Err(error) = fd_store::keep(fd_store::LOCKS, locks.as_fd()) {
            tracing::debug!(%error, "nobody keeps the locks for the next daemon");
        }
    }

    let process = ProcessParts {
        plugin,
        signals: None,
        feature_level: FEATURE_LEVEL,
        tuning: Arc::new(crate::process::variables::VariableTuning),
        interface_bytes: bramble_status::host::interface_bytes,
    };
    run_store(store, &config, device, process, kept)
}

/// Runs the node until it ends. Without `store`, it is a temporary node, or its store is moving.
pub(super) fn run_store(
    store: Option<Store>,
    config: &Config,
    device: &OwnDevice,
    process: ProcessParts,
    mut kept: BTreeMap<String, OwnedFd>,
) -> Result<DaemonEnd, RunError> {
    let predecessor = Predecessor::find(&mut kept, &config.mount);
    let has_mount = predecessor.is_some();
    if !has_mount {
        mount_point::check(&config.mount)?;
    }
    if let Err(error) = mount_point::set_immutable(&config.mount, true) {
        tracing::warn!(%error, mount = %config.mount.display(),
            "cannot make the mount point immutable: programs can write to the local disk while the node is stopped");
    }

    let (listener, is_kept) = listener(&config.listen, &mut kept)?;
    drop(kept);
    let runtime = task::one_thread("tasks")?;
    let chunk_runtime = task::one_thread("chunks")?;

    let store = match store {
        Some(store) => store,
        None => {
            let session = predecessor.as_ref().and_then(Predecessor::session);
            if device.is_given_up() {
                let mut store = runtime.block_on(device.open_temporary(session))?;
                // The simulation's engine cannot be named in a configuration file, so the new store lacks it.
                store.config.engine = config.engine;
                store
            } else {
                runtime.block_on(store_move::open_store_in_session(device.memory(), session))?
            }
        }
    };

    let pid_file = PidFile(store.layout.clone());
    let end = runtime.block_on(lifecycle::run(
        store,
        listener,
        process,
        predecessor,
        device,
        chunk_runtime.handle(),
    ));
    let stage = MountStage::unserved(has_mount);
    let end = end.unwrap_or_else(|error| DaemonEnd::decide(EndCause::Error(error), stage));

    if has_mount && end.mount == MountEnd::Unmount {
        // A signal may have come before this daemon served the inherited mount. Then nothing has unmounted it
        // yet.
        predecessor::end_mount(&config.mount);
    }
    if end.drops_tasks() {
        runtime.shutdown_timeout(Duration::from_secs(1));
        chunk_runtime.shutdown_timeout(Duration::from_secs(1));
    } else {
        // A dropped task would answer its FUSE request with EIO. The next daemon must get that request
        // instead.
        std::mem::forget((runtime, chunk_runtime));
    }
    drop(pid_file);
    if end.device == DeviceEnd::Forget {
        device.forget();
    }

    if let ProcessEnd::Restart(purpose) = end.process {
        if !is_kept {
            // No supervisor keeps descriptors for this process, so it starts the next daemon itself.
            return Err(restart(purpose).into());
        }
        // The supervisor holds the socket, so a daemon that this process started could not bind it. The exit
        // status asks the supervisor for the next daemon.
        tracing::warn!("ending, to start again and {purpose}");
    }
    Ok(end)
}

/// Takes over the socket of the last daemon, or opens a new one. Also returns whether the next daemon will get it.
fn listener(
    listen: &NodeAddress,
    kept: &mut BTreeMap<String, OwnedFd>,
) -> Result<(TcpListener, bool), RunError> {
    if let Some(listener) = predecessor::listener(kept, listen) {
        return Ok((listener, true));
    }

    let listener = listen_with_priority(listen).map_err(|error| listen_error(listen, error))?;
    let is_kept = predecessor::keep_listener(&listener);
    Ok((listener, is_kept))
}

/// Replaces this process by a new one with the same process id. Returns only if that fails.
fn restart(purpose: &str) -> io::Error {
    use std::os::unix::process::CommandExt;
    tracing::warn!("restarting to {purpose}");
    match std::env::current_exe() {
        Ok(binary) => std::process::Command::new(binary)
            .args(std::env::args_os().skip(1))
            .exec(),
        Err(error) => error,
    }
}

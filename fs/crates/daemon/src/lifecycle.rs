//! The life of a daemon: it starts the node, mounts the filesystem, serves it, and shuts both down.
//!
//! `run.rs` calls [`run`] once, with the locked store. The steps are:
//!
//! 1. Start the node. This opens the store, repairs it if need be, and starts Raft.
//! 2. Wait until the node has a session, which needs a majority of the voters. Leases and locks belong to it.
//! 3. Mount the filesystem, or continue the mount of the *predecessor*, the daemon that ran before this one.
//! 4. Give systemd a new mount's FUSE connection and its *mount log*, the record in memory of open files,
//!    locks and uncommitted changes. From then on, the mount outlives this process.
//! 5. Serve until a signal or a failure comes. `end.rs` then decides what becomes of the mount, and
//!    `shutdown.rs` does it.
//!
//! Steps 1 and 2 can take long, so a signal interrupts them. An inherited mount exists during that time, and
//! its applications wait. Keep-alives in the predecessor's name preserve their session until the node sends
//! its own.

use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::mount_log::MountLog;
use bramble_base::task;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::session::SessionState;
use bramble_data_dir::layout::Store;
use bramble_docker::PluginSocket;
use bramble_fuse as fuse;
use bramble_status::events::EventKind;
use bramble_status::web;
use raftstore::clock::SystemClock;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::end::{DaemonEnd, EndCause, MountStage, removal_note};
use super::mounted::{MachineKind, MountedFilesystem};
use super::node::RunningNode;
use super::node::environment::{EarlierMount, Environment, InterfaceBytes, Tuning};
use super::node::failure::DaemonFailure;
use super::node::start_error::StartError;
use super::predecessor::{self, Predecessor};
use super::process::binary::ThisBinary;
use super::process::pid_file::PidFile;
use super::process::signals::Signals;
use super::process::systemd::Watchdog;
use super::process::{failed_starts, fd_store, malloc};
use super::readiness::{report_ready, report_waiting};
use super::remount;
use super::run_error::RunError;
use super::shutdown::shut_down;
use super::temporary::{OwnDevice, TemporaryEnd};
use super::upkeep::repairs::RepairError;
use super::upkeep::storage::StorageError;
use super::upkeep::{failed_writes, housekeeping};

/// When changes can no longer be committed, how long to wait for the report of the cause.
const CAUSE_PATIENCE: Duration = Duration::from_secs(1);

/// What the process gives to its node.
pub(super) struct ProcessParts {
    pub(super) plugin: PluginSocket,
    /// The simulation's requests to stop. With `None`, the daemon listens for the signals of this process.
    pub(super) signals: Option<Signals>,
    /// The highest feature level that this daemon supports.
    pub(super) feature_level: u32,
    pub(super) tuning: Arc<dyn Tuning>,
    pub(super) interface_bytes: InterfaceBytes,
}

/// Returns once the node has shut down. An error means that it has not started.
pub(super) async fn run(
    store: Store,
    listener: TcpListener,
    process: ProcessParts,
    predecessor: Option<Predecessor>,
    device: &OwnDevice,
    chunk_runtime: &Handle,
) -> Result<DaemonEnd, RunError> {
    let mut signals = process.signals.map_or_else(Signals::new, Ok)?;
    let plugin = process.plugin;
    let has_mount = predecessor.is_some();
    let stage = MountStage::unserved(has_mount);
    let signalled = |request| {
        // A start that a signal ends has not failed, so it must not count towards giving the mount up.
        failed_starts::note_working(device.memory());
        EndCause::Signal(request)
    };

    let (log, log_file) = mount_log(predecessor.as_ref())?;
    let binary = ThisBinary::new(Arc::clone(&log));
    task::spawn(malloc::return_free_memory());
    let environment = Environment {
        clock: Arc::new(SystemClock),
        chunk_runtime: chunk_runtime.clone(),
        housekeeping_interval: housekeeping::INTERVAL,
        feature_level: process.feature_level,
        tuning: process.tuning,
        interface_bytes: process.interface_bytes,
        docker: plugin.docker().map(Arc::new),
        mount_log: Arc::clone(&log),
        binary: Arc::clone(&binary),
        earlier: predecessor.as_ref().map(|predecessor| EarlierMount {
            session: predecessor.session(),
            open_files: Arc::new(predecessor.open_files()),
        }),
        device_warning: device.warning(),
    };

    // Start the node, and keep the predecessor's session open meanwhile.
    let layout = store.layout.clone();
    let mount = store.config.mount.clone();
    let is_temporary = store.identity.is_temporary;
    let earlier_session = predecessor.as_ref().and_then(Predecessor::session);
    let keep_alives = earlier_session
        .and_then(|session| predecessor::keep_session(&store.layout, store.identity.node_id, session));
    let node = tokio::select! {
        started = RunningNode::start(store, listener, environment) => match started {
            Err(StartError::Storage(StorageError::Repair(error @ RepairError::ReplaceDevice { .. }))) => {
                return Err(RunError::ReplaceDevice(error));
            }
            Err(StartError::Storage(error @ StorageError::Removed(_))) if !is_temporary => {
                tracing::error!("{error}");
                return Err(RunError::Removed);
            }
            started => started?,
        },
        request = signals.next() => return Ok(DaemonEnd::decide(signalled(request), stage)),
    };
    drop(keep_alives);

    device.memory().clear_last_error();
    if let Err(error) = PidFile::write(&layout) {
        tracing::warn!(%error, "cannot write the pid file");
    }
    let _web_server = start_web_server(&node);
    let mut failure = node.failure();
    let mut watchdog = Watchdog::start();

    // Wait for a session. Time without a majority does not count as a failed start either.
    let waiting = task::spawn(report_waiting(node.session_state()));
    let working = has_mount
        .then(|| AbortOnDropHandle::new(task::spawn(failed_starts::note_waiting(device.memory().clone()))));
    let ready = tokio::select! {
        ready = node.ready() => ready.map_err(|error| match error {
            WireError::Removed => EndCause::Removed { is_temporary },
            error => EndCause::Error(error.into()),
        }),
        request = signals.next() => Err(signalled(request)),
        what = next_failure(&mut failure) => Err(diagnose(what, &node, stage, device).await),
    };
    waiting.abort();
    drop(working);

    let machine = if device.memory().has_tmpfs() {
        MachineKind::Real
    } else {
        MachineKind::Simulated
    };
    let mounted = match ready {
        Ok(_) => MountedFilesystem::start(&node, &mount, plugin, Arc::clone(&log), predecessor, machine)
            .await
            .map_err(EndCause::Error),
        Err(cause) => Err(cause),
    };
    let mut mounted = match mounted {
        Ok(mounted) => mounted,
        Err(cause) => {
            let end = DaemonEnd::decide(cause, stage);
            shut_down(&end, node, None, &mut signals, device).await;
            return Ok(end);
        }
    };

    // The filesystem is mounted. Prepare for the next daemon, and for a failure of the device.
    removal_note::clear(layout.root());
    if let Some(file) = log_file {
        keep_mount(&log, &file, &mounted);
    }
    // This also creates the store's directory in `/run/bramble`. The wear counters are kept there, even if no
    // daemon can continue the mount.
    failed_starts::note_working(device.memory());
    let _copies = log.is_enabled().then(|| device.keep_copies());
    tracing::info!(mount = %mount.display(), "the filesystem is mounted");
    if let Some(watchdog) = &mut watchdog {
        watchdog.watch_mount(&mount);
    }

    let cause = serve(&node, &mut mounted, failure, &mut signals, &binary, device).await;
    let end = DaemonEnd::decide(cause, mounted.stage());
    shut_down(&end, node, Some(mounted), &mut signals, device).await;
    Ok(end)
}

/// Runs the mounted node until a signal or a failure ends it.
async fn serve(
    node: &RunningNode,
    mounted: &mut MountedFilesystem,
    mut failure: watch::Receiver<Option<DaemonFailure>>,
    signals: &mut Signals,
    binary: &ThisBinary,
    device: &OwnDevice,
) -> EndCause {
    let mut session = node.session_state();
    let removed = async {
        let was_removed = session
            .wait_for(|state| *state == SessionState::Removed)
            .await
            .is_ok();
        if !was_removed {
            // The session's task has ended. That is no removal, so another branch below names the cause.
            std::future::pending::<()>().await;
        }
    };
    let reporting = report_ready(Arc::clone(node.inspector()));
    let unmounted = mounted.removed_by_others();
    let log = Arc::clone(&mounted.log);
    let is_temporary = node.store().identity.is_temporary;

    tokio::select! {
        never = reporting => match never {},
        request = signals.next() => EndCause::Signal(request),
        what = next_failure(&mut failure) => diagnose(what, node, mounted.stage(), device).await,
        _ = &mut mounted.flusher => {
            // The flusher, which commits the mount's changes, ends only after a failure. It can end a moment
            // before the component that failed reports the cause.
            let cause = tokio::time::timeout(CAUSE_PATIENCE, next_failure(&mut failure)).await;
            let what = cause
                .unwrap_or_else(|_| DaemonFailure::Fatal("its changes can no longer be committed".into()));
            diagnose(what, node, mounted.stage(), device).await
        }
        () = remount::unplugged(node.store().layout.root()) => {
            diagnose(DaemonFailure::Fatal("its device is gone".into()), node, mounted.stage(), device).await
        }
        () = binary.replaced() => EndCause::BinaryReplaced,
        end = device.wait_for_end(node) => match end {
            TemporaryEnd::DeviceReady => EndCause::DeviceReady,
            TemporaryEnd::MemoryFull => EndCause::MemoryFull,
        },
        () = unmounted => {
            let event = "mounted the filesystem again, because a program had unmounted it";
            node.commands().events.record(EventKind::Repair, event);
            EndCause::Unmounted
        }
        () = removed => EndCause::Removed { is_temporary },
        _ = log.fenced() => {
            // The session has ended. If that is because the cluster has removed this node, mounting again
            // would not help.
            if !is_temporary && node.commands().cluster.directory.was_removed(node.id()) {
                EndCause::Removed { is_temporary }
            } else {
                EndCause::Fenced
            }
        }
    }
}

/// Waits for the failure that ends the node. Never returns if the node is dropped without one.
async fn next_failure(failure: &mut watch::Receiver<Option<DaemonFailure>>) -> DaemonFailure {
    match failure.wait_for(Option::is_some).await.map(|what| what.clone()) {
        Ok(Some(what)) => what,
        _ => std::future::pending().await,
    }
}

/// Turns a failure of the node into a cause for the end. Records a refused write for the next daemon, and
/// finds out whether the device is to blame.
async fn diagnose(
    what: DaemonFailure,
    node: &RunningNode,
    stage: MountStage,
    device: &OwnDevice,
) -> EndCause {
    let layout = &node.store().layout;
    let error = match what {
        DaemonFailure::MetadataDamaged(_) | DaemonFailure::JournalOutdated(_) => {
            if stage == MountStage::Continuable {
                tracing::warn!("the next daemon will repair damaged data");
            }
            return EndCause::Damaged;
        }
        DaemonFailure::Removed => {
            let is_temporary = node.store().identity.is_temporary;
            return EndCause::Removed { is_temporary };
        }
        DaemonFailure::JournalUnwritable(why) => {
            failed_writes::note_journal(layout, &why);
            RunError::LeftQuorum(format!("its device failed to {why}"))
        }
        DaemonFailure::ChunksUnwritable(why) => match failed_writes::count_chunks(layout, &SystemClock, &why)
        {
            Err(error @ RepairError::ReplaceDevice { .. }) => RunError::ReplaceDevice(error),
            _ => RunError::LeftQuorum(why),
        },
        DaemonFailure::Fatal(why) => RunError::LeftQuorum(why),
    };

    // A temporary node exists to continue a mount, so the device is only checked if that is possible.
    let must_replace = matches!(error, RunError::ReplaceDevice(_)).then_some(&error);
    if stage == MountStage::Continuable && device.has_failed(must_replace).await {
        return EndCause::DeviceFailed;
    }
    EndCause::Error(error)
}

/// Returns the mount log, and its file if systemd does not keep that yet. The log is disabled if no daemon
/// could use it: the kernel cannot resend requests, or no process keeps descriptors.
fn mount_log(predecessor: Option<&Predecessor>) -> io::Result<(Arc<MountLog>, Option<OwnedFd>)> {
    match predecessor {
        Some(predecessor) => Ok((MountLog::after(&predecessor.log)?, None)),
        None if fuse::can_be_continued() && fd_store::has_keeper() => {
            let (log, file) = MountLog::create()?;
            Ok((log, Some(file)))
        }
        None => Ok((Arc::default(), None)),
    }
}

/// Gives the log's file and the FUSE connection to systemd or the parent process, for the next daemon.
fn keep_mount(log: &MountLog, file: &OwnedFd, mounted: &MountedFilesystem) {
    let kept = fd_store::keep(fd_store::LOG, file.as_fd())
        .and_then(|()| fd_store::keep(fd_store::CONNECTION, mounted.connection()));
    if let Err(error) = kept {
        tracing::info!(%error, "nobody keeps the mount if this process ends");
        log.disable();
    }
}

/// Serves the status page and the metrics until the result is dropped.
fn start_web_server(node: &RunningNode) -> AbortOnDropHandle<()> {
    let setting = crate::process::variables::value_of(web::WEB_VARIABLE);
    let listen = node.store().config.listen.clone();
    let server = web::serve(Arc::clone(node.inspector()), listen, setting);
    AbortOnDropHandle::new(task::spawn(server))
}

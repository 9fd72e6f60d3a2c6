//! `bramble run`: starts the daemon, mounts the filesystem, and stops both in order.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftstore::clock::SystemClock;
use raftstore::disk::RealDisk;
use sd_notify::NotifyState;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use super::environment::{EarlierMount, Environment};
use super::failure::DaemonFailure;
use super::mounted::{MountedFilesystem, STOP_TIMEOUT};
use super::node::RunningNode;
use super::predecessor::{self, Predecessor};
use super::program::ThisProgram;
use super::run_error::RunError;
use super::signals::{Signals, StopRequest};
use super::start_error::StartError;
use super::systemd::{Watchdog, notify, set_status};
use super::temporary::{OwnDevice, TemporaryEnd};
use super::upkeep::repairs::RepairError;
use super::upkeep::storage::StorageError;
use super::upkeep::{failed_writes, housekeeping};
use super::{failed_starts, fd_store, instance_locks, malloc};
use crate::cluster::client::wire::WireError;
use crate::cluster::session::SessionState;
use crate::data_dir::address::NodeAddress;
use crate::data_dir::layout::{Layout, Store};
use crate::data_dir::listen::listen_error;
use crate::data_dir::memory_dir::MemoryDir;
use crate::docker::PluginSocket;
use crate::fuse;
use crate::fuse::mount_point;
use crate::mount_log::MountLog;
use crate::status::Inspector;
use crate::swarm::Docker;
use crate::task;

/// Log lines that are written unless `BRAMBLE_LOG` says otherwise.
const LOGGED: &str = "info,openraft=error,lsm_tree=warn";
/// When changes can no longer be committed, how long to wait for the report of the cause.
const CAUSE_PATIENCE: Duration = Duration::from_secs(1);
/// Between two checks whether the filesystem answers after it was mounted.
const READY_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A daemon that has started and waited this long for a majority does not count as a failed start.
const WAITING_INTERVAL: Duration = Duration::from_secs(5);

/// How the daemon ended.
enum DaemonEnd {
    /// A signal asked it to stop.
    Requested,
    /// It has to start again, for this purpose.
    Restart(&'static str),
    /// The next daemon continues its mount.
    Left,
}

/// Runs the daemon until a signal or a failure ends it.
///
/// # Errors
/// [`RunError::ReplaceDevice`] must not be followed by another start.
pub fn run(store: &Path, die_with_parent: bool, plugin: PluginSocket) -> Result<(), RunError> {
    let death_signal = if fd_store::belongs_to_parent() {
        // Without its parent, nobody would start this daemon again.
        Some(rustix::process::Signal::KILL)
    } else {
        die_with_parent.then_some(rustix::process::Signal::TERM)
    };
    rustix::process::set_parent_process_death_signal(death_signal).map_err(io::Error::from)?;
    let mut kept = fd_store::take();
    malloc::set_up();
    start_log();
    raftstore::kv::abort_on_other_panics();
    let memory = MemoryDir::of(store);
    // Only root can open the locks. Other users get a better error below.
    let locks = kept
        .remove(fd_store::LOCKS)
        .or_else(|| instance_locks::open(&memory).ok());
    if let Some(locks) = &locks {
        instance_locks::lock_store(locks, &memory)?;
    }
    predecessor::drop_ended_connection(&mut kept);
    let had_mount = kept.contains_key(fd_store::LOG);
    let device = OwnDevice::new(store, &kept);
    let ended = run_node(store, &device, plugin, kept, locks.as_ref());
    if let Err(error) = &ended
        && had_mount
    {
        if device.can_go_on_without(error) {
            tracing::error!(%error, "the device has failed; the next daemon goes on without it");
            std::process::exit(fd_store::RESTART_STATUS);
        }
        // For an older parent process, and for a unit without ExecStopPost.
        if failed_starts::give_up_if_hopeless(&memory) {
            predecessor::forget_mount();
        }
    }
    ended
}

/// Runs the node of `store`. `kept` are the descriptors that the last daemon has left.
fn run_node(
    path: &Path,
    device: &OwnDevice,
    plugin: PluginSocket,
    mut kept: BTreeMap<String, OwnedFd>,
    locks: Option<&OwnedFd>,
) -> Result<(), RunError> {
    let (store, config) = match device.kept_config()? {
        Some(config) => (None, config),
        None => {
            let store = Store::open(Arc::new(RealDisk), path)?;
            let config = store.config.clone();
            (Some(store), config)
        }
    };
    mount_point::check_privileges()?;
    if let Some(locks) = locks {
        instance_locks::lock_mount_point(locks, &config.mount)?;
        if let Err(error) = fd_store::keep(fd_store::LOCKS, locks.as_fd()) {
            tracing::debug!(%error, "nobody keeps the locks for the next daemon");
        }
    }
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
            runtime.block_on(device.open_temporary(session))?
        }
    };
    let pid_file = PidFile(store.layout.clone());
    let end = runtime.block_on(daemon(
        store,
        listener,
        plugin,
        predecessor,
        device,
        chunk_runtime.handle(),
    ));
    match &end {
        Ok(DaemonEnd::Left) => {
            // An orderly end would unmount the filesystem.
            drop(pid_file);
            std::process::exit(0);
        }
        // The signal may have come before this daemon served the mount.
        Ok(DaemonEnd::Requested) if has_mount => predecessor::end_mount(&config.mount),
        Ok(_) | Err(RunError::MemoryFull) => {}
        Err(_) => {
            // A task that is dropped answers its request with EIO. The kernel must repeat it for the next daemon.
            std::mem::forget((runtime, chunk_runtime));
            return end.map(drop);
        }
    }
    runtime.shutdown_timeout(Duration::from_secs(1));
    chunk_runtime.shutdown_timeout(Duration::from_secs(1));
    drop(pid_file);
    if matches!(end, Ok(DaemonEnd::Requested) | Err(RunError::MemoryFull)) {
        // No other daemon can continue the mount.
        device.forget();
    }
    match end? {
        DaemonEnd::Requested | DaemonEnd::Left => Ok(()),
        DaemonEnd::Restart(purpose) if is_kept => {
            // The socket is in use until whoever keeps it starts the next daemon.
            tracing::warn!("ending, to start again and {purpose}");
            std::process::exit(fd_store::RESTART_STATUS);
        }
        DaemonEnd::Restart(purpose) => Err(restart(purpose).into()),
    }
}

/// Takes over the socket of the last daemon, or opens a new one. Also returns whether the next daemon will get it.
fn listener(
    listen: &NodeAddress,
    kept: &mut BTreeMap<String, OwnedFd>,
) -> Result<(TcpListener, bool), RunError> {
    if let Some(listener) = predecessor::listener(kept, listen) {
        return Ok((listener, true));
    }
    let listener = listen.listen().map_err(|error| listen_error(listen, error))?;
    let is_kept = predecessor::keep_listener(&listener);
    Ok((listener, is_kept))
}

/// Returns the log of the mount, and its file if it is a new one.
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

/// Keeps the mount for the next daemon.
fn keep_mount(log: &MountLog, file: &OwnedFd, mounted: &MountedFilesystem) {
    let kept = fd_store::keep(fd_store::LOG, file.as_fd())
        .and_then(|()| fd_store::keep(fd_store::CONNECTION, mounted.connection()));
    if let Err(error) = kept {
        tracing::info!(%error, "nobody keeps the mount if this process ends");
        log.disable();
    }
}

/// Replaces this process by a new one with the same process id. Returns only if that fails.
fn restart(purpose: &str) -> io::Error {
    use std::os::unix::process::CommandExt;
    tracing::warn!("restarting to {purpose}");
    match std::env::current_exe() {
        Ok(program) => std::process::Command::new(program)
            .args(std::env::args_os().skip(1))
            .exec(),
        Err(error) => error,
    }
}

fn start_log() {
    let wanted = std::env::var("BRAMBLE_LOG").unwrap_or_default();
    let filter = if wanted.is_empty() { LOGGED } else { &wanted };
    let (filter, refused) = match filter.parse::<Targets>() {
        Ok(filter) => (filter, None),
        Err(error) => (LOGGED.parse().unwrap_or_default(), Some(error)),
    };
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(false);
    // Fails if a test has already started a log in this process.
    let _ = tracing_subscriber::registry().with(filter).with(lines).try_init();
    if let Some(error) = refused {
        tracing::warn!(
            %error,
            "BRAMBLE_LOG is ignored: it must be a level such as `debug`, or `info,openraft=warn`"
        );
    }
}

/// The file in the store with the id of the process that stops the node when it gets SIGTERM: the daemon, or its parent.
/// The file is deleted when this is dropped.
struct PidFile(Layout);

impl PidFile {
    fn write(layout: &Layout) -> std::io::Result<()> {
        let pid = if fd_store::belongs_to_parent() {
            std::os::unix::process::parent_id()
        } else {
            std::process::id()
        };
        #[expect(clippy::disallowed_methods, reason = "a hint for people, not data")]
        std::fs::write(layout.pid(), format!("{pid}\n"))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(self.0.pid());
    }
}

async fn daemon(
    store: Store,
    listener: TcpListener,
    plugin: PluginSocket,
    predecessor: Option<Predecessor>,
    device: &OwnDevice,
    chunk_runtime: &Handle,
) -> Result<DaemonEnd, RunError> {
    let mut signals = Signals::new()?;
    let has_mount = predecessor.is_some();
    // While no mount is served, the next daemon can take over from the last one just as well.
    let ends_here = |request| {
        // A start that a signal ends has not failed.
        failed_starts::note_working(device.memory());
        has_mount && request == StopRequest::Restart
    };
    let (log, log_file) = mount_log(predecessor.as_ref())?;
    let program = ThisProgram::new(Arc::clone(&log));
    task::spawn(malloc::return_free_memory());
    let environment = Environment {
        clock: Arc::new(SystemClock),
        chunk_runtime: chunk_runtime.clone(),
        housekeeping_interval: housekeeping::INTERVAL,
        docker: plugin.docker().map(|docker| Arc::new(docker) as Arc<dyn Docker>),
        mount_log: Arc::clone(&log),
        program: Arc::clone(&program),
        earlier: predecessor.as_ref().map(|predecessor| EarlierMount {
            session: predecessor.session(),
            open_files: Arc::new(predecessor.open_files()),
        }),
        device_warning: device.warning(),
    };
    let (layout, mount) = (store.layout.clone(), store.config.mount.clone());
    let earlier_session = predecessor.as_ref().and_then(Predecessor::session);
    let keep_alives = earlier_session
        .and_then(|session| predecessor::keep_session(&store.layout, store.identity.node_id, session));
    let node = tokio::select! {
        started = RunningNode::start(store, listener, environment) => match started {
            Err(StartError::Storage(StorageError::Repair(error @ RepairError::ReplaceDevice { .. }))) => {
                return Err(RunError::ReplaceDevice(error));
            }
            started => started?,
        },
        request = signals.next() => {
            return Ok(if ends_here(request) { DaemonEnd::Left } else { DaemonEnd::Requested });
        }
    };
    drop(keep_alives);
    if let Err(error) = PidFile::write(&layout) {
        tracing::warn!(%error, "cannot write the pid file");
    }
    let mut failure = node.failure();
    let mut watchdog = Watchdog::start();
    let waiting = task::spawn(report_waiting(node.session_state()));
    let working =
        has_mount.then(|| AbortOnDropHandle::new(task::spawn(note_waiting(device.memory().clone()))));
    let ready = tokio::select! {
        ready = node.ready() => ready,
        request = signals.next() => {
            if ends_here(request) {
                return Ok(DaemonEnd::Left);
            }
            return Ok(stop(node, None, &mut signals).await);
        }
        what = next_failure(&mut failure) => return finish(node, None, what, &mut signals, device).await,
    };
    waiting.abort();
    drop(working);
    if let Err(error) = ready {
        stop(node, None, &mut signals).await;
        return Err(error.into());
    }
    let starting = MountedFilesystem::start(&node, &mount, plugin, Arc::clone(&log), predecessor);
    let mounted = match starting.await {
        Ok(mounted) => mounted,
        Err(error) => {
            stop(node, None, &mut signals).await;
            return Err(error);
        }
    };
    if let Some(file) = log_file {
        keep_mount(&log, &file, &mounted);
    }
    let _copies = log.is_enabled().then(|| device.keep_copies());
    tracing::info!(mount = %mount.display(), "the filesystem is mounted");
    if let Some(watchdog) = &mut watchdog {
        watchdog.watch_mount(&mount);
    }
    serve(node, mounted, failure, &mut signals, &log, &program, device).await
}

async fn note_waiting(memory: MemoryDir) {
    loop {
        tokio::time::sleep(WAITING_INTERVAL).await;
        failed_starts::note_working(&memory);
    }
}

/// Until the node has a session, shows in `systemctl status` what it waits for.
async fn report_waiting(mut session: watch::Receiver<SessionState>) {
    loop {
        if let SessionState::Opening(why) = &*session.borrow_and_update() {
            set_status(&format!("waiting: {why}"));
        }
        if session.changed().await.is_err() {
            return;
        }
    }
}

/// Reports to systemd that the daemon is ready, once the mount answers and there is a quorum. Services that
/// systemd starts after it, such as Docker, can then use the filesystem at once.
async fn report_ready(inspector: Arc<Inspector>) -> std::convert::Infallible {
    while let Err(why) = inspector.health().await {
        set_status(&format!("mounted, and waiting: {why}"));
        tokio::time::sleep(READY_CHECK_INTERVAL).await;
    }
    tracing::info!("ready");
    notify(&[
        NotifyState::Ready,
        NotifyState::Status("the filesystem is mounted"),
    ]);
    std::future::pending().await
}

/// Runs the mounted node until a signal or a failure ends it.
async fn serve(
    node: RunningNode,
    mut mounted: MountedFilesystem,
    mut failure: watch::Receiver<Option<DaemonFailure>>,
    signals: &mut Signals,
    log: &MountLog,
    program: &ThisProgram,
    device: &OwnDevice,
) -> Result<DaemonEnd, RunError> {
    let mut session = node.session_state();
    let removed = async {
        let was_removed = session
            .wait_for(|state| *state == SessionState::Removed)
            .await
            .is_ok();
        if !was_removed {
            std::future::pending::<()>().await;
        }
    };
    let reporting = report_ready(Arc::clone(node.inspector()));
    let unmounted = mounted.removed_by_others();
    tokio::select! {
        never = reporting => match never {},
        request = signals.next() => {
            if request == StopRequest::Restart && log.is_enabled() {
                Ok(leave(&node, mounted, signals, device).await)
            } else {
                Ok(stop(node, Some(mounted), signals).await)
            }
        }
        what = next_failure(&mut failure) => finish(node, Some(mounted), what, signals, device).await,
        _ = &mut mounted.flusher => {
            // The flusher can end a moment before the component that failed reports the cause.
            let cause = tokio::time::timeout(CAUSE_PATIENCE, next_failure(&mut failure)).await;
            let what = cause
                .unwrap_or_else(|_| DaemonFailure::Fatal("its changes can no longer be committed".into()));
            finish(node, Some(mounted), what, signals, device).await
        }
        () = program.replaced() => Ok(leave(&node, mounted, signals, device).await),
        end = device.ready(&node) => match end {
            TemporaryEnd::DeviceReady => Ok(leave(&node, mounted, signals, device).await),
            TemporaryEnd::MemoryFull => {
                stop(node, Some(mounted), signals).await;
                Err(RunError::MemoryFull)
            }
        },
        () = unmounted => {
            stop(node, Some(mounted), signals).await;
            Ok(DaemonEnd::Restart("mount the filesystem again"))
        }
        () = removed => {
            if node.store().identity.is_temporary && mounted.can_be_continued() {
                // The cluster gave it up while it was cut off. The next daemon adds another one.
                mounted.abandon();
            } else {
                stop(node, Some(mounted), signals).await;
            }
            Err(RunError::LeftQuorum(WireError::Removed.to_string()))
        }
    }
}

async fn next_failure(failure: &mut watch::Receiver<Option<DaemonFailure>>) -> DaemonFailure {
    match failure.wait_for(Option::is_some).await.map(|what| what.clone()) {
        Ok(Some(what)) => what,
        _ => std::future::pending().await,
    }
}

/// Decides how the daemon ends after a failure, and stops the node. If another daemon will follow, it continues the
/// mount.
async fn finish(
    node: RunningNode,
    mounted: Option<MountedFilesystem>,
    what: DaemonFailure,
    signals: &mut Signals,
    device: &OwnDevice,
) -> Result<DaemonEnd, RunError> {
    let layout = node.store().layout.clone();
    let may_be_device = !matches!(
        what,
        DaemonFailure::MetadataDamaged(_) | DaemonFailure::JournalOutdated(_)
    );
    let left_quorum = |why| Err(RunError::LeftQuorum(why));
    let end = match what {
        DaemonFailure::MetadataDamaged(_) | DaemonFailure::JournalOutdated(_) => {
            Ok(DaemonEnd::Restart("repair damaged data"))
        }
        DaemonFailure::JournalUnwritable(why) => {
            failed_writes::note_journal(&layout, &why);
            left_quorum(format!("its device failed to {why}"))
        }
        DaemonFailure::ChunksUnwritable(why) => {
            match failed_writes::count_chunks(&layout, &SystemClock, &why) {
                Err(error @ RepairError::ReplaceDevice { .. }) => Err(RunError::ReplaceDevice(error)),
                _ => left_quorum(why),
            }
        }
        DaemonFailure::Fatal(why) => left_quorum(why),
    };
    let must_replace = match &end {
        Err(error @ RunError::ReplaceDevice(_)) => Some(error),
        _ => None,
    };
    match mounted {
        Some(mounted) if mounted.can_be_continued() => {
            let has_failed = may_be_device && device.has_failed(must_replace).await;
            if must_replace.is_some() && !has_failed {
                // No other node has the files.
                stop(node, Some(mounted), signals).await;
                return end;
            }
            mounted.abandon();
            if has_failed {
                tracing::error!("the device has failed; the next daemon goes on without it");
                return Ok(DaemonEnd::Left);
            }
            if let Ok(DaemonEnd::Restart(purpose)) = end {
                tracing::warn!("the next daemon will {purpose}");
                return Ok(DaemonEnd::Left);
            }
        }
        mounted => {
            stop(node, mounted, signals).await;
        }
    }
    end
}

/// Prepares the end of this process, and leaves its mount and its session to the next daemon.
async fn leave(
    node: &RunningNode,
    mut mounted: MountedFilesystem,
    signals: &mut Signals,
    device: &OwnDevice,
) -> DaemonEnd {
    notify(&[NotifyState::Stopping]);
    tracing::info!("stopping; the next daemon continues the mount");
    let orderly = async {
        mounted.stop_plugin().await;
        let _ = tokio::time::timeout(STOP_TIMEOUT, node.prepare_successor()).await;
        mounted.commit().await;
        let _ = tokio::time::timeout(STOP_TIMEOUT, device.give_back(node)).await;
    };
    tokio::select! {
        () = orderly => {}
        request = signals.next() => {
            tracing::warn!("second signal received, exiting immediately");
            if request == StopRequest::Stop {
                predecessor::end_mount(&node.store().config.mount);
            }
        }
    }
    mounted.abandon();
    DaemonEnd::Left
}

/// Unmounts, commits all changes, and stops the node, which gives leadership to another one. A second signal
/// ends the process at once.
async fn stop(node: RunningNode, mounted: Option<MountedFilesystem>, signals: &mut Signals) -> DaemonEnd {
    notify(&[NotifyState::Stopping]);
    tracing::info!("stopping");
    let mount = node.store().config.mount.clone();
    let orderly = async {
        node.mount().set_mounted(false);
        if let Some(mounted) = mounted {
            mounted.stop(&mount).await;
        }
        if tokio::time::timeout(STOP_TIMEOUT, node.stop()).await.is_err() {
            tracing::warn!("the node did not stop in time. Nothing is lost: its journal is complete");
        }
    };
    tokio::select! {
        () = orderly => {}
        _ = signals.next() => {
            tracing::warn!("second signal received, exiting immediately");
            predecessor::end_mount(&mount);
            std::process::exit(1);
        }
    }
    DaemonEnd::Requested
}

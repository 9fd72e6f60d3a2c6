//! Builds the layers between the kernel and a running node, and takes them down again.
//!
//! A request passes through FUSE, the filesystem's rules ([`Vfs`]), and the write-behind layer
//! ([`LeasedBackend`]), which keeps changes in memory under leases. The node's own backend then commits them
//! through Raft. Beside these run the volumes, Docker's volume plugin, and the *rescue*, which ends and
//! restarts the applications that have lost an earlier mount.
//!
//! `lifecycle.rs` calls [`MountedFilesystem::start`] once the node has a session. If an earlier daemon has
//! left its mount, the layers get that daemon's state from the mount log ([`take_over`]), before they see the
//! first request. `shutdown.rs` ends the mount in one of three ways:
//!
//! - [`MountedFilesystem::stop`] unmounts, and commits what is left.
//! - [`MountedFilesystem::abandon`] leaves the mount to the next daemon. A planned restart commits first.
//! - [`MountedFilesystem::abort`] makes all calls fail. This is for a *fenced* mount, whose session has ended
//!   while applications relied on it.

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bramble_backend::mount_log::{FenceCause, MountLog};
use bramble_backend::{Backend, KernelCache as _, QuorumTimeout, SyncWhat};
use bramble_base::mount::mount_point;
use bramble_base::task::{self, SpawnBoxed as _};
use bramble_cluster::server::meta::OpenFiles;
use bramble_data_dir::config::{Config, MountOption, OnQuorumLoss};
use bramble_data_dir::memory_dir::{RUN_DIR, is_run_dir_in_memory};
use bramble_docker::{DockerPlugin, PluginSocket, local_volumes};
use bramble_fuse::{self as fuse, MountHandle, MountOptions, MountParts};
use bramble_posix::{PosixLimits, Vfs};
use bramble_processes::{ApplicationRescue, MountLocks, RescueSettings, RestoreForecaster};
use bramble_status::events::EventKind;
use bramble_status::process::memory_resident_bytes;
use bramble_volumes::{DockerAccess, Nodes, OpenFileSearch, SnapshotScheduler, Volumes, VolumesParts};
use bramble_write_behind::{self as write_behind, LeasedBackend};
use raftstore::clock::{Clock, SystemClock};
use raftstore::meta::{Ino, Observer};
use tokio::task::{JoinHandle, JoinSet};

use super::end::MountStage;
use super::node::RunningNode;
use super::predecessor::{self, Predecessor};
use super::process::variables;
use super::restores::RestoreWatch;
use super::run_error::RunError;

/// When stopping, the daemon waits no longer than this for each step.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// With `on_quorum_loss = error`, a call fails after this time without a quorum.
const QUORUM_PATIENCE: Duration = Duration::from_secs(8);

/// Interval between checks whether the mount still exists.
const MOUNT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Whether the daemon runs on a machine, or inside the simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MachineKind {
    Real,
    Simulated,
}

/// Tells other nodes which files are open on this node.
struct LocalOpenFiles(Arc<Vfs>);

impl OpenFiles for LocalOpenFiles {
    fn open_of(&self, inodes: &[Ino]) -> Vec<Ino> {
        self.0.used_among(inodes)
    }

    fn surely_open_of(&self, inodes: &[Ino]) -> Vec<Ino> {
        self.0.open_inodes().surely_open_among(inodes)
    }

    fn unfinished_of(&self, inodes: &[Ino]) -> Vec<Ino> {
        self.0.unfinished_among(inodes)
    }

    fn written(&self) -> Vec<Ino> {
        self.0.written_files()
    }

    fn uncommitted(&self) -> Vec<(Ino, bool)> {
        self.0.uncommitted_inodes()
    }
}

/// The mount, and the components that serve it.
pub(super) struct MountedFilesystem {
    /// Serves volumes to Docker.
    plugin: Option<DockerPlugin>,
    handle: MountHandle,
    backend: Arc<LeasedBackend>,
    pub(super) log: Arc<MountLog>,
    /// Commits the changes that applications have made.
    pub(super) flusher: JoinHandle<()>,
    /// Runs the snapshot schedules, drops abandoned copies and follows restores, until it is dropped.
    scheduler: JoinSet<()>,
    vfs: Arc<Vfs>,
    /// The rescue and its task. `None` on a simulated machine, which has no real applications.
    rescue: Option<(Arc<ApplicationRescue>, JoinHandle<()>)>,
}

impl MountedFilesystem {
    /// Mounts the filesystem of `node`, or continues the mount of `predecessor`. Connects it with the node:
    /// leases, open files and volumes.
    pub(super) async fn start(
        node: &RunningNode,
        mount: &Path,
        plugin: PluginSocket,
        log: Arc<MountLog>,
        predecessor: Option<Predecessor>,
        machine: MachineKind,
    ) -> Result<Self, RunError> {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let patience = QuorumTimeout(match node.store().config.on_quorum_loss {
            OnQuorumLoss::Wait => None,
            OnQuorumLoss::Error => Some(QUORUM_PATIENCE),
        });
        let backend = LeasedBackend::new(
            Arc::clone(node.backend()) as Arc<dyn Backend>,
            node.meta().applied(),
            Arc::clone(&clock),
            node.write_behind,
            patience,
            Arc::clone(&log),
        );
        let vfs = Vfs::new(
            Arc::clone(&backend) as Arc<dyn Backend>,
            clock,
            PosixLimits::for_write_behind(),
            Arc::clone(&log),
        );
        let kernel_cache: Weak<Vfs> = Arc::downgrade(&vfs);
        backend.set_kernel_cache(kernel_cache);
        node.meta().observe(Arc::clone(&backend) as Arc<dyn Observer>);
        node.meta().observe(Arc::clone(&vfs) as Arc<dyn Observer>);

        // The predecessor's changes and leases must be in place before the flusher runs.
        let earlier = match predecessor {
            Some(predecessor) => Some(take_over(node, &backend, &vfs, &log, predecessor)?),
            None => None,
        };
        let flusher = task::spawn(Arc::clone(&backend).run(memory_resident_bytes));

        let events = Arc::clone(&node.commands().events);
        let volumes = Arc::new(Volumes::new(VolumesParts {
            node: node.id(),
            cluster: Arc::clone(node.backend()) as Arc<dyn Backend>,
            patience,
            mounted: Arc::clone(&backend) as Arc<dyn Backend>,
            vfs: Arc::clone(&vfs),
            mount: mount.to_owned(),
            clock: Arc::clone(&node.commands().cluster.clock),
            nodes: Arc::clone(node.volume_host()) as Arc<dyn Nodes>,
            open: Arc::clone(node.volume_host()) as Arc<dyn OpenFileSearch>,
            device: node.chunk_device(),
            report: Box::new(move |text| events.record(EventKind::Volume, text)),
        }));
        vfs.set_space_reclaimer(Arc::downgrade(&volumes) as Weak<Volumes>);

        // From here on, the node can answer recalls of leases, and questions about open files.
        *node.mount().vfs.lock() = Arc::downgrade(&vfs);
        node.mount().fill(
            write_behind::holder(&backend),
            Arc::new(LocalOpenFiles(Arc::clone(&vfs))),
            Arc::clone(&volumes),
        );

        // Before a new mount, the rescue kills the applications of the last one that must not reach it.
        let docker = plugin.docker();
        let rescue =
            (machine == MachineKind::Real).then(|| new_rescue(node, mount, &plugin, Arc::clone(&volumes)));
        if earlier.is_none()
            && let Some(rescue) = &rescue
        {
            rescue.before_mount().await;
        }

        let config = &node.store().config;
        let path = mount.to_owned();
        let options = mount_options(config);
        let parts = MountParts {
            vfs: Arc::clone(&vfs),
            runtime: tokio::runtime::Handle::current(),
            log: Arc::clone(&log),
            changes: Arc::clone(&node.changes),
            writers: (!config.mount_options.contains(&MountOption::Noinotify))
                .then(|| Arc::clone(&node.writers)),
        };
        let mounted_vfs = Arc::clone(&vfs);
        let early_rescue = rescue.clone();
        let runtime = parts.runtime.clone();
        let prepare = move || {
            if let Some(rescue) = &early_rescue {
                runtime.block_on(rescue.before_first_request());
            }
        };
        let mounting = move || match earlier {
            None => fuse::mount(parts, &path, options, prepare),
            Some(Predecessor {
                log: earlier,
                connection,
            }) => {
                let kernel = earlier.mount.connection.unwrap_or_default();
                let kept = (connection, kernel);
                mounted_vfs.drop_earlier_pages(&earlier.mount);
                fuse::continue_mount(parts, &path, options, kept)
            }
        };
        let handle = tokio::task::spawn_blocking(mounting).await??;
        node.mount().set_mounted(true);

        // The filesystem is mounted. Start the tasks that work beside it.
        let rescue = rescue.map(|rescue| {
            let vfs = Arc::clone(&vfs);
            let log = Arc::clone(&log);
            let locked = move || (!log.is_fenced()).then(|| locks_of(&vfs));
            (Arc::clone(&rescue), rescue.start(Box::new(locked)))
        });
        let mut scheduler = start_scheduler(node, Arc::clone(&volumes));
        if let Some((rescue, _)) = &rescue {
            let watch = RestoreWatch::new(Arc::clone(&backend) as Arc<dyn Backend>);
            node.meta().observe(Arc::clone(&watch) as Arc<dyn Observer>);
            let forecaster = RestoreForecaster::new(Arc::clone(rescue), Arc::clone(&watch) as _);
            node.mount().forecaster.get_or_init(|| forecaster);
            scheduler.spawn_boxed(watch.run(Arc::clone(rescue), Arc::clone(&volumes)));
        }

        let name = &node.store().config.name;
        let plugin = DockerPlugin::of_mount(plugin, volumes, mount, name).await;
        if let Some(docker) = docker {
            // Warn if one of Docker's local volumes has the name of a volume that Bramble offers to Docker.
            let meta = Arc::clone(node.meta());
            let found = Arc::clone(&node.mount().local_volumes);
            let is_known = move |name: &str| match meta.reader().volume(name) {
                Ok(Some(volume)) => DockerAccess::of(&volume.labels) != Some(DockerAccess::Hidden),
                _ => false,
            };
            task::spawn(local_volumes::watch(docker, is_known, found));
        }

        Ok(Self {
            plugin,
            handle,
            backend,
            log,
            scheduler,
            flusher,
            vfs,
            rescue,
        })
    }

    /// Whether the next daemon could continue this mount.
    pub(super) fn stage(&self) -> MountStage {
        if self.log.is_enabled() {
            MountStage::Continuable
        } else {
            MountStage::Served
        }
    }

    /// Returns once another process has unmounted the filesystem, or has ended its FUSE connection. `umount
    /// -f` of any bind mount does the latter, and leaves the dead mount in the kernel's list.
    pub(super) fn removed_by_others(&self) -> impl Future<Output = ()> + 'static {
        let mount = self.handle.path().to_owned();
        let has_ended = self.handle.end_check();
        async move {
            // Reads only the kernel's list of mounts, so it never waits for the filesystem. The list can lack an
            // entry while other mounts change, so one check is not enough.
            let mut missing = 0;
            while missing < 2 && !has_ended() {
                task::next_round(MOUNT_CHECK_INTERVAL).await;
                let is_gone = matches!(mount_point::is_mounted(&mount), Ok(false));
                missing = if is_gone { missing + 1 } else { 0 };
            }
            tracing::error!(mount = %mount.display(), "the filesystem was unmounted");
        }
    }

    /// The connection to the kernel, for the next daemon.
    pub(super) fn connection(&self) -> BorrowedFd<'_> {
        self.handle.connection()
    }

    /// Commits all changes, so that the next daemon has less to do.
    pub(super) async fn commit(&self) {
        match tokio::time::timeout(STOP_TIMEOUT, self.backend.sync(SyncWhat::Everything)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "cannot commit the last changes"),
            Err(_) => {
                tracing::warn!("no quorum to commit the last changes: the next daemon continues with them")
            }
        }
    }

    /// Answers Docker's last requests. Later ones wait for the next daemon.
    pub(super) async fn stop_plugin(&mut self) {
        if let Some(plugin) = self.plugin.take() {
            plugin.stop().await;
        }
    }

    /// Leaves the mount to the next daemon, with all uncommitted changes.
    pub(super) fn abandon(self) {
        // Dropping the handle would unmount the filesystem.
        std::mem::forget(self.handle);
    }

    /// Ends a [fenced](MountLog::fence) mount, and reports why.
    pub(super) async fn abort(mut self, node: &RunningNode) {
        let (cause, ino) = self.log.fenced().await;
        let mount = self.handle.path().to_owned();
        self.end_rescue().await;
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || mount_point::abort(&mount)).await {
            tracing::warn!(%error, "cannot abort the mount: it ends with this daemon");
        }

        let file = self.vfs.describe_file(ino).await;
        tracing::warn!(?file, %cause, "ending the mount, because its session has ended; the leader's log says why");
        let event = "lost its session, and mounted the filesystem again";
        node.commands().events.record(EventKind::Repair, event);

        self.stop_plugin().await;
        self.abandon();
    }

    /// Stops the rescue, and notes for the next daemon's rescue which files were locked, and whether the
    /// mount was fenced.
    async fn end_rescue(&mut self) {
        if let Some((rescue, task)) = self.rescue.take() {
            task.abort();
            rescue.note_end(locks_of(&self.vfs), self.log.is_fenced()).await;
        }
    }

    /// Unmounts, and commits all changes.
    pub(super) async fn stop(mut self, mount: &Path) {
        self.end_rescue().await;
        let Self {
            plugin,
            handle,
            backend,
            flusher,
            scheduler,
            ..
        } = self;

        drop(scheduler);
        // The plugin stops before the unmount, so that Docker gets no more paths below the mount.
        if let Some(plugin) = plugin {
            plugin.stop().await;
        }

        // The node is about to give up its leases, and the kernel would answer from its cache even on a mount
        // that has ended.
        backend.end_kernel_caching().await;
        let unmounting = tokio::task::spawn_blocking(|| handle.unmount());
        match tokio::time::timeout(STOP_TIMEOUT, unmounting).await {
            Ok(Ok(Ok(how))) => tracing::info!(?how, "unmounted"),
            Ok(Ok(Err(error))) => tracing::warn!(%error, "cannot unmount"),
            Ok(Err(error)) => tracing::warn!(%error, "cannot unmount"),
            Err(_) => tracing::warn!("unmounting timed out; detaching the mount"),
        }
        predecessor::end_mount(mount);

        // Applications can still use a mount that was only detached. Their writes would come after the last
        // commit, so they must fail.
        backend.refuse_changes();
        match tokio::time::timeout(STOP_TIMEOUT, backend.sync(SyncWhat::Everything)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot commit the last changes: what was not fsynced is lost")
            }
            Err(_) => {
                tracing::error!("no quorum to commit the last changes: what was not fsynced is lost")
            }
        }

        flusher.abort();
        backend.close();
    }
}

/// What applications have locked in this mount.
fn locks_of(vfs: &Vfs) -> MountLocks {
    MountLocks {
        inodes: vfs.locked_files(),
        process_ids: vfs.pid_file_holders(),
    }
}

fn new_rescue(
    node: &RunningNode,
    mount: &Path,
    plugin: &PluginSocket,
    volumes: Arc<Volumes>,
) -> Arc<ApplicationRescue> {
    let events = Arc::clone(&node.commands().events);
    Arc::new(ApplicationRescue::new(RescueSettings {
        node_name: node.store().config.name.clone(),
        mount_point: mount.to_owned(),
        record_directory: RUN_DIR.into(),
        is_record_in_memory: is_run_dir_in_memory(),
        // An invalid `BRAMBLE_END_PROGRAMS` counts as "no": the administrator may have set it to keep these
        // applications running.
        includes_machine: variables::ends_applications().unwrap_or(false),
        docker: plugin.docker(),
        exclusive_volumes: Box::new(move || {
            let volumes = Arc::clone(&volumes);
            Box::pin(async move {
                tokio::time::timeout(QUORUM_PATIENCE, volumes.exclusive_directories())
                    .await
                    .ok()?
                    .ok()
            })
        }),
        clock: Arc::new(SystemClock),
        shown: Arc::clone(&node.mount().lost_applications),
        report: Box::new(move |text| events.record(EventKind::Repair, text)),
    }))
}

/// Starts the background tasks of the volumes. They end when the result is dropped.
fn start_scheduler(node: &RunningNode, volumes: Arc<Volumes>) -> JoinSet<()> {
    let cluster = &node.commands().cluster;
    let leadership = Arc::clone(&cluster.leadership);
    let mut tasks = JoinSet::new();
    tasks.spawn_boxed(Arc::clone(&volumes).finish_abandoned_work());
    tasks.spawn_boxed(Arc::clone(&volumes).watch_free_space());
    let scheduler = SnapshotScheduler::new(volumes, Arc::clone(&cluster.clock), move || leadership.leads());
    tasks.spawn_boxed(scheduler.with_speed(node.schedule_speed).run());
    tasks
}

/// Restores what the predecessor's mount log records: open files and, if its session still lives, its leases,
/// locks and uncommitted changes.
///
/// The predecessor's log stays the valid one until the last step. So if this daemon is killed earlier, the
/// next one repeats the takeover from the same records.
fn take_over(
    node: &RunningNode,
    backend: &LeasedBackend,
    vfs: &Vfs,
    log: &MountLog,
    mut predecessor: Predecessor,
) -> Result<Predecessor, RunError> {
    let earlier = &mut predecessor.log;
    backend.take_over_losses(earlier);

    match (earlier.mount.session, node.continued()) {
        // The session goes on. `outcomes` says which of the predecessor's unanswered proposals the cluster
        // has applied.
        (Some(session), Some(outcomes)) => {
            for (number, outcome) in outcomes {
                earlier.mount.settle(*number, outcome.clone());
            }
            log.set_earlier_answers(earlier.mount.take_answers());
            backend
                .continue_session(session, earlier)
                .map_err(std::io::Error::other)?;
            // The locks come after `continue_session`, because the session begins without any.
            vfs.take_over(&earlier.mount);
        }
        // The session has ended between the two daemons. The mount is fenced if that has lost a change or a
        // lock, or if an application can write. A mount with only readers goes on.
        (Some(session), None) => {
            if let Some(ino) = earlier.mount.uncommitted_inode() {
                log.fence(FenceCause::LostChange, ino);
            }
            vfs.take_over(&earlier.mount);
            vfs.session_over(session);
            log.session_over(session);
        }
        // The session had ended before the predecessor did, so there are only open files to take over.
        (None, _) => vfs.take_over(&earlier.mount),
    }

    log.replace_earlier();
    Ok(predecessor)
}

fn mount_options(config: &Config) -> MountOptions {
    MountOptions {
        nosuid: config.mount_options.contains(&MountOption::Nosuid),
        nodev: config.mount_options.contains(&MountOption::Nodev),
        ..MountOptions::default()
    }
}

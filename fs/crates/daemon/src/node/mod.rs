//! Starts and stops a node: the member of the cluster, without its mount.
//!
//! [`RunningNode::start`] is the one place that connects storage, Raft, the network, the leader's work and
//! monitoring. `lifecycle.rs` calls it, and then mounts the filesystem on top. The order of its steps
//! matters:
//!
//! 1. The device is measured before anything else uses it. Then the store is opened, and repaired if need be.
//! 2. Raft and the shared parts are built (`parts.rs`), and the node answers other nodes (`serving.rs`).
//! 3. Raft runs only after the journal check: a store that was restored from an old image has forgotten its
//!    votes, and must not vote again.
//! 4. The first node founds the cluster, and a recovered one removes the others (`founding.rs`).
//! 5. The background tasks start (`background.rs`), among them the one that gets the node a session.
//!
//! The node answers requests before the filesystem is mounted. `mount_slots.rs` has the parts that the mount
//! adds later. `failure.rs` reports the first failure that ends the node. Most other files here are adapters:
//! a lower crate declares a trait for what it needs from the rest of the node, and the file implements it.

pub mod background;
pub mod backup_host;
mod chunk_device;
pub mod environment;
pub mod events;
pub mod failure;
pub mod founding;
pub mod journal_payloads;
pub mod keep_alive_stats;
mod load_watch;
pub mod monitoring;
pub mod mount_slots;
pub mod parts;
pub mod serving;
mod shutdown_drains;
mod stack_notes;
pub mod start_error;
pub mod swarm_host;
mod swarm_roles;
pub mod volume_host;
mod writers;

use std::sync::Arc;

use bramble_base::task::SpawnBoxed as _;
use bramble_cluster::backend::NodeBackend;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::journal_check::{JournalCheck, KnownJournals};
use bramble_cluster::leader::leadership::Leadership;
use bramble_cluster::leader::transfer::LeadershipTransfer;
use bramble_cluster::raft::Raft;
use bramble_cluster::server::binary::RunningBinary;
use bramble_cluster::server::meta::OpenFiles;
use bramble_cluster::session::{Outcomes, SessionKeeper, SessionState};
use bramble_data_dir::cipher;
use bramble_data_dir::layout::Store;
use bramble_data_dir::tls::Credentials;
use bramble_posix::watches::{RemoteChanges, RemoteWriters};
use bramble_status::Inspector;
use bramble_write_behind::WriteBehindOptions;
use raftstore::journal::{Journal, SpaceCondition};
use raftstore::meta::{MetaStore, NodeId};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::chunk_device::LocalChunks;
use self::environment::Environment;
use self::failure::DaemonFailure;
use self::monitoring::Monitoring;
use self::mount_slots::MountSlots;
use self::serving::ServerParts;
use self::stack_notes::StackNotes;
use self::start_error::StartError;
use self::swarm_host::SwarmHost;
use self::swarm_roles::SwarmRoles;
use self::volume_host::VolumeHost;
use self::writers::PeerWriters;
use super::control::commands::AdminCommands;
use super::offline::recovery;
use super::upkeep::stall;
use super::upkeep::storage::{Storage, StorageError};

/// What a node that stops does with its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionAtStop {
    /// The node ends it, so other nodes get its leases and locks at once.
    End,
    /// The node only falls silent, so other nodes wait until its leases have run out.
    Keep,
}

/// A node that takes part in the cluster. Its background tasks end when it is dropped.
pub struct RunningNode {
    id: NodeId,
    store: Store,
    raft: Raft,
    meta: Arc<MetaStore>,
    journal: Arc<Journal>,
    backend: Arc<NodeBackend>,
    session: Arc<SessionKeeper>,
    leadership: Arc<Leadership>,
    transfer: LeadershipTransfer,
    mount: MountSlots,
    pub(super) write_behind: WriteBehindOptions,
    /// See [`environment::Tuning::schedule_speed`].
    pub(super) schedule_speed: u32,
    volume_host: Arc<VolumeHost>,
    chunk_device: Arc<LocalChunks>,
    /// The changes of other nodes, from which the mount makes inotify events.
    pub(super) changes: Arc<RemoteChanges>,
    /// Asks other nodes about their writes, also for inotify.
    pub(super) writers: Arc<dyn RemoteWriters>,
    monitoring: Monitoring,
    commands: Arc<AdminCommands>,
    failure: watch::Sender<Option<DaemonFailure>>,
    /// Ends the two servers when it becomes true.
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

impl RunningNode {
    /// Starts the node of `store`, which is reached through `listener`.
    pub async fn start(
        mut store: Store,
        listener: std::net::TcpListener,
        environment: Environment,
    ) -> Result<Self, StartError> {
        // Open the store.
        let device = parts::measured_device(&store, &environment).await;
        let chunk_options = parts::chunk_options(&store, &*environment.tuning);
        let storage = Storage::open(&mut store, &environment.clock, chunk_options).await?;
        let level = storage
            .meta
            .reader()
            .feature_level()
            .map_err(StorageError::from)?;
        if level > environment.feature_level {
            return Err(StartError::TooOld(level));
        }

        let id = store.identity.node_id;
        Credentials::finish_save(&store.layout)?;
        let credentials = Credentials::load(&store.layout)?;
        credentials.verify(&store.layout)?;
        cipher::prefer_fastest();
        let (failure, _) = watch::channel(None);
        let mut tasks = JoinSet::new();

        // Build Raft and the parts on top of it. After `bramble recover`, Raft must find the entry that makes
        // this node the only voter in its log.
        recovery::append_takeover(&store, &storage.journal)
            .await
            .map_err(|error| StartError::Takeover(error.to_string()))?;
        let changes = Arc::new(RemoteChanges::after(storage.meta.applied_state().index()));
        storage.meta.observe(changes.clone());
        let (raft, directory, peers, handles) =
            parts::start_raft(&store, &storage, &credentials, &environment).await?;
        let shared = parts::build(&store, &storage, &environment, (raft, directory, peers), device);
        let maintenance = parts::start_maintenance(&storage, &shared, &*environment.tuning);
        let backend = parts::backend(&store, &storage, &shared, Arc::clone(&environment.mount_log));

        // An inherited mount has open files and leases already, although this daemon does not serve it yet.
        let mount = MountSlots::new(shared.session.mounted_flag());
        if let Some(earlier) = &environment.earlier {
            mount.open_files.set(Arc::clone(&earlier.open_files));
            if earlier.session.is_some() {
                mount.lease_holder.expect_leases();
            }
        }

        let ca_fingerprint = credentials.authority.fingerprint()?;
        let events = events::open(&store, &storage, &shared, ca_fingerprint);
        let monitoring = Monitoring::new(
            &store,
            &storage,
            &environment,
            &shared,
            &mount,
            &maintenance,
            &events,
        );
        let commands = Arc::new(AdminCommands {
            cluster: shared.cluster(),
            changes: shared.system_changes(),
            layout: store.layout.clone(),
            ca_fingerprint,
            events,
            drain: Arc::clone(&shared.drain),
            maintenance,
        });
        let volume_host = Arc::new(VolumeHost {
            cluster: shared.cluster(),
            session: Arc::clone(&shared.session),
            open_files: Arc::clone(&mount.open_files) as Arc<dyn OpenFiles>,
        });
        let chunk_device = Arc::new(LocalChunks {
            cluster: shared.cluster(),
            session: Arc::clone(&shared.session),
            store: Arc::clone(shared.chunks.store()),
            maintenance: Arc::clone(&shared.maintenance),
        });
        let writers = Arc::new(PeerWriters(shared.cluster()));
        let known_journals = Arc::new(KnownJournals::load(&store.layout, Arc::clone(&environment.clock)));
        let docker = environment.docker.clone();
        let stacks = docker.map(|docker| Arc::new(StackNotes::new(docker, store.layout.clone())));

        let (stop, _) = watch::channel(false);
        serving::serve(
            &mut tasks,
            &shared,
            &store,
            ServerParts {
                listener,
                credentials,
                open_files: Arc::clone(&mount.open_files),
                inspector: Arc::clone(&monitoring.inspector),
                alerts: Arc::clone(&monitoring.alerts),
                backups: Arc::clone(&monitoring.backups),
                commands: Arc::clone(&commands),
                volumes: Arc::clone(&mount.volumes),
                swarm: SwarmHost::new(
                    environment.docker.clone().map(|docker| docker as _),
                    store.config.mount.clone(),
                    store.layout.vip(),
                )
                .for_restores(stacks.clone(), Arc::clone(&mount.forecaster)),
                known_journals: Arc::clone(&known_journals),
                waiters: Arc::clone(&handles.waiters),
                binary: Arc::clone(&environment.binary) as Arc<dyn RunningBinary>,
                chunk_runtime: environment.chunk_runtime.clone(),
            },
            &stop,
        )?;

        // Raft runs once this check has passed. The next two steps need that, because they commit entries.
        let check = JournalCheck {
            cluster: shared.cluster(),
            layout: store.layout.clone(),
            listen: store.config.listen.to_string(),
            journal: Arc::clone(&shared.journal),
            known: known_journals,
        };
        failure::watch_journal(&mut tasks, check, &failure);
        founding::found_cluster(&mut store, &shared, environment.feature_level).await?;
        founding::remove_others(&mut store, &shared).await?;

        let interval = environment.housekeeping_interval;
        background::start(
            &mut tasks,
            &shared,
            &store,
            &mount.open_files,
            &backend,
            interval,
            handles,
        );
        let transfer = LeadershipTransfer::new(shared.cluster());
        tasks.spawn_boxed(stall::watch(
            Arc::clone(&shared.stall),
            Arc::clone(&shared.drain),
            transfer.clone(),
        ));
        if let Some(docker) = environment.docker.clone() {
            tasks.spawn_boxed(shutdown_drains::end_when_down(
                Arc::clone(&docker),
                Arc::clone(&monitoring.host),
            ));
            tasks.spawn_boxed(SwarmRoles::new(&shared, docker).follow_votes());
        }
        if let Some(stacks) = stacks {
            tasks.spawn_boxed(stacks.watch());
        }
        background::start_leases(&mut tasks, &shared, &mount.lease_holder);
        monitoring.start(&mut tasks, Arc::clone(&shared.clock));
        events::start(&mut tasks, &shared, &commands.events, &monitoring.inspector);
        backup_host::start(&mut tasks, &shared, &store, &mount, &monitoring.backups);
        failure::watch_failures(&mut tasks, &shared, &failure);

        Ok(Self {
            id,
            store,
            raft: shared.cluster.raft,
            meta: shared.cluster.meta,
            journal: shared.journal,
            backend,
            session: shared.session,
            leadership: shared.cluster.leadership,
            transfer,
            mount,
            write_behind: parts::write_behind_options(device, &*environment.tuning),
            schedule_speed: environment.tuning.schedule_speed(),
            volume_host,
            chunk_device,
            changes,
            writers,
            monitoring,
            commands,
            failure,
            stop,
            tasks,
        })
    }

    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    #[must_use]
    pub fn backend(&self) -> &Arc<NodeBackend> {
        &self.backend
    }

    #[must_use]
    pub fn meta(&self) -> &Arc<MetaStore> {
        &self.meta
    }

    /// Where the mount registers what it provides to the rest of the node.
    #[must_use]
    pub(super) fn mount(&self) -> &MountSlots {
        &self.mount
    }

    #[must_use]
    pub fn volume_host(&self) -> &Arc<VolumeHost> {
        &self.volume_host
    }

    pub(crate) fn chunk_device(&self) -> Arc<dyn bramble_volumes::ChunkDevice> {
        Arc::clone(&self.chunk_device) as _
    }

    #[must_use]
    pub fn inspector(&self) -> &Arc<Inspector> {
        &self.monitoring.inspector
    }

    #[must_use]
    pub fn commands(&self) -> &AdminCommands {
        &self.commands
    }

    /// The failure that ends this node, once there is one.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<DaemonFailure>> {
        self.failure.subscribe()
    }

    #[must_use]
    pub fn session_state(&self) -> watch::Receiver<SessionState> {
        self.session.state()
    }

    /// If this daemon continues the session of an earlier one: the outcomes of the proposals that the earlier
    /// daemon had sent without getting an answer.
    #[must_use]
    pub(super) fn continued(&self) -> Option<&Outcomes> {
        self.session.continued()
    }

    /// Prepares for the end of this process, after which another daemon continues its session: gives
    /// leadership to another node, and writes the counters and the metadata to the device.
    pub(super) async fn prepare_successor(&self) {
        self.transfer.step_down().await;
        let monitoring = self.monitoring.clone();
        let _ = tokio::task::spawn_blocking(move || monitoring.finish()).await;
        let meta = Arc::clone(&self.meta);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || meta.flush()).await {
            tracing::warn!(%error, "cannot flush the metadata; the next start reads it from the journal");
        }
    }

    /// Prepares for the end of this process after a fence. The next daemon mounts again, with a new session.
    /// A temporary node stays in the cluster, because that daemon will run it again.
    pub(super) async fn prepare_new_mount(self) {
        if self.store.identity.is_temporary {
            self.prepare_successor().await;
        } else {
            self.stop_with(SessionAtStop::End).await;
        }
    }

    /// Whether the device has no space for the metadata or the journal.
    #[must_use]
    pub(super) fn lacks_space(&self) -> bool {
        let space = self.journal.stats().space;
        self.meta.lacks_space() || matches!(space, SpaceCondition::NoSpace { .. })
    }

    #[cfg(test)]
    pub fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    #[cfg(test)]
    pub fn leads(&self) -> bool {
        self.leadership.leads()
    }

    /// Waits until the node has a session. The node then shows everything that the cluster had committed by
    /// that time.
    pub async fn ready(&self) -> Result<(), WireError> {
        self.session.open_session().await.map(drop)
    }

    /// Stops at once, as if the process had been killed.
    #[cfg(test)]
    pub async fn abort(mut self) {
        self.tasks.shutdown().await;
        self.leadership.leases().end();
        let _ = self.raft.shutdown().await;
        self.journal.shutdown();
        let closed = self.engine_closed();
        drop(self);
        closed.await;
    }

    /// Ends when the metadata engine has closed its files. The engine goes on merging until the node's last task has
    /// ended, and would delete the files of a successor. Only tests start a successor in the same process.
    #[cfg(test)]
    fn engine_closed(&self) -> impl Future<Output = ()> + use<> {
        let mut failure = self.meta.failure();
        let closed = async move { while failure.changed().await.is_ok() {} };
        // A test that still has a reader keeps the engine open.
        async { _ = tokio::time::timeout(std::time::Duration::from_secs(5), closed).await }
    }

    /// Stops in order, as if the process had ended.
    #[cfg(test)]
    pub async fn stop(self) {
        let closed = self.engine_closed();
        self.stop_with(SessionAtStop::End).await;
        closed.await;
    }

    /// Hands leadership over, ends or keeps the session, stops all tasks and Raft, and flushes the metadata.
    /// A temporary node also leaves the cluster, because its store in memory will be gone.
    pub(super) async fn stop_with(mut self, session: SessionAtStop) {
        self.transfer.step_down().await;
        if session == SessionAtStop::End {
            self.session.end().await;
        }
        if self.store.identity.is_temporary
            && let Err(error) = self.commands.remove_temporary().await
        {
            tracing::debug!(%error, "cannot remove this temporary node; the leader does it later");
        }

        self.stop.send_replace(true);
        self.tasks.abort_all();
        self.leadership.leases().end();
        let _ = self.raft.shutdown().await;
        while self.tasks.join_next().await.is_some() {}

        let meta = Arc::clone(&self.meta);
        let journal = Arc::clone(&self.journal);
        let monitoring = self.monitoring;
        let flushed = tokio::task::spawn_blocking(move || {
            if let Err(error) = meta.flush() {
                tracing::warn!(%error, "cannot flush the metadata; the next start reads it from the journal");
            }
            monitoring.finish();
            journal.shutdown();
        });
        let _ = flushed.await;
    }
}

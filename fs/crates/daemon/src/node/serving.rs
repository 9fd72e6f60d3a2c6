//! Starts a node's two servers.
//!
//! Other nodes connect over TCP with TLS. They reach four services: Raft, metadata (proposals, sessions and
//! leases), chunks, and the cluster's administration. The crate `cluster` implements these. The command line
//! connects to a Unix socket in the store, and `control/` answers it.

use std::path::PathBuf;
use std::sync::Arc;

use bramble_backup::BackupService;
use bramble_base::task::SpawnBoxed as _;
use bramble_cluster::client::commit_reports::CommitWaiters;
use bramble_cluster::journal_check::KnownJournals;
use bramble_cluster::server::auth::MemberAuth;
use bramble_cluster::server::binary::RunningBinary;
use bramble_cluster::server::chunk::ChunkService;
use bramble_cluster::server::cluster::ClusterService;
use bramble_cluster::server::listen::{self, Services};
use bramble_cluster::server::meta::{MetaService, MountChanges, OpenFiles};
use bramble_cluster::server::raft::RaftService;
use bramble_data_dir::layout::Store;
use bramble_data_dir::tls::Credentials;
use bramble_status::Inspector;
use bramble_status::alerts::AlertCommands;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::mount_slots::OpenFilesSlot;
use super::parts::NodeParts;
use super::start_error::StartError;
use super::swarm_host::SwarmHost;
use crate::control::admin::AdminService;
use crate::control::commands::AdminCommands;
use crate::control::socket;
use crate::control::volumes::VolumesSlot;

/// What answers other nodes and the command line, beside [`NodeParts`].
pub(crate) struct ServerParts {
    pub(crate) listener: std::net::TcpListener,
    pub(crate) credentials: Credentials,
    pub(crate) open_files: Arc<OpenFilesSlot>,
    pub(crate) inspector: Arc<Inspector>,
    pub(crate) commands: Arc<AdminCommands>,
    pub(crate) alerts: Arc<AlertCommands>,
    pub(crate) backups: Arc<BackupService>,
    pub(crate) volumes: Arc<VolumesSlot>,
    pub(crate) swarm: SwarmHost,
    /// What this node knows of the other nodes' journals. With it, they find out that their store is an old
    /// copy.
    pub(crate) known_journals: Arc<KnownJournals>,
    pub(crate) waiters: Arc<CommitWaiters>,
    pub(crate) binary: Arc<dyn RunningBinary>,
    pub(crate) chunk_runtime: Handle,
}

/// Answers other nodes and the command line until `stop` is true.
pub(crate) fn serve(
    tasks: &mut JoinSet<()>,
    shared: &NodeParts,
    store: &Store,
    parts: ServerParts,
    stop: &watch::Sender<bool>,
) -> Result<(), StartError> {
    let credentials = parts.credentials;
    let files = parts.open_files as Arc<dyn OpenFiles>;
    let inspector = Arc::clone(&parts.inspector);
    let services = Services {
        raft: RaftService::new(shared.cluster(), Arc::clone(&shared.installed)),
        meta: MetaService {
            leadership: Arc::clone(&shared.leadership),
            meta: Arc::clone(&shared.meta),
            open_files: files,
            changes: Arc::clone(&parts.volumes) as Arc<dyn MountChanges>,
            waiters: parts.waiters,
            session: Arc::clone(&shared.session),
            opens: Arc::clone(&shared.opens),
        },
        chunk: ChunkService::new(Arc::clone(&shared.chunks)),
        cluster: ClusterService::new(
            shared.cluster(),
            credentials.authority.clone(),
            store.identity.cluster_id.clone(),
            Box::new(parts.swarm),
            parts.known_journals,
            parts.binary,
            // Gives another node this node's report, for its `status`.
            Box::new(move |details| {
                let inspector = Arc::clone(&inspector);
                Box::pin(async move {
                    serde_json::to_string(&inspector.node_report_with(details).await).unwrap_or_default()
                })
            }),
        ),
    };

    // The server for other nodes.
    let unusable = |error| StartError::Listen(store.config.listen.to_string(), error);
    parts.listener.set_nonblocking(true).map_err(unusable)?;
    let listener = TcpListener::from_std(parts.listener).map_err(unusable)?;
    let auth = MemberAuth::new(Arc::clone(&shared.directory));
    let stopped = until_stopped(stop);
    let runtime = parts.chunk_runtime;
    tasks.spawn_boxed(async move {
        let served = listen::serve_peers(listener, &credentials, auth, services, runtime, stopped);
        if let Err(error) = served.await {
            tracing::error!(%error, "the server for other nodes failed");
        }
    });

    // The server for the command line.
    let admin = AdminService {
        inspector: parts.inspector,
        commands: parts.commands,
        alerts: parts.alerts,
        backups: parts.backups,
        volumes: parts.volumes,
        session: Arc::clone(&shared.session),
    };
    let path: PathBuf = store.layout.control_socket();
    let control = socket::control_socket(&path);
    let control = control.map_err(|error| StartError::Listen(path.display().to_string(), error))?;
    let stopped = until_stopped(stop);
    tasks.spawn_boxed(async move {
        if let Err(error) = socket::serve_control(control, admin, stopped).await {
            tracing::error!(%error, "the server for the command line failed");
        }
    });
    Ok(())
}

fn until_stopped(stop: &watch::Sender<bool>) -> impl Future<Output = ()> + Send + use<> {
    let mut stop = stop.subscribe();
    async move {
        let _ = stop.wait_for(|stop| *stop).await;
    }
}

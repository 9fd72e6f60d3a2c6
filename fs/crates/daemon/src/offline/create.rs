//! Creates a node's store, for `bramble init` and `bramble join`.
//!
//! [`init`] makes the first store of a new cluster, with the cluster's certificate authority. It only marks
//! the node as the founder, and the first start of the daemon commits the cluster's state.
//!
//! [`join`] needs a running node and a join token, which has a secret and the fingerprint of the authority:
//!
//! 1. It checks the configuration and the device, fetches the authority's certificate, and compares it with
//!    the fingerprint. So the secret goes only to the right cluster.
//! 2. It prepares the store, and then asks to join. That uses the token up, and returns an id and
//!    credentials.
//! 3. It completes the store, and tells the cluster whether that has worked. The cluster removes a new node
//!    that neither confirms nor starts.
//!
//! A failure leaves no store behind, because a [`NewStore`] counts only once it is committed. The exception
//! is a lost confirmation in step 3.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::human::{human_bytes, human_time};
use bramble_chunk::store::StoreOptions;
use bramble_cluster::client::joiner;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::leader::join_timers::CONFIRM_WITHIN;
use bramble_data_dir::address::{NameError, NodeAddress, SystemResolver};
use bramble_data_dir::config::{Config, ConfigError};
use bramble_data_dir::files;
use bramble_data_dir::layout::{FORMAT_VERSION, FirstToken, Identity, NewStore, StoreError};
use bramble_data_dir::listen::{ListenError, check_listen};
use bramble_data_dir::memory_dir::MemoryDir;
use bramble_data_dir::tls::{self, Authority, Credentials, KeyRequest, TlsError};
use bramble_data_dir::token::{JoinToken, hex};
use bramble_proto::{FinishJoinRequest, ForecastRequest, ForecastResponse, JoinRequest, NodeChange};
use raftstore::disk::{Disk, Space};
use raftstore::meta::{FEATURE_LEVEL, NodeId};
use raftstore::raft::Member;
use rand::TryRng;

/// Id of the first node. The state machine counts upwards from it.
pub const FIRST_NODE: NodeId = 1;
/// A new store needs at least this much free space.
const STORE_BYTES_MIN: u64 = 64 << 20;
/// How long to wait for a peer's answer.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the forecast of a join's effects.
const FORECAST_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node could not be created.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(
        "the device that holds {path} has {} left, and a store needs at least {}: free some space, or choose another --store",
        human_bytes(*available_bytes),
        human_bytes(STORE_BYTES_MIN)
    )]
    Full { path: PathBuf, available_bytes: u64 },
    #[error("the operating system has no random numbers: {0}")]
    Random(String),
    /// The cluster refused, or could not be reached.
    #[error("{0}")]
    Refused(String),
    /// The cluster refused for now. Nothing has changed, and the token is still valid.
    #[error("the cluster cannot accept the node now: {0}")]
    NotYet(String),
    /// The cluster has accepted the node, but its store could not be written.
    #[error("{0}. The token is used up: `bramble token` prints another one")]
    NotStored(Box<CreateError>),
    #[error(
        "the store is complete, but the cluster has not confirmed the join: {0}. Start this node within {time}. After that \
         the cluster may have removed it: then delete the store, and join with a new token",
        time = human_time(CONFIRM_WITHIN.as_secs())
    )]
    Unconfirmed(WireError),
}

/// Creates the first node of a new cluster on `disk`. Returns the first join token.
pub fn init(
    disk: Arc<dyn Disk>,
    store: &Path,
    config: &Config,
    token_valid: Duration,
) -> Result<JoinToken, CreateError> {
    config.validate()?;
    check_listen(&config.listen)?;
    check_free_space(&*disk, store)?;

    let new = NewStore::prepare(disk, store)?;
    let cluster_id = random_hex()?;
    let authority = Authority::create(&cluster_id)?;
    let token =
        JoinToken::generate(authority.fingerprint()?).map_err(|e| CreateError::Random(e.to_string()))?;
    Credentials::issue(&authority, &config.name, FIRST_NODE)?.save(new.layout())?;

    let identity = Identity {
        format_version: FORMAT_VERSION,
        cluster_id,
        node_id: FIRST_NODE,
        founder: true,
        first_token: Some(FirstToken {
            hash: token.hash(),
            valid_s: token_valid.as_secs(),
        }),
        started: false,
        takeover: None,
        is_temporary: false,
    };
    let member = Member {
        name: config.name.clone(),
        listen: config.listen.to_string(),
    };
    new.commit(config, &identity, &[(FIRST_NODE, member)])?;
    Ok(token)
}

/// Creates another node on `disk`, in the cluster of `peer`. Returns the new node's id.
pub async fn join(
    disk: Arc<dyn Disk>,
    store: &Path,
    config: &Config,
    peer: &NodeAddress,
    token: &JoinToken,
) -> Result<NodeId, CreateError> {
    JoinAttempt::begin(disk, store, config, peer, token)
        .await?
        .join(None)
        .await
}

/// A machine that has found its cluster, and has changed nothing yet. The command can show a forecast before
/// it goes on.
pub struct JoinAttempt<'a> {
    disk: Arc<dyn Disk>,
    store: &'a Path,
    config: &'a Config,
    peer: SocketAddr,
    token: &'a JoinToken,
    space: Option<Space>,
    authority_pem: String,
}

impl<'a> JoinAttempt<'a> {
    /// Makes all checks that need no change, and verifies that `peer` belongs to the token's cluster.
    pub async fn begin(
        disk: Arc<dyn Disk>,
        store: &'a Path,
        config: &'a Config,
        peer: &NodeAddress,
        token: &'a JoinToken,
    ) -> Result<Self, CreateError> {
        config.validate()?;
        let listen = if MemoryDir::of(store).is_in_use() {
            // A temporary node runs here, because the device has failed. It already listens on this address,
            // so a test would find it taken. Its daemon will use the new store.
            config.listen.resolve(&SystemResolver)?
        } else {
            check_listen(&config.listen)?
        };

        let peer = peer.resolve(&SystemResolver)?;
        let space = check_free_space(&*disk, store)?;
        if peer == listen {
            return Err(CreateError::Refused(
                "--peer and --listen are the same: --peer is the address of a node that runs already".into(),
            ));
        }
        if listen.ip().is_loopback() && !peer.ip().is_loopback() {
            return Err(CreateError::Refused(format!(
                "other machines cannot reach this node at {listen}: give an address of this machine in their network with --listen"
            )));
        }

        let authority_pem = tls::fetch_authority(peer, token.ca_fingerprint, PEER_TIMEOUT).await?;
        Ok(Self {
            disk,
            store,
            config,
            peer,
            token,
            space,
            authority_pem,
        })
    }

    /// Asks what the join would do to space and safety. `None` after any failure, because the join itself
    /// will report what is wrong.
    pub async fn forecast(&self, keeps_data: Option<bool>) -> Option<ForecastResponse> {
        let request = ForecastRequest {
            change: NodeChange::Join.into(),
            node: self.config.name.clone(),
            keeps_data,
            token_secret: self.token.secret.clone(),
            free_bytes: space_for_chunks(self.space, self.config.limits.reserve_percent),
        };
        let answer = joiner::forecast(self.peer, tls::joiner_config(&self.authority_pem), request);
        tokio::time::timeout(FORECAST_TIMEOUT, answer).await.ok()?.ok()
    }

    /// Joins, and returns the new node's id. `keeps_data` says whether the node stores chunks. With `None` it
    /// does, unless it replaces a node that did not.
    pub async fn join(self, keeps_data: Option<bool>) -> Result<NodeId, CreateError> {
        let peer = self.peer;
        let refused = |error: WireError| match error {
            WireError::NotNow(why) => CreateError::NotYet(why),
            error => CreateError::Refused(explain(&error, peer)),
        };
        let Self {
            disk,
            store,
            config,
            token,
            space,
            authority_pem,
            ..
        } = self;

        // The store is prepared before the token is used up. So most local problems show while the token is
        // still valid.
        let new = NewStore::prepare(disk, store)?;
        let request = KeyRequest::create(&config.name)?;
        let call = JoinRequest {
            token_secret: token.secret.clone(),
            name: config.name.clone(),
            listen: config.listen.to_string(),
            csr_pem: request.request_pem,
            format_version: FORMAT_VERSION,
            feature_level: FEATURE_LEVEL,
            free_bytes: space_for_chunks(space, config.limits.reserve_percent),
            capacity_bytes: space.map_or(0, |space| space.capacity_bytes),
            keeps_data,
        };
        let response = joiner::join(peer, tls::joiner_config(&authority_pem), call)
            .await
            .map_err(refused)?;

        let authority = Authority {
            certificate_pem: response.ca_certificate_pem,
            key_pem: response.ca_key_pem,
        };
        let credentials = Credentials {
            authority,
            certificate_pem: response.certificate_pem,
            key_pem: request.key_pem,
        };
        let identity = Identity {
            format_version: FORMAT_VERSION,
            cluster_id: response.cluster_id,
            node_id: response.node_id,
            founder: false,
            first_token: None,
            started: false,
            takeover: None,
            is_temporary: false,
        };
        let members = response.members.into_iter().map(|member| {
            (
                member.node_id,
                Member {
                    name: member.name,
                    listen: member.listen,
                },
            )
        });

        // A failure is returned only after the cluster has heard of it, so that it can remove the node at
        // once.
        let stored = credentials.save(new.layout()).map_err(CreateError::from);
        let stored = stored.and_then(|()| Ok(new.commit(config, &identity, &members.collect::<Vec<_>>())?));
        let node_id = response.node_id;
        let failed = stored.is_err();
        let mut finished = Ok(());
        if response.is_pending {
            finished = joiner::finish(
                peer,
                credentials.client_config(),
                FinishJoinRequest { node_id, failed },
            )
            .await;
        }

        stored.map_err(|error| CreateError::NotStored(Box::new(error)))?;
        // The store stays even after this error: the confirmation may have arrived, and only its answer was
        // lost.
        finished.map_err(CreateError::Unconfirmed)?;
        Ok(node_id)
    }
}

/// The message for a failed request to join.
fn explain(error: &WireError, peer: SocketAddr) -> String {
    match error {
        WireError::Refused(why) => format!("the cluster refuses: {why}"),
        WireError::Unreachable(why) => TlsError::Unreachable(peer, why.clone()).to_string(),
        WireError::Unknown(why) => format!(
            "the cluster could not accept the node: {why}. Repeat the command with a new token. If `bramble status` there \
             lists this node, the next join with the same name replaces that entry"
        ),
        error => format!("the cluster refuses: {error}"),
    }
}

/// Checks that the device has space for a store. Returns that space, or `None` if the device does not report
/// it.
fn check_free_space(disk: &dyn Disk, store: &Path) -> Result<Option<Space>, CreateError> {
    // `NewStore::prepare` reports a missing parent directory.
    let Ok(space) = disk.space(files::parent(store)) else {
        return Ok(None);
    };
    if space.available_bytes < STORE_BYTES_MIN {
        return Err(CreateError::Full {
            path: store.to_owned(),
            available_bytes: space.available_bytes,
        });
    }
    Ok(Some(space))
}

/// The free space for chunks, for the join request. In that request 0 means unknown, so a full device reports
/// one byte.
fn space_for_chunks(space: Option<Space>, reserve_percent: u8) -> u64 {
    space.map_or(0, |space| {
        StoreOptions {
            reserve_percent,
            ..StoreOptions::default()
        }
        .free_space(space, 0, false)
        .free_bytes()
        .max(1)
    })
}

fn random_hex() -> Result<String, CreateError> {
    let mut bytes = [0; 16];
    rand::rngs::SysRng
        .try_fill_bytes(&mut bytes)
        .map_err(|error| CreateError::Random(error.to_string()))?;
    Ok(hex(&bytes))
}

//! Opens what a node keeps on its device: the journal, the metadata and the chunks. Repairs damage with the
//! help of the other nodes.
//!
//! [`Storage::open`] runs at each start, before Raft. The two repairs differ in what the node has lost:
//!
//! - The metadata can be derived from the log. If it is damaged, the node replays its journal if that is
//!   still complete, or else fetches a Raft snapshot from another node. It keeps its id.
//! - The journal holds the node's votes and the entries that it has acknowledged. If it is damaged, missing
//!   or an old copy, or has twice refused the same write, the node can no longer keep those promises. So it
//!   *rejoins*: it gets a new id from the leader, and starts with an empty journal and empty metadata.
//!
//! Damaged chunks are repaired later, while the node runs. These rules hold throughout:
//!
//! - The journal is given up only after the cluster has granted the new id. It is moved to `damaged-N`, not
//!   deleted.
//! - A fetched snapshot must include every entry that this node has purged, so that no gap remains before its
//!   log.
//! - Each repair of damage is counted first (`repairs.rs`), and a device that needs too many is refused.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bramble_chunk::store::{ChunkStore, StoreIdentity as ChunkStoreIdentity, StoreOptions};
use bramble_cluster::client::calls::CallError;
use bramble_cluster::client::peers::{Lane, MESSAGE_BYTES_MAX, Peers};
use bramble_cluster::client::snapshot_frames;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::journal_check;
use bramble_data_dir::config::Config;
use bramble_data_dir::layout::{self, Store, StoreError};
use bramble_data_dir::tls::{Credentials, TlsError};
use bramble_proto::raft_client::RaftClient;
use bramble_proto::{FetchSnapshotRequest, RejoinRequest};
use raftstore::clock::Clock;
use raftstore::journal::{Journal, JournalError, JournalOptions, Recovery, StoreIdentity};
use raftstore::kv::{EngineOptions, KvError, StoreOptions as MetaOptions};
use raftstore::meta::{DamagedStore, MetaStore, NodeId, OpenedStore};
use raftstore::raft::Member;
use raftstore::snapshot;
use tokio_stream::StreamExt as _;

use super::failed_writes;
use super::repairs::{RepairError, Repairs};
use super::reserve::SpaceReserve;

/// The engine's write buffer has one of this many sizes, between two thirds of its limit and the limit.
const BUFFER_SIZES: u64 = 8;

/// How long a node asks the others for help with a repair.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(90);
/// Pause between two attempts.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that is silent for this time is skipped.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a store cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Kv(#[from] KvError),
    #[error("the chunk store: {0}")]
    Chunks(String),
    #[error(transparent)]
    Repair(#[from] RepairError),
    /// A temporary node, which has its store in memory, would have to rejoin.
    #[error("the store in memory cannot be used: {0}")]
    TemporaryLost(String),
    #[error(
        "{0}. This is the only node of its cluster, so there is no other to rebuild it from: copy the files out with \
         `bramble export`, and make a new cluster with `bramble init`"
    )]
    NoPeers(String),
    #[error(
        "{0}. This node was removed from the cluster, or another machine has replaced it: to use this machine again, move \
         its store away and let it join"
    )]
    Removed(String),
    #[error(
        "{damage}. It can be rebuilt from the other nodes, but none of them could do that yet ({why}): start them, \
         then start this one again. If they have no majority without this one, and cannot be repaired, restart the cluster \
         from the best store that is left: `bramble recover`"
    )]
    NoHelp {
        damage: String,
        /// Why the other nodes could not help.
        why: String,
    },
}

/// Why another node has not supplied a usable snapshot.
#[derive(Debug, thiserror::Error)]
enum PullError {
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("no answer in time")]
    Silent,
    #[error("it stopped sending its metadata")]
    Stalled,
    #[error(transparent)]
    Kv(#[from] KvError),
    #[error(transparent)]
    Snapshot(#[from] snapshot::SnapshotError),
    #[error("its state ends at entry {0}, before this node's log begins")]
    TooOld(u64),
}

/// The open parts of a store.
pub struct Storage {
    pub journal: Arc<Journal>,
    pub meta: Arc<MetaStore>,
    pub chunks: Arc<ChunkStore>,
    /// Describes the repairs, for `status`.
    pub warnings: Vec<String>,
}

impl Storage {
    /// Opens all parts of `store`. If one is damaged, the repair may take a while.
    pub async fn open(
        store: &mut Store,
        clock: &Arc<dyn Clock>,
        chunk_options: StoreOptions,
    ) -> Result<Self, StorageError> {
        let mut warnings = Vec::new();
        let reserve = SpaceReserve::new(&store.layout);
        reserve.release_if_full();
        // No other process fills a store in memory, and its reserve would only take memory.
        if !store.identity.is_temporary {
            reserve.create();
        }

        // The last daemon may have found that the journal must go: it is an old copy, or cannot be written.
        if let Some(why) = journal_check::outdated(&store.layout) {
            tracing::error!(
                why,
                "this node discards its journal and metadata, and rejoins the cluster"
            );
            rejoin(store, &why).await?;
            warnings.push(format!("the journal was replaced: {why}"));
        }
        if let Some(why) = failed_writes::repeated_in_journal(&store.layout) {
            warnings.extend(replace_unwritable(store, clock, &why).await?);
        }

        let (journal, recovery) = match open_journal(store, clock) {
            Ok(opened) => opened,
            Err(error @ (JournalError::Damaged { .. } | JournalError::Missing(_))) => {
                tracing::error!(%error, "cannot use the journal; this node discards it and rejoins the cluster");
                // The repair is recorded before the rejoin, so that a device that refuses all writes fails
                // here, and does not cost the node its id.
                let damage = format!("the journal: {error}");
                Repairs::new(&store.layout, &**clock).begin(&damage)?;
                rejoin(store, &error.to_string()).await?;
                Repairs::new(&store.layout, &**clock).finish()?;
                warnings.push(format!("the journal was rebuilt: {error}"));
                open_journal(store, clock)?
            }
            Err(error) => return Err(error.into()),
        };

        // From now on, a missing journal means damage, and not a new node.
        if !store.identity.started {
            store.identity.started = true;
            store.identity.save(&store.layout)?;
        }

        let purged = recovery.last_purged.as_ref().map_or(0, |id| id.index);
        let meta = match open_meta(store, purged)? {
            OpenedStore::Ready(meta) => meta,
            OpenedStore::Damaged(damaged) => {
                let why = damaged.why().to_string();
                tracing::error!(why, "the metadata is damaged; rebuilding it from other nodes");
                warnings.push(format!("the metadata was rebuilt: {why}"));
                let repairs = Repairs::new(&store.layout, &**clock);
                repairs.begin(&format!("the metadata: {why}"))?;
                let meta = rebuild_meta(store, damaged, purged).await?;
                repairs.finish()?;
                drop_conflicting_tail(&journal, &meta).await?;
                meta
            }
        };

        let chunks = ChunkStore::open(
            Arc::clone(store.layout.disk()),
            &store.layout.chunks(),
            ChunkStoreIdentity::of_cluster(&store.identity.cluster_id),
            chunk_options,
        );
        let chunks = chunks.map_err(|error| StorageError::Chunks(error.to_string()))?;
        Ok(Self {
            journal,
            meta: Arc::new(meta),
            chunks: Arc::new(chunks),
            warnings,
        })
    }
}

/// Replaces a journal that can be read but not written. Returns a warning that says so. If no other node can
/// help, this node continues with the old journal, because the others may need its vote for a majority.
async fn replace_unwritable(
    store: &mut Store,
    clock: &Arc<dyn Clock>,
    why: &str,
) -> Result<Option<String>, StorageError> {
    let damage = format!("the device failed twice to {why}");
    tracing::error!(
        damage,
        "this node discards its journal and metadata, and rejoins the cluster"
    );

    let layout = store.layout.clone();
    let repairs = Repairs::new(&layout, &**clock);
    repairs.begin(&format!("the journal: {damage}"))?;
    match rejoin(store, &damage).await {
        Ok(()) => {
            repairs.finish()?;
            Ok(Some(format!("the journal was replaced: {damage}")))
        }
        Err(error @ (StorageError::NoPeers(_) | StorageError::Removed(_) | StorageError::NoHelp { .. })) => {
            tracing::warn!(%error, "no other node can help; continuing with the old journal");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn open_journal(store: &Store, clock: &Arc<dyn Clock>) -> Result<(Arc<Journal>, Recovery), JournalError> {
    let identity = &store.identity;
    let limits = &store.config.limits;
    // The configuration has bytes, and the journal counts segments.
    let segments =
        |bytes: u64| usize::try_from(bytes / limits.journal_segment_bytes.max(1)).unwrap_or(usize::MAX);
    let segments_max = segments(limits.journal_bytes_max);
    let ready = segments(limits.journal_ready_bytes).min(segments_max);
    let defaults = JournalOptions::default();
    let options = JournalOptions {
        segment_bytes: limits.journal_segment_bytes,
        segments_min: ready,
        segments_max,
        free_segments_max: ready.max(defaults.free_segments_max),
        must_exist: identity.started,
        cache_bytes_max: 2 << 20,
        ..defaults
    };

    let store_identity = StoreIdentity {
        cluster_id: identity.cluster_id.clone(),
        node_id: identity.node_id,
    };
    let disk = Arc::clone(store.layout.disk());
    let clock = Arc::clone(clock);
    Journal::open(disk, clock, store.layout.journal(), store_identity, options)
}

/// Options for the metadata store in `root`.
pub fn meta_options(config: &Config, root: PathBuf) -> MetaOptions {
    let limits = &config.limits;
    MetaOptions {
        kind: config.engine,
        engine: EngineOptions {
            write_buffer_bytes_max: limits.engine_buffer_bytes_max,
            cache_bytes_max: limits.engine_cache_bytes_max,
            ..EngineOptions::default()
        },
        ..MetaOptions::new(root)
    }
}

/// The options for this node's metadata, with a write buffer whose size depends on the node's id.
///
/// All nodes apply the same changes, so equal buffers would fill up and be flushed at the same moment. With
/// different sizes, the nodes seldom flush together, and a majority stays fast.
fn own_meta_options(store: &Store) -> MetaOptions {
    let mut options = meta_options(&store.config, store.layout.meta());
    // The factor 3 gives consecutive ids sizes that are far apart: 0, 3, 6, 1 ... steps below the limit.
    let steps = store.identity.node_id.wrapping_sub(1) % BUFFER_SIZES * 3 % BUFFER_SIZES;
    options.engine.write_buffer_bytes_max -=
        options.engine.write_buffer_bytes_max / (3 * BUFFER_SIZES) * steps;
    options
}

/// Opens the metadata. It counts as damaged if it lacks an entry up to `purged`, the last one that the log no
/// longer has (0 if none).
fn open_meta(store: &Store, purged: u64) -> Result<OpenedStore, StorageError> {
    let open = || MetaStore::open_or_damaged(Arc::clone(store.layout.disk()), own_meta_options(store));
    let opened = match open() {
        // The metadata's directory itself is damaged, so the repair must begin with an empty one.
        Err(error @ KvError::Damaged(_)) => {
            tracing::error!(%error, "cannot open the metadata");
            set_aside(store, &[store.layout.meta()])?;
            open()?
        }
        opened => opened?,
    };
    Ok(match opened {
        OpenedStore::Ready(meta) => meta.require_applied(purged),
        damaged @ OpenedStore::Damaged(_) => damaged,
    })
}

/// Rebuilds the metadata: from this node's journal if that is complete, and otherwise from another node's
/// snapshot.
async fn rebuild_meta(store: &Store, damaged: DamagedStore, purged: u64) -> Result<MetaStore, StorageError> {
    let why = damaged.why().to_string();
    if purged == 0 {
        // Raft applies the whole log again to empty metadata.
        drop(damaged);
        set_aside(store, &[store.layout.meta()])?;
        return Ok(MetaStore::open(
            Arc::clone(store.layout.disk()),
            own_meta_options(store),
        )?);
    }

    let (peers, others) = other_members(store)?;
    if others.is_empty() {
        return use_readable(damaged, purged).ok_or(StorageError::NoPeers(why));
    }

    let mut last_error = String::new();
    let pull = async {
        loop {
            for Member { name, listen } in &others {
                match pull_snapshot(&peers, listen, &damaged, purged).await {
                    Ok(received) => return received,
                    Err(error) => last_error = format!("{name}: {error}"),
                }
            }
            tracing::warn!(last_error, "waiting for another node to send its metadata");
            tokio::time::sleep(REPAIR_INTERVAL).await;
        }
    };

    match tokio::time::timeout(REPAIR_TIMEOUT, pull).await {
        Ok(received) => Ok(damaged.replace_with(received)?),
        Err(_) => use_readable(damaged, purged).ok_or(StorageError::NoHelp {
            damage: why,
            why: last_error,
        }),
    }
}

/// Uses the metadata as it is, if all of it can be read. No other node has sent a better copy, and possibly
/// they all wait for one.
fn use_readable(damaged: DamagedStore, purged: u64) -> Option<MetaStore> {
    match damaged.use_if_readable(purged) {
        Ok(meta) => {
            tracing::warn!("no other node can help, but the metadata is readable; using it");
            Some(meta)
        }
        Err(error) => {
            tracing::error!(%error, "cannot read the metadata");
            None
        }
    }
}

/// Drops the end of the log if it conflicts with the rebuilt metadata. Such entries come from an earlier
/// leader and were never committed, and the metadata contains other entries at their indexes.
async fn drop_conflicting_tail(journal: &Journal, meta: &MetaStore) -> Result<(), StorageError> {
    let Some(reached) = meta.applied_state().last else {
        return Ok(());
    };
    let index = reached.index;
    let here = journal.read(index..index + 1, usize::MAX).await?;
    if here
        .first()
        .is_some_and(|entry| entry.log_id.index == index && entry.log_id != reached)
    {
        tracing::warn!(index, "dropping log entries that the cluster did not commit");
        journal.truncate_after(index.checked_sub(1)).await?;
    }
    Ok(())
}

/// Fetches the metadata of the node at `listen`, and stores it beside the `damaged` one. It must include the
/// entry `purged`.
async fn pull_snapshot(
    peers: &Peers,
    listen: &str,
    damaged: &DamagedStore,
    purged: u64,
) -> Result<snapshot::ReceivedSnapshot, PullError> {
    let channel = peers.channel(listen, Lane::Bulk)?;
    let mut client = RaftClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let call = client.fetch_snapshot(FetchSnapshotRequest {});
    let response = tokio::time::timeout(PEER_TIMEOUT, call)
        .await
        .map_err(|_| PullError::Silent)?;

    let frames = snapshot_frames::served(response.map_err(WireError::from)?.into_inner());
    let frames = frames.timeout(PEER_TIMEOUT).map(|frame| match frame {
        Ok(frame) => frame.map_err(PullError::Wire),
        Err(_) => Err(PullError::Stalled),
    });
    let receiver = damaged.receiver()?;
    let received = snapshot::receive(receiver, frames).await?;

    let reaches = received.meta().last_log_id.as_ref().map_or(0, |id| id.index);
    if reaches < purged {
        return Err(PullError::TooOld(reaches));
    }
    Ok(received)
}

/// Lets this node rejoin under a new id, with an empty journal. The old journal held the votes and
/// acknowledgements of the old id, so nobody may use that id again. The chunks stay, because they belong to
/// the cluster.
async fn rejoin(store: &mut Store, damage: &str) -> Result<(), StorageError> {
    if store.identity.is_temporary {
        // A temporary node only stands in for a node with a failed device, and has the same name. A rejoin
        // would replace that original node.
        return Err(StorageError::TemporaryLost(damage.to_owned()));
    }
    let (peers, others) = other_members(store)?;
    if others.is_empty() {
        return Err(StorageError::NoPeers(damage.to_owned()));
    }

    let request = RejoinRequest {
        node_id: store.identity.node_id,
        reason: damage.to_owned(),
        name: store.config.name.clone(),
    };
    let mut last_error = String::new();
    let ask = async {
        loop {
            for Member { name, listen } in &others {
                let call = peers.call_leader(request.node_id, listen, PEER_TIMEOUT, request.clone());
                last_error = match call.await {
                    Ok(response) => return Ok(response.node_id),
                    Err(CallError::Failed(error @ (WireError::Removed | WireError::Refused(_)))) => {
                        return Err(error);
                    }
                    Err(error) => format!("{name}: {error}"),
                };
            }
            tracing::warn!(last_error, "waiting for the cluster to take this node back");
            tokio::time::sleep(REPAIR_INTERVAL).await;
        }
    };

    let no_help = |why: String| StorageError::NoHelp {
        damage: damage.to_owned(),
        why,
    };
    let node_id: NodeId = match tokio::time::timeout(REPAIR_TIMEOUT, ask).await {
        Ok(Ok(node_id)) => node_id,
        Ok(Err(WireError::Removed)) => return Err(StorageError::Removed(damage.to_owned())),
        Ok(Err(error)) => return Err(no_help(error.to_string())),
        Err(_) => return Err(no_help(last_error)),
    };

    // The cluster has retired the old id. The new one needs its own certificate, and an empty journal.
    let old = Credentials::load(&store.layout)?;
    set_aside(store, &[store.layout.journal(), store.layout.meta()])?;
    Credentials::issue(&old.authority, &store.config.name, node_id)?.save(&store.layout)?;
    store.identity.node_id = node_id;
    store.identity.started = false;
    store.identity.save(&store.layout)?;
    tracing::warn!(
        node_id,
        "this node has rejoined under a new id; copying the metadata from other nodes"
    );
    Ok(())
}

/// The other members from the last saved list, and connections to them.
fn other_members(store: &Store) -> Result<(Peers, Vec<Member>), StorageError> {
    let peers = Peers::new(Credentials::load(&store.layout)?.client_config());
    let members = layout::load_members(&store.layout);
    let others = members
        .into_iter()
        .filter(|(id, _)| *id != store.identity.node_id);
    Ok((peers, others.map(|(_, member)| member).collect()))
}

/// Moves damaged directories to `damaged-N`, so that they can be examined.
fn set_aside(store: &Store, dirs: &[PathBuf]) -> Result<(), StoreError> {
    let disk = store.layout.disk();
    let root = store.layout.root();
    let names = disk.list(root).map_err(|error| StoreError::io(root, error))?;
    let free = (1_u32..)
        .map(|n| format!("damaged-{n}"))
        .find(|name| !names.contains(name));
    let Some(aside) = free.map(|name| root.join(name)) else {
        return Ok(());
    };

    disk.create_dir_all(&aside)
        .map_err(|error| StoreError::io(&aside, error))?;
    for dir in dirs.iter().filter(|dir| disk.list(dir).is_ok()) {
        let target = aside.join(dir.file_name().unwrap_or_default());
        disk.rename(dir, &target)
            .map_err(|error| StoreError::io(dir, error))?;
    }

    tracing::warn!(place = %aside.display(), "moved damaged data aside; delete it once you no longer need it");
    disk.sync_dir(root).map_err(|error| StoreError::io(root, error))
}

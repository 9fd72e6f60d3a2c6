//! Opens what a blackout would leave of each store, and checks the stores without their daemons.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bramble_chunk::store::{self, ChunkStore};
use bramble_data_dir::layout::{Identity, Layout};
use raftstore::clock::SystemClock;
use raftstore::journal::{self, Journal, JournalOptions};
use raftstore::kv::{self, EngineKind};
use raftstore::meta::testing::broken_rules;
use raftstore::meta::{ChunkId, MetaStore};

use crate::cluster::{Cluster, JOURNAL_SEGMENT_BYTES};
use crate::injector::pick;
use crate::node::{Node, STORE_PATH};
use crate::os::HostId;
use crate::promises::{self, ChunkHistory};
use crate::report::Report;

/// A copy of a store after a power cut.
pub struct CrashedStore {
    pub host: HostId,
    layout: Layout,
}

impl CrashedStore {
    pub fn of(node: &Node) -> Self {
        let disk = node.device.contents().crash(pick(0..u64::MAX));
        disk.set_capacity_bytes(u64::MAX / 1024);
        Self {
            host: node.host,
            layout: Layout::new(Arc::new(disk), Path::new(STORE_PATH)),
        }
    }

    fn opened<T>(&self, result: Result<T, impl std::fmt::Display>) -> T {
        result.unwrap_or_else(|error| {
            panic!(
                "invariant 1: a power cut would damage the store of node{}: {error}",
                self.host
            )
        })
    }

    pub fn journal(&self) -> Arc<Journal> {
        let Identity {
            cluster_id, node_id, ..
        } = self.opened(Identity::load(&self.layout));
        let options = JournalOptions {
            segment_bytes: JOURNAL_SEGMENT_BYTES,
            must_exist: true,
            ..JournalOptions::default()
        };
        let (disk, store_identity) = (
            self.layout.disk().clone(),
            journal::StoreIdentity { cluster_id, node_id },
        );
        self.opened(Journal::open(
            disk,
            Arc::new(SystemClock),
            self.layout.journal(),
            store_identity,
            options,
        ))
        .0
    }

    pub fn chunks(&self) -> ChunkStore {
        let store_identity =
            store::StoreIdentity::of_cluster(&self.opened(Identity::load(&self.layout)).cluster_id);
        let (disk, options) = (self.layout.disk().clone(), store::StoreOptions::default());
        self.opened(ChunkStore::open(
            disk,
            &self.layout.chunks(),
            store_identity,
            options,
        ))
    }

    /// As the engine has flushed it.
    pub fn meta(&self) -> MetaStore {
        let options = kv::StoreOptions {
            kind: EngineKind::Memory,
            ..kv::StoreOptions::new(self.layout.meta())
        };
        self.opened(MetaStore::open(self.layout.disk().clone(), options))
    }

    fn replay(&self) -> ReplayedStore {
        let (journal, meta) = (self.journal(), self.meta());
        let next = meta.applied_state().last.map_or(0, |last| last.index + 1);
        assert!(
            journal.ends().0.is_none_or(|purged| purged.index < next),
            "invariant 12: node{} has purged the entry {next}, which its metadata lacks",
            self.host
        );
        let entries = self.opened(futures::executor::block_on(
            journal.read(next..u64::MAX, usize::MAX),
        ));
        self.opened(meta.apply(&entries));
        // The journal offers only the payloads of committed entries, and learns of a commit late.
        let committed = journal.committed().map_or(0, |last| last.index);
        journal.ends().1.inspect(|last| journal.note_committed(*last));
        ReplayedStore {
            host: self.host,
            committed,
            journal,
            meta,
            chunks: self.chunks(),
        }
    }
}

/// Its metadata has all entries of its journal.
struct ReplayedStore {
    host: HostId,
    /// The last index that the node knew to be committed.
    committed: u64,
    journal: Arc<Journal>,
    meta: MetaStore,
    chunks: ChunkStore,
}

impl ReplayedStore {
    /// A dropped chunk stays in its pack for a while.
    fn has_dropped(&self, known: ChunkHistory) -> bool {
        known.dropped_by & (1 << self.host) != 0
    }

    fn has_damaged(&self, id: ChunkId, known: ChunkHistory) -> bool {
        let is_bad =
            self.chunks.contains(id) && !self.has_dropped(known) && self.chunks.read_device(id).is_err();
        // No scrub reads a dropped copy, and a start finds it again.
        is_bad && known.once_dropped_by & (1 << self.host) == 0
    }

    fn has(&self, id: ChunkId, known: ChunkHistory) -> bool {
        (self.chunks.is_good(id) && !self.has_dropped(known))
            || id
                .payload_index()
                .is_some_and(|index| self.journal.has_payload(index))
    }
}

fn compare_metadata(stores: &[ReplayedStore], report: &mut Report) {
    let mut states = BTreeMap::new();
    for store in stores {
        let last = store.meta.applied_state().last;
        // The first frame describes the log.
        let rows = Vec::from_iter(store.meta.view().unwrap().sender().skip(1).map(Result::unwrap));
        if let Some(other) = states.insert(last, rows.clone()) {
            assert!(
                other == rows,
                "invariant 7: node{} differs from another node at {last:?}",
                store.host
            );
            report.compared_checksums += 1;
        }
    }
}

/// Returns an error if a chunk has too few copies. All other findings fail the run.
pub fn check_stores(cluster: &Cluster, report: &mut Report) -> Result<(), String> {
    let crashed = Vec::from_iter(cluster.nodes.iter().map(|node| CrashedStore::of(node)));
    let ledger = promises::ledger();
    let stores = Vec::from_iter(crashed.iter().map(CrashedStore::replay));
    compare_metadata(&stores, report);
    let newest = stores
        .iter()
        .max_by_key(|store| store.meta.applied_state().last)
        .unwrap();
    let reader = newest.meta.reader();
    let broken = broken_rules(&reader).unwrap();
    assert!(
        broken.is_empty(),
        "a recount finds this in the metadata of node{}: {broken:?}",
        newest.host
    );

    let payloads = reader
        .live_payloads(0, usize::MAX)
        .unwrap()
        .into_iter()
        .map(|payload| payload.log_index);
    let payloads = payloads
        .filter(|index| *index <= newest.committed)
        .map(ChunkId::payload);
    for id in reader
        .chunks(None, usize::MAX)
        .unwrap()
        .into_iter()
        .chain(payloads)
    {
        let known = ledger.get(&id).copied().unwrap_or_default();
        assert!(
            !known.is_dead,
            "invariant 12: a node has dropped the chunk {id}, which a file uses"
        );
        if let Some(store) = stores.iter().find(|store| store.has_damaged(id, known)) {
            return Err(format!(
                "invariant 8: node{} keeps a damaged copy of the chunk {id}",
                store.host
            ));
        }
        let holders = Vec::from_iter(
            stores
                .iter()
                .filter(|store| store.has(id, known))
                .map(|store| store.host),
        );
        if holders.len() < cluster.synced_copies_min() {
            return Err(format!(
                "invariant 2: only the nodes {holders:?} have the chunk {id}"
            ));
        }
    }
    report.count("audits of all stores");
    Ok(())
}

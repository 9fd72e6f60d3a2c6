//! Checks each node's promises by themselves, because the copies of other nodes hide a broken one.
//!
//! A daemon logs each acknowledgement and each dropped chunk with the field `promise`. For some acknowledgements, this
//! module copies the device as a power cut at that moment would leave it.

use std::collections::BTreeMap;
use std::fmt;
use std::mem::take;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::meta::ChunkId;
use tracing::Event;
use tracing::field::{Field, Visit};

use crate::audit::CrashedStore;
use crate::cluster::Cluster;
use crate::injector::pick;
use crate::node::Node;
use crate::os::{self, HostId};
use crate::report::Report;
use crate::trace;

pub const FIELD: &str = "promise";

static CLUSTER: OnceLock<Arc<Cluster>> = OnceLock::new();
static LEDGER: Mutex<BTreeMap<ChunkId, ChunkHistory>> = Mutex::new(BTreeMap::new());
/// For each kind of acknowledgement: their number since the last check, and one of them.
static SAMPLES: Mutex<BTreeMap<String, (u32, Option<Sample>)>> = Mutex::new(BTreeMap::new());
/// A chunk that a node has dropped, its copies without an acknowledgement, and the stores that could have them.
static DOUBTFUL_DROPS: Mutex<Vec<(ChunkId, usize, Vec<CrashedStore>)>> = Mutex::new(Vec::new());

#[derive(Debug, Clone, Copy, Default)]
pub struct ChunkHistory {
    len: Option<u64>,
    /// One bit for each node that has acknowledged a copy.
    stored_by: u8,
    /// The same for those that have dropped it since.
    pub dropped_by: u8,
    /// As `dropped_by`, also after the node's next start.
    pub once_dropped_by: u8,
    pub is_dead: bool,
}

#[derive(Debug, Default)]
struct Promise {
    kind: String,
    numbers: BTreeMap<&'static str, u64>,
}

struct Sample {
    promise: Promise,
    at: Duration,
    store: CrashedStore,
}

impl Visit for Promise {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.numbers.insert(field.name(), value);
    }

    fn record_str(&mut self, _: &Field, value: &str) {
        value.clone_into(&mut self.kind);
    }

    fn record_debug(&mut self, field: &Field, _: &dyn fmt::Debug) {
        panic!("the field {field} of a promise is no number");
    }
}

impl Promise {
    fn chunk(&self) -> Option<ChunkId> {
        Some(ChunkId {
            session: *self.numbers.get("id.session")?,
            seq: self.numbers["id.seq"],
        })
    }

    fn is_kept_by(&self, store: &CrashedStore) -> bool {
        if let Some(id) = self.chunk() {
            return store.chunks().read(id, 0, 0).is_ok();
        }
        let journal = store.journal();
        let (voted_in, term) = (
            journal.vote().map_or(0, |vote| vote.leader_id.term),
            self.numbers["term"],
        );
        let Some(&index) = self.numbers.get("index") else {
            return voted_in >= term;
        };
        // A later leader may have replaced the entries, and so may a snapshot.
        journal.ends().1.is_some_and(|last| last.index >= index)
            || voted_in > term
            || store.meta().applied_index() >= index
    }
}

pub fn watch(cluster: Arc<Cluster>) {
    CLUSTER.get_or_init(|| cluster);
}

/// A daemon that starts finds the dropped chunks of its packs again.
pub fn note_start(host: HostId) {
    LEDGER
        .lock()
        .values_mut()
        .for_each(|chunk| chunk.dropped_by &= !(1 << host));
}

pub fn ledger() -> BTreeMap<ChunkId, ChunkHistory> {
    LEDGER.lock().clone()
}

fn note_chunk(host: HostId, id: ChunkId, promise: &Promise) -> ChunkHistory {
    trace::detail(host, format_args!("{}: {id}", promise.kind));
    let mut ledger = LEDGER.lock();
    let chunk = ledger.entry(id).or_default();
    if let Some(len) = promise.numbers.get("len") {
        assert_eq!(
            chunk.len.get_or_insert(*len),
            len,
            "invariant 6: two chunks have the name {id}"
        );
        chunk.stored_by |= 1 << host;
        chunk.dropped_by &= !(1 << host);
        chunk.once_dropped_by &= !(1 << host);
    } else {
        chunk.dropped_by |= 1 << host;
        chunk.once_dropped_by |= 1 << host;
        chunk.is_dead |= promise.kind == "chunk dead";
    }
    *chunk
}

pub fn note(host: HostId, event: &Event<'_>) {
    let mut promise = Promise::default();
    event.record(&mut promise);
    let chunk = promise.chunk().map(|id| note_chunk(host, id, &promise));
    let Some(cluster) = CLUSTER
        .get()
        .filter(|_| !chunk.is_some_and(|chunk| chunk.is_dead))
    else {
        return;
    };
    if let Some((id, chunk)) = promise
        .chunk()
        .zip(chunk)
        .filter(|_| promise.kind == "chunk surplus")
    {
        // A node can also find a copy at its start, without an acknowledgement. The journals have the payloads.
        let has_copy = |node: &&Arc<Node>| chunk.stored_by & (1 << node.host) != 0;
        let (known, others): (Vec<_>, Vec<_>) = cluster
            .nodes
            .iter()
            .filter(|node| node.host != host)
            .partition(has_copy);
        if known.len() < cluster.synced_copies_min() && id.payload_index().is_none() {
            let stores = others.iter().map(|node| CrashedStore::of(node)).collect();
            DOUBTFUL_DROPS
                .lock()
                .push((id, cluster.synced_copies_min() - known.len(), stores));
        }
        return;
    }
    let (mut samples, node) = (SAMPLES.lock(), &cluster.nodes[host]);
    let (count, sample) = samples.entry(promise.kind.clone()).or_default();
    *count += 1;
    // So each promise has the same chance to be the sample.
    if pick(0..*count) == 0 && !node.is_temporary() && !node.state().has_damage {
        *sample = Some(Sample {
            promise,
            at: os::now(),
            store: CrashedStore::of(node),
        });
    }
}

pub fn check_samples(report: &mut Report) {
    let (samples, drops) = (take(&mut *SAMPLES.lock()), take(&mut *DOUBTFUL_DROPS.lock()));
    for Sample { promise, at, store } in samples.into_values().filter_map(|(_, sample)| sample) {
        assert!(
            promise.is_kept_by(&store),
            "invariants 1 and 2: at {at:.4?}, the device of node{} lacks {promise:?}",
            store.host
        );
        report.count(&format!("promise checked: {}", promise.kind));
    }
    for (id, copies_min, stores) in drops {
        let copies = stores.iter().filter(|store| store.chunks().is_good(id)).count();
        assert!(
            copies >= copies_min,
            "invariant 12: a node has dropped the chunk {id} before the others had it"
        );
    }
}

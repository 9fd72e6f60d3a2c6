//! Feeds the [`EventRecorder`], which keeps the history that `bramble events` shows.
//!
//! The recorder derives events, such as a crash or the return of a node, from plain observations. This module
//! supplies them: how this daemon has started ([`open`]), which nodes answer each second ([`start`]), and how
//! the daemon ends ([`save_end`]).

use std::sync::Arc;
use std::time::Duration;

use bramble_base::task::{self, SpawnBoxed as _};
use bramble_data_dir::layout::Store;
use bramble_proto::StatusDetails;
use bramble_status::events::{DaemonSetup, DaemonStart, EventRecorder, RunState, StoreOrigin};
use bramble_status::{Inspector, MachineReader};
use raftstore::blocking;
use tokio::task::JoinSet;

use super::parts::NodeParts;
use crate::upkeep::storage::Storage;

const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the daemon waits for its last save. A hanging device may be the very reason for its end.
const END_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens the recorder, and tells it in which state this daemon has found its store. `authority` is the
/// fingerprint of the cluster's certificate authority.
pub(super) fn open(
    store: &Store,
    storage: &Storage,
    shared: &NodeParts,
    authority: [u8; 32],
) -> Arc<EventRecorder> {
    let origin = if store.identity.is_temporary {
        StoreOrigin::Memory
    } else if store.identity.takeover.is_some_and(|takeover| takeover.pending) {
        StoreOrigin::Recovered
    } else if !storage.warnings.is_empty() {
        StoreOrigin::Repaired
    } else if storage.journal.stats().first_index.is_none() && storage.meta.applied_index() == 0 {
        StoreOrigin::Empty
    } else {
        StoreOrigin::Used
    };

    let boot_id = MachineReader::of_this_machine().boot_id();
    let start = DaemonStart {
        node: store.config.name.clone(),
        setup: DaemonSetup::new(boot_id, store.config.listen.to_string(), authority),
        origin,
        is_drained: shared.drain.is_on(),
    };
    Arc::new(blocking::in_place(|| {
        EventRecorder::open(store.layout.clone(), Arc::clone(&shared.clock), start)
    }))
}

/// Starts the tasks that save the events, copy those of other nodes, and observe this node and the others.
pub(super) fn start(
    tasks: &mut JoinSet<()>,
    shared: &NodeParts,
    events: &Arc<EventRecorder>,
    inspector: &Arc<Inspector>,
) {
    tasks.spawn_boxed(Arc::clone(events).keep_saved());
    tasks.spawn_boxed(copy_from_others(Arc::clone(events), Arc::clone(inspector)));

    let id = shared.id;
    let view = shared.session.view();
    let events = Arc::clone(events);
    let directory = Arc::clone(&shared.directory);
    let stall = Arc::clone(&shared.stall);
    let chunks = Arc::clone(&shared.chunks);
    tasks.spawn_boxed(async move {
        loop {
            task::next_round(OBSERVE_INTERVAL).await;
            let view = Arc::clone(&view.borrow());
            let members = directory.members();
            let others = view.nodes.iter().filter(|report| report.node_id != id);
            let silent_s = others.filter_map(|report| {
                Some((
                    members.get(&report.node_id)?.name.clone(),
                    report.silent_ms.map(|silent_ms| silent_ms / 1000),
                ))
            });
            events.observe(
                view.at,
                &silent_s.collect(),
                stall.is_stalled(),
                chunks.stats().damage_repairs,
            );
        }
    });
}

/// Fetches the events of the other nodes whenever the recorder's copy is outdated. A status with events
/// passes them to the recorder as a side effect, so its result is not needed.
async fn copy_from_others(events: Arc<EventRecorder>, inspector: Arc<Inspector>) {
    let details = StatusDetails {
        events: true,
        ..StatusDetails::default()
    };
    loop {
        events.outdated().await;
        inspector.status_with(details).await;
    }
}

/// Records how this daemon ends. Without this, the next daemon reports a crash or a loss of power.
pub(crate) async fn save_end(events: &Arc<EventRecorder>, state: RunState) {
    let events = Arc::clone(events);
    let _ = tokio::time::timeout(
        END_TIMEOUT,
        tokio::task::spawn_blocking(move || events.save(state)),
    )
    .await;
}

//! Measures how well this node keeps up: its lag behind the log, and its links. Keep-alives carry the results to the
//! leader, and its answers to all nodes.

mod lag;
mod link;
mod verdict;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_proto::{LinkProbe, NodeProgress};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use raftstore::clock::Clock;
use raftstore::meta::NodeId;

use self::lag::LagMeter;
use self::link::{LinkMeter, ProbeOutcome};
pub use self::verdict::{FailSlowVerdict, SlowNode};
use super::client::directory::Directory;
use super::client::peers::{Lane, Peers};
use super::view::ClusterView;

/// A probe carries this much in each direction. A ping would show neither the rate nor a wrong MTU.
static PROBE_DATA: [u8; 64 << 10] = [0; 64 << 10];
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Probes of a doubtful link follow each other at this interval.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// A node that the leader has not heard for this long may be behind a bad link.
const DOUBTFUL_SILENCE: Duration = Duration::from_millis(2500);

/// Returns the bytes that this node's network interface has sent and received, if they are known.
pub type InterfaceCounter = Box<dyn Fn() -> Option<u64> + Send + Sync>;

pub struct FailSlowDetector {
    id: NodeId,
    clock: Arc<dyn Clock>,
    interface_bytes: InterfaceCounter,
    state: Mutex<DetectorState>,
}

#[derive(Default)]
struct DetectorState {
    lag: LagMeter,
    links: BTreeMap<NodeId, LinkMeter>,
    /// From the leader's last answer.
    slow_nodes: Vec<NodeId>,
}

impl FailSlowDetector {
    #[must_use]
    pub fn new(id: NodeId, clock: Arc<dyn Clock>, interface_bytes: InterfaceCounter) -> Self {
        let state = Mutex::default();
        Self {
            id,
            clock,
            interface_bytes,
            state,
        }
    }

    /// For the next keep-alive.
    pub(super) fn report(&self, applied_index: u64) -> NodeProgress {
        let (state, now) = (&mut *self.state.lock(), self.clock.monotonic());
        let lag = state.lag.update(applied_index, now);
        let links = state.links.iter().filter_map(|(peer, link)| link.report(*peer));
        NodeProgress {
            lag_ms: lag.as_millis() as u64,
            lags: state.lag.lags(),
            links: links.collect(),
        }
    }

    /// Whether the lag is long at this moment.
    pub(super) fn is_far_behind(&self, applied_index: u64) -> bool {
        self.state
            .lock()
            .lag
            .update(applied_index, self.clock.monotonic())
            >= lag::LONG_LAG
    }

    pub(super) fn note_view(&self, view: &ClusterView) {
        let (state, now) = (&mut *self.state.lock(), self.clock.monotonic());
        state.slow_nodes = view.fail_slow.slow_nodes.keys().copied().collect();
        for node in &view.nodes {
            state.lag.note_index(node.applied_index, now);
            let mut links = node.progress.iter().flat_map(|progress| &progress.links);
            let is_doubtful = view.silence(node) >= Some(DOUBTFUL_SILENCE)
                || links.any(|link| link.peer == self.id && !link::is_fast(link));
            if let Some(link) = state.links.get_mut(&node.node_id).filter(|_| is_doubtful) {
                link.probe_soon();
            }
        }
    }

    pub(super) fn is_slow(&self, node: NodeId) -> bool {
        self.state.lock().slow_nodes.contains(&node)
    }

    /// Counts bytes of chunks that the link to `peer` has carried.
    pub(super) fn note_traffic(&self, peer: NodeId, bytes: usize) {
        if let Some(link) = self.state.lock().links.get_mut(&peer) {
            link.note_traffic(bytes as u64);
        }
    }

    /// Probes the links until the node stops.
    pub async fn run(self: Arc<Self>, directory: Arc<Directory>, peers: Arc<Peers>) {
        loop {
            task::next_round(ROUND_INTERVAL).await;
            let (members, now) = (directory.members(), self.clock.monotonic());
            let due: Vec<_> = {
                let links = &mut self.state.lock().links;
                links.retain(|peer, _| members.contains_key(peer));
                let others = members.iter().filter(|(peer, _)| **peer != self.id);
                others
                    .filter(|(peer, _)| links.entry(**peer).or_default().is_due(now, members.len() - 1))
                    .collect()
            };
            join_all(
                due.into_iter()
                    .map(|(peer, member)| self.measure(&peers, *peer, &member.listen)),
            )
            .await;
        }
    }

    async fn measure(&self, peers: &Peers, peer: NodeId, listen: &str) {
        let send = async |data: &'static [u8]| {
            let begun = self.clock.monotonic();
            let data = Bytes::from_static(data);
            let answer = peers.call(listen, PROBE_TIMEOUT, LinkProbe { data }).await;
            answer.map(|_| self.clock.monotonic().since(begun))
        };
        // The empty probe opens the connection, whose handshake must not count.
        let outcome = match send(&[]).await {
            Ok(_) => ProbeOutcome::Took(send(&PROBE_DATA).await.unwrap_or(PROBE_TIMEOUT)),
            Err(_) => ProbeOutcome::NoAnswer,
        };
        if matches!(
            outcome,
            ProbeOutcome::NoAnswer | ProbeOutcome::Took(PROBE_TIMEOUT)
        ) {
            peers.renew(listen, Lane::Probes);
        }
        let (now, interface_bytes) = (self.clock.monotonic(), (self.interface_bytes)());
        let links = &mut self.state.lock().links;
        let link = links.entry(peer).or_default();
        link.note_interface(interface_bytes);
        link.note(outcome, now);
    }
}

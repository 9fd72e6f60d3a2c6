//! Finds fail-slow nodes: nodes that still answer, but whose device, link or processor is far slower than
//! those of the others.
//!
//! Timeouts do not find such a node. Its keep-alives (the message to the leader that renews its session each
//! second) are small, so they pass a bad link and need no device. So each node measures two more things about
//! itself:
//!
//! - Its *lag*: for how long it has known of a log entry that it has not applied (`lag.rs`).
//! - Its *links*: how long it takes to exchange 64 KiB with each other node (`link.rs`).
//!
//! Each keep-alive carries these figures to the leader, and the leader's answer carries the figures of all
//! nodes back. The leader only passes figures on. Each node computes the verdict itself (`verdict.rs`), when
//! it turns that answer into a [`ClusterView`]. The same figures give the same verdict.
//!
//! [`FailSlowDetector`] holds this node's measurements. The session (`session.rs`) calls it around each
//! keep-alive, and a task of its own probes the links. This module only measures and judges. Other modules
//! move the leadership away from a fail-slow node, wait for it neither to store nor to read file data, and
//! report it in `status` (docs/design/fail-slow.md).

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
use self::link::{LinkMeter, LinkProbeOutcome};
pub use self::verdict::{FailSlowVerdict, SlowNode};
use super::client::directory::Directory;
use super::client::peers::{Lane, Peers};
use super::view::ClusterView;

/// A probe carries this much in each direction. A small ping would show neither the link's rate nor a wrong
/// MTU, which drops only large packets.
static PROBE_DATA: [u8; 64 << 10] = [0; 64 << 10];
/// A probe ends after this time. A probe that fails on an open connection is recorded with exactly this time.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Time between two checks which links are due. A doubtful link is due each time.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// A node that the leader has not heard for this long may have a bad link.
const DOUBTFUL_SILENCE: Duration = Duration::from_millis(2500);

/// Returns the bytes that this node's network interface has sent and received, if they are known. They show
/// whether other traffic explains a slow probe.
pub type InterfaceCounter = Box<dyn Fn() -> Option<u64> + Send + Sync>;

/// Measures this node's lag and links, and remembers which nodes are fail-slow.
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
    /// The fail-slow nodes, as this node has judged them from the figures in the leader's last answer.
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

    /// Returns this node's figures for its next keep-alive.
    pub(super) fn report(&self, applied_index: u64) -> NodeProgress {
        let state = &mut *self.state.lock();
        let now = self.clock.monotonic();

        let lag = state.lag.update(applied_index, now);
        let links = state.links.iter().filter_map(|(peer, link)| link.report(*peer));
        NodeProgress {
            lag_ms: lag.as_millis() as u64,
            // A flag that stays set for a while after a long lag, until the node has recovered.
            lags: state.lag.lags(),
            links: links.collect(),
        }
    }

    /// Whether this node's lag is long at this moment. Unlike the flag `lags` in its report, this is false as
    /// soon as the node has caught up.
    pub(super) fn is_far_behind(&self, applied_index: u64) -> bool {
        self.state
            .lock()
            .lag
            .update(applied_index, self.clock.monotonic())
            >= lag::LONG_LAG
    }

    /// Takes in the leader's answer to a keep-alive: the figures of all nodes, and this node's verdict on
    /// them.
    pub(super) fn note_view(&self, view: &ClusterView) {
        let state = &mut *self.state.lock();
        let now = self.clock.monotonic();
        state.slow_nodes = view.fail_slow.slow_nodes.keys().copied().collect();

        for node in &view.nodes {
            state.lag.note_index(node.applied_index, now);

            // A good link is probed rarely. Do not wait that long if the leader has not heard from the other
            // node for a while (an unknown silence, `None`, compares as less), or if the other node finds its
            // link to this one slow or dead.
            let mut links = node.progress.iter().flat_map(|progress| &progress.links);
            let is_doubtful = view.silence(node) >= Some(DOUBTFUL_SILENCE)
                || links.any(|link| link.peer == self.id && !link::is_fast(link));
            if is_doubtful && let Some(link) = state.links.get_mut(&node.node_id) {
                link.probe_soon();
            }
        }
    }

    pub(super) fn is_slow(&self, node: NodeId) -> bool {
        self.state.lock().slow_nodes.contains(&node)
    }

    /// Counts bytes of chunks that the link to `peer` has carried, so that a busy link is not taken for a bad
    /// one.
    pub(super) fn note_traffic(&self, peer: NodeId, bytes: usize) {
        if let Some(link) = self.state.lock().links.get_mut(&peer) {
            link.note_traffic(bytes as u64);
        }
    }

    /// Probes the links until the node stops.
    pub async fn run(self: Arc<Self>, directory: Arc<Directory>, peers: Arc<Peers>) {
        loop {
            task::next_round(ROUND_INTERVAL).await;

            let members = directory.members();
            let now = self.clock.monotonic();
            let due: Vec<_> = {
                let links = &mut self.state.lock().links;
                links.retain(|peer, _| members.contains_key(peer));
                // With more peers, a good link is probed less often. `members` includes this node.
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

    /// Probes the link to `peer`, which listens on the address `listen`, and records the outcome.
    async fn measure(&self, peers: &Peers, peer: NodeId, listen: &str) {
        let send = async |data: &'static [u8]| {
            let begun = self.clock.monotonic();
            let data = Bytes::from_static(data);
            let answer = peers.call(listen, PROBE_TIMEOUT, LinkProbe { data }).await;
            answer.map(|_| self.clock.monotonic().since(begun))
        };

        // An empty probe comes first. It opens the connection, so that the handshake is not measured. It also
        // tells a peer that does not answer at all from a link that drops only large packets. On such a link
        // the full probe fails, and is recorded as if it had taken `PROBE_TIMEOUT`.
        let outcome = match send(&[]).await {
            Ok(_) => LinkProbeOutcome::Took(send(&PROBE_DATA).await.unwrap_or(PROBE_TIMEOUT)),
            Err(_) => LinkProbeOutcome::NoAnswer,
        };

        // One of the probes has failed. The connection may hang, so the next probe gets a new one.
        if matches!(
            outcome,
            LinkProbeOutcome::NoAnswer | LinkProbeOutcome::Took(PROBE_TIMEOUT)
        ) {
            peers.renew(listen, Lane::Probes);
        }

        let now = self.clock.monotonic();
        let interface_bytes = (self.interface_bytes)();
        let links = &mut self.state.lock().links;
        let link = links.entry(peer).or_default();
        link.note_interface(interface_bytes);
        link.note(outcome, now);
    }
}

//! Detects that this node's metadata differs from that of the other nodes.
//!
//! All nodes apply the same log, so their states must be equal at each log index. Raft itself never checks
//! that. Each node runs the three loops of [`MetaChecksums::run`]:
//!
//! 1. The leader proposes a *checkpoint*, an entry that changes nothing, after it has cut (purged) its log,
//!    or after 12 hours without a cut.
//! 2. Each node computes a checksum of its state right after that entry, and reports it with its keep-alives,
//!    which it sends to the leader each second. The leader's answers carry all reports to all nodes.
//! 3. Each node compares its checksum with the others. `status` reports any difference.
//!
//! A node acts on a difference only if more than half of all members agree on another checksum. It then marks
//! its state as damaged, and its next start replaces the state with a peer's. The exception is a node that
//! has repaired its store too often lately: it only reports the difference. Only checksums of the same log
//! entry, from binaries of the same version, are compared.
//!
//! At most one checksum of an entry can have more than half of the members, so the nodes that have it never
//! give their state up because of that entry. Without such a majority, as with two nodes, nobody can tell
//! which state is right, and all keep theirs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bramble_data_dir::files;
use bramble_data_dir::layout::Layout;
use bramble_proto::MemberState;
use parking_lot::{Mutex, MutexGuard};
use raftstore::meta::{MetaStore, NodeId, Op};
use raftstore::state_machine::{Checkpoints, StateSum};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::leader::leadership::Leadership;
use super::session::SessionKeeper;

/// The shortest time between two checkpoints of one leader.
const CHECKPOINT_INTERVAL: Duration = Duration::from_mins(10);
/// A leader proposes a checkpoint after this time even if the log was not cut. Only a checkpoint finds damage
/// in metadata that nobody uses.
const IDLE_INTERVAL: Duration = Duration::from_hours(12);
/// How often the metadata is read from the device itself instead of the kernel's memory. This slows down
/// applications, because they have to wait for the device, too.
const DEVICE_READ_INTERVAL: Duration = Duration::from_hours(24);
/// How deep to search the metadata's directory for files whose cached pages must be dropped.
const DEPTH_MAX: u32 = 8;
/// Pause after each 256 KiB of metadata. So the checksum takes a few percent of a small machine's processor,
/// and little of its device's time.
const PAUSE: Duration = Duration::from_millis(100);
/// How many of its own checksums a node keeps. A slower node may still report an older checkpoint.
const SUMS_MAX: usize = 4;

/// This node's checksums, and how they compare with those of the other nodes.
#[derive(Default)]
pub struct MetaChecksums {
    state: Mutex<ChecksumState>,
    /// Wakes the loop that proposes checkpoints.
    log_cut: Notify,
}

#[derive(Default)]
struct ChecksumState {
    /// Checksums of this node, the newest last.
    sums: VecDeque<StateSum>,
    difference: Option<Difference>,
    /// When all metadata was last read.
    read_at: Option<Instant>,
}

/// Result of a comparison that found different states.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Difference {
    log_index: u64,
    /// Nodes whose state differs from this node's.
    others: Vec<NodeId>,
    /// More than half of the nodes agree with each other, but not with this one.
    is_outvoted: bool,
}

/// What a node needs to take part in comparisons.
pub struct ChecksumParts {
    pub node: NodeId,
    pub meta: Arc<MetaStore>,
    pub layout: Layout,
    /// States that the state machine provides for checksums.
    pub checkpoints: Checkpoints,
    /// Provides the checksums of the other nodes.
    pub session: Arc<SessionKeeper>,
    /// Proposes checkpoints while this node leads.
    pub leadership: Arc<Leadership>,
    /// Whether this node may replace its state by that of the others. The daemon limits how often it repairs
    /// its store.
    pub may_rebuild: Box<dyn Fn() -> bool + Send + Sync>,
}

impl MetaChecksums {
    fn state(&self) -> MutexGuard<'_, ChecksumState> {
        self.state.lock()
    }

    /// This node's newest checksum.
    #[must_use]
    pub fn newest(&self) -> Option<StateSum> {
        self.state().sums.back().copied()
    }

    /// How long ago all metadata of this node was read.
    #[must_use]
    pub fn read_ago(&self) -> Option<Duration> {
        self.state().read_at.map(|at| at.elapsed())
    }

    /// Describes the difference for `status`, if the replicas differ.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        self.state().difference.as_ref().map(ToString::to_string)
    }

    /// Called when the log is cut: triggers a comparison.
    pub fn log_is_cut(&self) {
        self.log_cut.notify_one();
    }

    /// Runs until the node stops.
    pub async fn run(self: Arc<Self>, parts: ChecksumParts) {
        tokio::join!(
            self.propose_checkpoints(&parts),
            self.compute_sums(&parts),
            self.compare_sums(&parts)
        );
    }

    /// While this node leads, proposes a checkpoint after each cut of the log, or after [`IDLE_INTERVAL`]
    /// without one.
    async fn propose_checkpoints(&self, parts: &ChecksumParts) {
        loop {
            let _ = tokio::time::timeout(IDLE_INTERVAL, self.log_cut.notified()).await;
            if !parts.leadership.leads() {
                continue;
            }

            match parts.leadership.propose_system(Op::Checkpoint).await {
                Ok(_) => tokio::time::sleep(CHECKPOINT_INTERVAL).await,
                Err(error) => tracing::debug!(%error, "cannot make a checkpoint"),
            }
        }
    }

    /// Computes the checksums of the checkpoints that this node applies. A checkpoint is a fixed view of the
    /// state, so the entries that are applied during the slow read do not change its sum. A checkpoint that
    /// comes while this loop is busy is skipped.
    async fn compute_sums(&self, parts: &ChecksumParts) {
        let mut device_read_at: Option<Instant> = None;
        loop {
            let checkpoint = parts.checkpoints.next().await;
            let began = Instant::now();

            // Without the kernel's cached pages, the checksum reads the device, and so finds damage there.
            if device_read_at.is_none_or(|at| at.elapsed() >= DEVICE_READ_INTERVAL) {
                device_read_at = Some(began);
                let layout = parts.layout.clone();
                let drop_cached = move || {
                    let disk = &**layout.disk();
                    files::visit(disk, &layout.meta(), DEPTH_MAX, &mut |file| {
                        file.drop_cached(0, 0)
                    });
                };
                let _ = tokio::task::spawn_blocking(drop_cached).await;
            }

            match checkpoint.sum(PAUSE).await {
                Ok(sum) => {
                    tracing::info!(
                        ?sum,
                        seconds = began.elapsed().as_secs(),
                        "computed the checksum of the metadata"
                    );
                    let mut state = self.state();
                    state.read_at = Some(Instant::now());
                    state.sums.push_back(sum);
                    if state.sums.len() > SUMS_MAX {
                        state.sums.pop_front();
                    }
                }
                // Finding and repairing unreadable metadata is not the job of this module.
                Err(error) => tracing::warn!(%error, "cannot compute the checksum of the metadata"),
            }
        }
    }

    /// Compares the checksums each time the leader sends new ones.
    async fn compare_sums(&self, parts: &ChecksumParts) {
        let mut view = parts.session.view();
        while view.changed().await.is_ok() {
            let nodes = view.borrow_and_update().nodes.clone();
            let found = {
                let mut state = self.state();
                let Some(found) = compare(parts.node, &state.sums, &nodes) else {
                    continue;
                };
                if found == state.difference {
                    continue;
                }
                state.difference = found;
                state.difference.clone()
            };

            let Some(difference) = found else {
                tracing::info!("all nodes have the same metadata again");
                continue;
            };
            tracing::error!("{difference}");
            if difference.is_outvoted && (parts.may_rebuild)() {
                parts.meta.condemn(difference.to_string());
            }
        }
    }
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            log_index, others, ..
        } = self;
        if self.is_outvoted {
            return write!(
                f,
                "at log entry {log_index} the metadata of this node differed from that of most nodes"
            );
        }
        write!(
            f,
            "at log entry {log_index} the metadata of this node differed from that of the nodes {others:?}"
        )
    }
}

/// Compares this node with the others of its version, at the newest log entry for which this node and another
/// one have a checksum. Returns `None` if there is no such entry, and `Some(None)` if all checksums of that
/// entry are equal.
fn compare(node: NodeId, sums: &VecDeque<StateSum>, reports: &[MemberState]) -> Option<Option<Difference>> {
    let others = reports.iter().filter(|report| report.node_id != node);
    let reported: Vec<(NodeId, StateSum)> = others
        .filter(|report| report.version == env!("CARGO_PKG_VERSION"))
        .filter_map(|report| {
            let stats = report.stats.as_ref()?;
            let sum = StateSum {
                log_index: stats.state_log_index,
                sum: stats.state_sum,
            };
            Some((report.node_id, sum))
        })
        .collect();

    let is_reported = |own: &&StateSum| reported.iter().any(|(_, sum)| sum.log_index == own.log_index);
    let own = sums.iter().rev().find(is_reported)?;

    // Finds the nodes that differ from this one, and counts how many of them share each checksum.
    let mut others = Vec::new();
    let mut agreeing = BTreeMap::<u64, usize>::new();
    for (node, sum) in &reported {
        if sum.log_index == own.log_index && sum.sum != own.sum {
            others.push(*node);
            *agreeing.entry(sum.sum).or_default() += 1;
        }
    }

    let most = agreeing.values().max().copied().unwrap_or(0);
    let difference = Difference {
        log_index: own.log_index,
        others,
        // `reports` has one entry for each member, so nodes without a comparable checksum count against the
        // majority.
        is_outvoted: most * 2 > reports.len(),
    };
    Some((!difference.others.is_empty()).then_some(difference))
}

#[cfg(test)]
mod tests {
    use bramble_proto::NodeStats;

    use super::*;

    fn report(node_id: NodeId, state_log_index: u64, state_sum: u64) -> MemberState {
        MemberState {
            node_id,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            stats: Some(NodeStats {
                state_log_index,
                state_sum,
                ..NodeStats::default()
            }),
            ..MemberState::default()
        }
    }

    fn verdict(own: &[(u64, u64)], others: &[(u64, u64)]) -> Option<Option<(Vec<NodeId>, bool)>> {
        let sums = own.iter().map(|(log_index, sum)| StateSum {
            log_index: *log_index,
            sum: *sum,
        });
        let mut reports = vec![report(1, 0, 0)];
        reports.extend(
            (2..)
                .zip(others)
                .map(|(node, (index, sum))| report(node, *index, *sum)),
        );
        let found = compare(1, &sums.collect(), &reports)?;
        Some(found.map(|difference| (difference.others, difference.is_outvoted)))
    }

    #[test]
    fn the_odd_one_of_three_knows_it() {
        assert_eq!(verdict(&[(5, 1), (9, 2)], &[(9, 2), (9, 2)]), Some(None));
        assert_eq!(
            verdict(&[(5, 1), (9, 2)], &[(9, 3), (9, 3)]),
            Some(Some((vec![2, 3], true)))
        );
        assert_eq!(
            verdict(&[(5, 1), (9, 2)], &[(9, 3), (9, 2)]),
            Some(Some((vec![2], false)))
        );
        // With two nodes, nobody can tell which one is wrong. Nor can three that all differ.
        assert_eq!(verdict(&[(9, 2)], &[(9, 3)]), Some(Some((vec![2], false))));
        assert_eq!(
            verdict(&[(9, 2)], &[(9, 3), (9, 4)]),
            Some(Some((vec![2, 3], false)))
        );
    }

    #[test]
    fn only_what_was_summed_at_the_same_entry_is_compared() {
        assert_eq!(verdict(&[], &[(9, 3), (9, 3)]), None);
        assert_eq!(verdict(&[(5, 1), (9, 2)], &[(0, 0), (12, 7)]), None);
        // The others are slower, or have been away.
        assert_eq!(verdict(&[(5, 1), (9, 2)], &[(5, 1), (0, 0)]), Some(None));
        assert_eq!(
            verdict(&[(5, 1), (9, 2)], &[(5, 1), (9, 3)]),
            Some(Some((vec![3], false)))
        );
    }
}

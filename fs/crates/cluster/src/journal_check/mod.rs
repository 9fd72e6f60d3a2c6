//! Keeps a node out of Raft if it starts from an older copy of its store, such as a restored disk image.
//!
//! Raft is safe only if a node never forgets a vote or an entry that it has acknowledged. An older copy has
//! forgotten some, but its files look intact. The replicated state cannot detect that either: reading it
//! needs a majority, which may include this very node. So the nodes check each other directly.
//!
//! Each node reports the number of its starts (`start.rs`), and how many frames (synced writes) its journal
//! has. The others remember that, and judge each later report against it (`known.rs`). They need no leader to
//! answer, so all nodes can start at once. The daemon runs [`JournalCheck::run`] from its start:
//!
//! 1. The node reports the state in which it has found its store, until enough nodes call that state current.
//!    Usually they must be a majority of the voters, together with this node.
//! 2. It counts this start, saves the new number, and tells the nodes that have answered. A node without
//!    peers skips this after its first start, and one that cannot save the number goes on with the old one.
//! 3. It starts Raft, and then reports every 5 s (`recipients.rs` chooses to whom).
//!
//! These rules hold:
//!
//! - Raft does not run before step 3, so an outdated node neither votes nor acknowledges entries.
//! - One node that knows a newer state stops this node. The journal is then marked as outdated, and the next
//!   start rejoins under a new id with a blank journal.
//! - While another copy of the store runs at another address, the node waits.
//! - The number of a start is durable here before another node learns it.
//!
//! The check misses a copy if all nodes that know a later state are away. "Old copies of a store" in
//! docs/design/membership.md has its exact limits.

mod known;
mod recipients;
mod start;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bramble_proto::{CompareJournalRequest, CompareJournalResponse};
use futures::future::join_all;
use openraft::storage::StorageHelper;
use raftstore::StateMachine;
use raftstore::journal::{Journal, LogStore};
use raftstore::meta::NodeId;

pub use self::known::{AcknowledgedLog, KnownJournals, Verdict};
use self::recipients::ReportRecipients;
use self::start::StoreStart;
use super::ClusterParts;
use super::client::wire::{OTHER_AUTHORITY, WireError};
use bramble_base::task;
use bramble_data_dir::files;
use bramble_data_dir::layout::{Layout, StoreError};

/// Time between two reports of a node that takes part in Raft.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two rounds of questions of a node that is starting.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// A node that does not answer within this time is ignored in this round.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);
/// This file in the journal's directory says why the journal must not be used. It is moved aside together
/// with the journal.
const OUTDATED_NAME: &str = "outdated";

/// The voters of a membership. During a change of the voters, Raft's joint membership has two sets, and needs
/// a majority of each.
type VoterSets = Vec<BTreeSet<NodeId>>;

/// Returns why the journal in this store must not be used, if another node knows a newer state of it.
#[must_use]
pub fn outdated(layout: &Layout) -> Option<String> {
    files::read_text(&**layout.disk(), &layout.journal().join(OUTDATED_NAME)).ok()
}

/// Compares this node's journal with what the other nodes know about it.
pub struct JournalCheck {
    pub cluster: ClusterParts,
    pub layout: Layout,
    /// The address on which this node listens.
    pub listen: String,
    pub journal: Arc<Journal>,
    /// The other nodes' journals, and the addresses from which they reported.
    pub known: Arc<KnownJournals>,
}

/// The other nodes' answers in one round.
#[derive(Debug, Default, PartialEq, Eq)]
struct JournalAnswers {
    /// Nodes that were asked, with their addresses.
    asked: BTreeMap<NodeId, String>,
    /// Nodes that know no newer state of the journal.
    current: BTreeSet<NodeId>,
    /// Another node's explanation, if another copy of this store runs, or may still run.
    elsewhere: Option<String>,
    /// Some node has another certificate authority, because `bramble rekey` has not run everywhere. This only
    /// explains the wait in the log.
    has_other_authority: bool,
}

/// What a report says about its sender. The receivers remember only the reports of running nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The node asks whether it may take part in Raft.
    Starting,
    /// The node has been admitted.
    Running,
}

/// Why a start got no new number.
#[derive(Debug, thiserror::Error)]
enum NumberingError {
    #[error("{0}")]
    NoRandomNumber(rand::rngs::SysError),
    #[error("{0}")]
    Interrupted(tokio::task::JoinError),
    #[error("{0}")]
    NotSaved(StoreError),
}

/// Why this node must not take part in Raft.
#[derive(Debug, PartialEq, Eq)]
pub enum StopReason {
    /// Another node knows a newer state of its journal. The next start of this node replaces the journal.
    Outdated(String),
    /// The cluster has removed it.
    Removed,
    /// Its journal is outdated, but the file that marks it could not be written.
    Unmarked(String),
}

impl JournalCheck {
    /// Starts Raft once the other nodes agree, and then keeps reporting to them. Returns why this node must
    /// stop.
    pub async fn run(self) -> StopReason {
        let Err(stop) = self.take_part().await;
        match stop {
            StopReason::Outdated(why) => self.mark_outdated(why).await,
            other => other,
        }
    }

    async fn take_part(&self) -> Result<!, StopReason> {
        let start = self.admit().await?;
        self.cluster.raft.run();

        let mut recipients = ReportRecipients::default();
        loop {
            task::next_round(REPORT_INTERVAL).await;
            let due = recipients.due(self.journal.frames(), self.others().await);
            recipients.confirm(self.ask(&start, Phase::Running, due).await?.current);
        }
    }

    /// Waits until this node may vote and acknowledge entries. Returns the number of this start.
    async fn admit(&self) -> Result<StoreStart, StopReason> {
        let last = StoreStart::load(&self.layout);
        let voters = self.voters().await;

        let mut logged = None;
        let answering = loop {
            let answers = self.ask(&last, Phase::Starting, self.others().await).await?;
            if answers.elsewhere.is_none() && self.are_enough(&answers, &voters) {
                break answers.current;
            }

            let why = answers
                .elsewhere
                .or_else(|| answers.has_other_authority.then(|| OTHER_AUTHORITY.into()))
                .unwrap_or_else(|| "too few other nodes answer yet".into());
            if logged.as_ref() != Some(&why) {
                tracing::info!(why, "waiting before this node takes part in Raft");
                logged = Some(why);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        };

        // A node without peers has nobody who could compare its starts, so it numbers only the first one.
        let mut others = self.others().await;
        if others.is_empty() && !last.is_first() {
            return Ok(last);
        }

        match self.next_start(last).await {
            Ok(next) => {
                // Tell only the nodes that have just answered. The cluster may need this node for its
                // majority, so it must not wait a second time for a silent node.
                others.retain(|id, _| answering.contains(id));
                self.ask(&next, Phase::Running, others).await?;
                Ok(next)
            }
            Err(error) => {
                tracing::warn!(
                    why = error.to_string(),
                    "cannot number this start; an older copy of this store may go unnoticed"
                );
                Ok(last)
            }
        }
    }

    /// Numbers this start. The number must be durable before another node learns it: otherwise this node
    /// would look like an older copy of itself after a crash.
    async fn next_start(&self, last: StoreStart) -> Result<StoreStart, NumberingError> {
        let next = last.next().map_err(NumberingError::NoRandomNumber)?;

        let layout = self.layout.clone();
        let saved = tokio::task::spawn_blocking(move || next.save(&layout)).await;
        let saved = saved.map_err(NumberingError::Interrupted)?;
        saved.map_err(NumberingError::NotSaved)?;
        Ok(next)
    }

    /// Reports to `others` how far the journal has come, and collects their answers.
    async fn ask(
        &self,
        start: &StoreStart,
        phase: Phase,
        others: BTreeMap<NodeId, String>,
    ) -> Result<JournalAnswers, StopReason> {
        let (_, last) = self.journal.ends();
        let request = CompareJournalRequest {
            starts: start.starts,
            nonce: start.nonce,
            frames: self.journal.frames(),
            log_index: last.map_or(0, |id| id.index),
            term: self.journal.vote().map_or(0, |vote| vote.leader_id.term),
            listen: self.listen.clone(),
            running: phase == Phase::Running,
            // Each call gets its own target below.
            target: 0,
        };

        let calls = others.iter().map(|(id, listen)| {
            let request = CompareJournalRequest {
                target: *id,
                ..request.clone()
            };
            let answer = self.cluster.peers.call(listen, ANSWER_TIMEOUT, request);
            async move { (*id, answer.await.map_err(WireError::from)) }
        });
        let answers = sort_answers(join_all(calls).await)?;
        Ok(JournalAnswers {
            asked: others,
            ..answers
        })
    }

    /// The other nodes and their addresses. Nodes that joined or moved while this one was down are missing in
    /// its directory, but they report to this node.
    async fn others(&self) -> BTreeMap<NodeId, String> {
        let members = self.cluster.directory.members();
        let mut others: BTreeMap<NodeId, String> = members
            .iter()
            .map(|(id, member)| (*id, member.listen.clone()))
            .collect();
        others.extend(self.known.addresses().await);
        // Several ids can have one address: a node that has rejoined or continues as a temporary node, and
        // its former id. All are asked, and only the id that runs there answers.
        others.retain(|id, listen| {
            *id != self.cluster.id && *listen != self.listen && !self.cluster.directory.was_removed(*id)
        });
        others
    }

    /// The voters of the last membership in the log, and of the one before. Raft uses the last one at once,
    /// but a new leader may discard it if it is not committed. So either can be the one that counts.
    async fn voters(&self) -> Vec<VoterSets> {
        let mut log = LogStore::new(Arc::clone(&self.journal));
        let mut machine = StateMachine::new(Arc::clone(&self.cluster.meta));
        let applied = self.cluster.meta.applied_state().membership;
        let mut helper = StorageHelper::new(&mut log, &mut machine);

        // Searches only the entries after the applied membership. An error is ignored: Raft has just read the
        // same entries, and reports their errors itself.
        let logged = helper
            .last_membership_in_log(applied.log_id().as_ref().map_or(0, |id| id.index + 1))
            .await
            .unwrap_or_default();

        // Newest first: those in the log, and then the applied one.
        let memberships = logged.iter().rev().chain([&applied]).take(2);
        memberships
            .map(|stored| stored.membership().get_joint_config().clone())
            .collect()
    }

    /// Whether enough nodes have called the journal current. Usually they must be a majority of the voters,
    /// together with this node. Without a majority Raft can decide nothing anyway, so the check makes the
    /// cluster wait no longer than Raft does.
    fn are_enough(&self, answers: &JournalAnswers, voters: &[VoterSets]) -> bool {
        let current = &answers.current;
        let is_majority = |voters: &BTreeSet<NodeId>| {
            usize::from(voters.contains(&self.cluster.id)) + voters.intersection(current).count()
                > voters.len() / 2
        };
        if voters
            .iter()
            .any(|sets| !sets.is_empty() && sets.iter().all(is_majority))
        {
            return true;
        }

        // A node that this one does not know has reported to it. So the membership has changed while this
        // node was away, and `voters` is out of date. A majority of all known machines decides, including
        // this one.
        let members = self.cluster.directory.members();
        if answers.asked.keys().any(|id| !members.contains_key(id)) {
            let addresses: BTreeSet<&String> = answers.asked.values().collect();
            // The `1` is this node. With it, the machines are one more than `addresses`, so half of them is
            // `div_ceil(2)` of the addresses.
            return 1 + current.len() > addresses.len().div_ceil(2);
        }

        // A node without a vote needs only one answer, or none if it knows no other node.
        let is_voter = voters
            .iter()
            .flatten()
            .any(|voters| voters.contains(&self.cluster.id));
        !is_voter && (!current.is_empty() || answers.asked.is_empty())
    }

    /// Marks the journal, so that the next start replaces it.
    async fn mark_outdated(&self, why: String) -> StopReason {
        let path = self.layout.journal().join(OUTDATED_NAME);
        let text = why.clone();
        let disk = Arc::clone(self.layout.disk());
        let write = move || files::replace_file(&*disk, &path, text.as_bytes(), 0o600);

        match tokio::task::spawn_blocking(write).await {
            Ok(Ok(())) => StopReason::Outdated(why),
            Ok(Err(error)) => StopReason::Unmarked(format!("{why}; this cannot be saved: {error}")),
            Err(error) => StopReason::Unmarked(format!("{why}; this cannot be saved: {error}")),
        }
    }
}

/// Sorts the answers of one round. A single node that knows a newer state is enough to stop.
fn sort_answers(
    answers: Vec<(NodeId, Result<CompareJournalResponse, WireError>)>,
) -> Result<JournalAnswers, StopReason> {
    let mut sorted = JournalAnswers::default();
    for (node, answer) in answers {
        match answer.map(Verdict::from) {
            Ok(Verdict::Current) => drop(sorted.current.insert(node)),
            Ok(Verdict::Older(why)) => return Err(StopReason::Outdated(why)),
            Ok(Verdict::RunsElsewhere(why)) => sorted.elsewhere = Some(why),
            Err(WireError::Removed) => return Err(StopReason::Removed),
            Err(error) if error.is_other_authority() => sorted.has_other_authority = true,
            Err(error) => tracing::debug!(node, %error, "a node did not answer about this node's journal"),
        }
    }
    Ok(sorted)
}

//! Remembers how far the other nodes' journals have come, and recognises a node that starts from an older
//! copy of its store.
//!
//! Such a copy, for example a restored disk image, has forgotten votes and entries, and must not take part in
//! Raft. So each node reports to all others before it starts Raft, and to some of them every 5 s afterwards.
//! A report names the store's last *start*: a count of its starts, and a random nonce. The handler of that
//! call passes the report to [`KnownJournals::compare`]. The sender is an older copy in these cases:
//!
//! - Its last start is not the one that this node knows, and has no higher number.
//! - It has the known start, but begins with fewer frames (synced writes of its journal) than it had
//!   reported.
//! - This node leads, and the sender begins without entries that it has acknowledged in this term.
//!
//! A starting sender must also wait if its id has just reported from another address: two copies of its store
//! would run at once.
//!
//! This node remembers only reports of running nodes that it has found current. So a copy that is refused
//! changes nothing. A new start is saved at once, and the number of frames every 10 minutes. A lost or stale
//! file only makes this node miss a copy. It never makes this node refuse a current journal: a sender reports
//! only a start and frames that are on its device, so even after a crash its store has at least what any
//! earlier report has said.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bramble_data_dir::files;
use bramble_data_dir::layout::{Layout, save_json};
use bramble_proto::compare_journal_response::Verdict as WireVerdict;
use bramble_proto::{CompareJournalRequest, CompareJournalResponse};
use raftstore::clock::{Clock, Moment};
use raftstore::meta::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::start::StoreStart;
use crate::client::peers::is_refused;

/// Nodes to remember, including removed ones. The lowest ids are forgotten first, because ids are never
/// reused.
const NODES_MAX: usize = 64;
/// A node that has reported within this time may still be running. A running node reports to some nodes every 5 s.
const RUNNING_TIMEOUT: Duration = Duration::from_secs(12);
/// How often the progress of the other journals is saved. A new start is saved at once.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// What a node reports about its journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalReport {
    /// Its last start.
    pub start: StoreStart,
    /// The last frame of its journal that is on its device.
    pub frames: u64,
    /// The last entry of its log.
    pub log_index: u64,
    /// The term of its last vote.
    pub term: u64,
    /// The address on which it listens.
    pub listen: String,
    /// True if it has been admitted to Raft. False while it starts, and asks whether it may take part.
    pub running: bool,
}

/// How much of the log another node has acknowledged to this node, which leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AcknowledgedLog {
    /// The term in which this node leads.
    pub term: u64,
    /// The last entry that the other node has on its device.
    pub log_index: u64,
}

/// Another node's answer to a report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The journal is at least as new as the other node knows it.
    Current,
    /// The other node knows a newer state of the journal.
    Older(String),
    /// Another copy of the store runs, or may still run.
    RunsElsewhere(String),
}

/// The saved state of one node's journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct KnownJournal {
    start: StoreStart,
    frames: u64,
}

/// When a node last reported, and from where.
struct LastReport {
    at: Moment,
    listen: String,
}

#[derive(Default)]
struct JournalStates {
    /// The part that is saved in the store.
    known: BTreeMap<NodeId, KnownJournal>,
    /// Only in memory. It shows a store that runs at two addresses.
    last_reports: BTreeMap<NodeId, LastReport>,
    saved_at: Moment,
    /// The last save has failed, so the file lacks a part of `known`.
    save_failed: bool,
}

/// What this node knows about the journals of the other nodes.
pub struct KnownJournals {
    layout: Layout,
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<JournalStates>>,
}

impl KnownJournals {
    /// Loads what an earlier run has saved in the store. A missing or damaged file counts as empty.
    #[must_use]
    pub fn load(layout: &Layout, clock: Arc<dyn Clock>) -> Self {
        let known = files::read(&**layout.disk(), &layout.known_journals())
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let state = JournalStates {
            known: known.unwrap_or_default(),
            saved_at: clock.monotonic(),
            ..JournalStates::default()
        };
        Self {
            layout: layout.clone(),
            clock,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// The addresses from which other nodes have reported.
    pub(super) async fn addresses(&self) -> Vec<(NodeId, String)> {
        let state = self.state.lock().await;
        let last_reports = state.last_reports.iter();
        last_reports
            .map(|(id, last_report)| (*id, last_report.listen.clone()))
            .collect()
    }

    /// Compares a report of `node` with its known journal. If that node runs and is current, remembers the
    /// report. A new start is saved before this returns, or, if that fails, with the next report.
    ///
    /// `acknowledged` is set only if this node leads, and `node` has acknowledged entries to it.
    pub async fn compare(
        &self,
        node: NodeId,
        report: &JournalReport,
        acknowledged: Option<AcknowledgedLog>,
    ) -> Verdict {
        let mut state = Arc::clone(&self.state).lock_owned().await;
        let now = self.clock.monotonic();

        // The same id starts at one address, and has just reported from another. Unless that other address
        // refuses connections, which shows that its daemon has ended, two copies of the store would run at
        // once.
        if !report.running
            && let Some(last_report) = state.last_reports.get(&node)
            && last_report.listen != report.listen
            && now.since(last_report.at) < RUNNING_TIMEOUT
            && !is_refused(&last_report.listen).await
        {
            return Verdict::RunsElsewhere(format!(
                "another copy of this store runs at {}, or did a moment ago",
                last_report.listen
            ));
        }

        let verdict = judge(state.known.get(&node), report, acknowledged);
        if verdict == Verdict::Current && report.running && state.note(node, report, now) {
            self.save(state).await;
        }
        verdict
    }

    /// Saves the known journals. The lock is held meanwhile, so a hanging device blocks only one thread.
    async fn save(&self, mut state: OwnedMutexGuard<JournalStates>) {
        let layout = self.layout.clone();
        let saving = tokio::task::spawn_blocking(move || {
            let saved = save_json(&layout, &layout.known_journals(), &state.known);
            let failed_before = std::mem::replace(&mut state.save_failed, saved.is_err());
            (saved, failed_before)
        });

        // On a full device, the save fails at each report. That must not fill the log.
        if let Ok((Err(error), failed_before)) = saving.await
            && !failed_before
        {
            tracing::warn!(%error, "cannot save what this node knows about other nodes' journals");
        }
    }
}

impl JournalStates {
    /// Remembers a report of a running node. Returns true if it should be saved now.
    fn note(&mut self, node: NodeId, report: &JournalReport, now: Moment) -> bool {
        let listen = report.listen.clone();
        self.last_reports.insert(node, LastReport { at: now, listen });

        let start = report.start;
        let old = self.known.get(&node).filter(|known| known.start == start);
        let grown = old.is_none_or(|known| known.frames < report.frames);
        let is_new = old.is_none();
        if !grown {
            return self.save_failed;
        }

        let frames = report.frames;
        self.known.insert(node, KnownJournal { start, frames });
        while self.known.len() > NODES_MAX {
            if let Some((oldest, _)) = self.known.pop_first() {
                self.last_reports.remove(&oldest);
            }
        }

        let save = is_new || self.save_failed || now.since(self.saved_at) >= SAVE_INTERVAL;
        if save {
            self.saved_at = now;
        }
        save
    }
}

/// Whether a journal is at least as new as what is known of it.
fn judge(
    known: Option<&KnownJournal>,
    report: &JournalReport,
    acknowledged: Option<AcknowledgedLog>,
) -> Verdict {
    let older = |why: String| Verdict::Older(format!("this store is an older copy of itself: {why}"));
    if let Some(known) = known {
        // A higher number is fine: this node may have missed starts. The same number with another nonce is a
        // start of another copy.
        let is_known_start = report.start == known.start;
        if !is_known_start && report.start.starts <= known.start.starts {
            return older(format!(
                "it was started {} times, but another node knows of start {}",
                report.start.starts, known.start.starts
            ));
        }

        // Only the frames of a starting node are compared. The reports of a running one may overtake each
        // other.
        if is_known_start && !report.running && report.frames < known.frames {
            return older(format!(
                "its journal ends at frame {}, but had reached frame {}",
                report.frames, known.frames
            ));
        }
    }

    match acknowledged {
        // If the sender has reached a later term, a new leader may have rightly removed entries that the
        // sender had acknowledged to this node. So a shorter log proves nothing then.
        Some(known) if !report.running && report.term <= known.term && report.log_index < known.log_index => {
            older(format!(
                "its log ends at entry {}, but it had acknowledged entry {}",
                report.log_index, known.log_index
            ))
        }
        _ => Verdict::Current,
    }
}

impl From<CompareJournalRequest> for JournalReport {
    fn from(request: CompareJournalRequest) -> Self {
        Self {
            start: StoreStart {
                starts: request.starts,
                nonce: request.nonce,
            },
            frames: request.frames,
            log_index: request.log_index,
            term: request.term,
            listen: request.listen,
            running: request.running,
        }
    }
}

impl From<Verdict> for CompareJournalResponse {
    fn from(verdict: Verdict) -> Self {
        let (verdict, reason) = match verdict {
            Verdict::Current => (WireVerdict::Current, String::new()),
            Verdict::Older(why) => (WireVerdict::Older, why),
            Verdict::RunsElsewhere(why) => (WireVerdict::RunsElsewhere, why),
        };
        Self {
            verdict: verdict.into(),
            reason,
        }
    }
}

impl From<CompareJournalResponse> for Verdict {
    fn from(response: CompareJournalResponse) -> Self {
        match response.verdict() {
            WireVerdict::Current => Self::Current,
            WireVerdict::Older => Self::Older(response.reason),
            WireVerdict::RunsElsewhere => Self::RunsElsewhere(response.reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use raftstore::disk::{Disk, SimDisk};
    use raftstore::testing::{ManualClock, at_s};

    use super::*;

    fn report(starts: u64, nonce: u64, frames: u64, running: bool) -> JournalReport {
        JournalReport {
            start: StoreStart { starts, nonce },
            frames,
            log_index: 10,
            term: 2,
            listen: "192.0.2.1:7400".into(),
            running,
        }
    }

    fn known(starts: u64, nonce: u64, frames: u64) -> KnownJournal {
        KnownJournal {
            start: StoreStart { starts, nonce },
            frames,
        }
    }

    fn is_older(known: &KnownJournal, report: &JournalReport) -> bool {
        matches!(judge(Some(known), report, None), Verdict::Older(_))
    }

    #[test]
    fn an_older_copy_is_told_from_a_restart() {
        let known = known(3, 7, 100);
        // The same run after a kill, and a start that crashed before another node knew of it.
        for current in [(3, 7, 100), (3, 7, 105), (4, 9, 105)] {
            let (starts, nonce, frames) = current;
            assert!(
                !is_older(&known, &report(starts, nonce, frames, false)),
                "{current:?}"
            );
        }
        // A copy of an earlier run, one of this run, and one that was started without the others.
        for older in [(2, 5, 90), (3, 7, 99), (3, 8, 105), (0, 0, 0)] {
            let (starts, nonce, frames) = older;
            assert!(
                is_older(&known, &report(starts, nonce, frames, false)),
                "{older:?}"
            );
        }
        // A running node learns that a later copy has taken its place.
        assert!(is_older(&known, &report(2, 5, 200, true)));
        assert!(
            !is_older(&known, &report(3, 7, 99, true)),
            "reports may overtake each other"
        );
        assert_eq!(judge(None, &report(0, 0, 0, false), None), Verdict::Current);
    }

    #[test]
    fn a_leader_knows_what_was_acknowledged_to_it() {
        let acknowledged = |term, log_index| Some(AcknowledgedLog { term, log_index });
        let asked = report(1, 1, 50, false);
        assert!(matches!(
            judge(None, &asked, acknowledged(2, 11)),
            Verdict::Older(_)
        ));
        assert_eq!(judge(None, &asked, acknowledged(2, 10)), Verdict::Current);
        // The node has followed another leader since, which may have replaced entries.
        assert_eq!(judge(None, &asked, acknowledged(1, 11)), Verdict::Current);
    }

    #[test]
    fn a_new_start_is_written_down_at_once_and_progress_now_and_then() {
        let mut state = JournalStates::default();
        assert!(state.note(1, &report(1, 1, 5, true), at_s(1)));
        assert!(!state.note(1, &report(1, 1, 9, true), at_s(6)));
        assert!(state.note(1, &report(1, 1, 10, true), at_s(700)));
        assert!(
            !state.note(1, &report(1, 1, 10, true), at_s(2000)),
            "nothing has changed"
        );
        assert!(state.note(1, &report(2, 1, 10, true), at_s(2001)));
        for node in 2..=100 {
            state.note(node, &report(1, 1, 1, true), at_s(2002));
        }
        assert_eq!(state.known.len(), NODES_MAX);
    }

    #[tokio::test]
    async fn a_failed_save_is_repeated_with_the_next_report() {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("/store")).unwrap();
        let layout = Layout::new(Arc::new(disk.clone()), Path::new("/store"));
        let journals = KnownJournals::load(&layout, ManualClock::at(0));

        disk.fail_write_at(1);
        for _ in 0..2 {
            let verdict = journals.compare(1, &report(2, 7, 10, true), None).await;
            assert_eq!(verdict, Verdict::Current);
        }

        let restarted = KnownJournals::load(&layout, ManualClock::at(0));
        let verdict = restarted.compare(1, &report(1, 5, 5, false), None).await;
        assert!(matches!(verdict, Verdict::Older(_)), "{verdict:?}");
    }

    #[test]
    fn fuzz_the_file() {
        bramble_fuzz::json::<BTreeMap<NodeId, KnownJournal>>(
            r#"{"1": {"start": {"starts": 1, "nonce": 2}, "frames": 3}}"#,
        );
    }
}

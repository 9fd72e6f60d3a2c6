//! Records the events of this node, merges those of the other nodes, and keeps all in the file `events` of
//! the store.
//!
//! Events spread without Raft. Each node report has a digest of its node's events. When a status shows an
//! unknown digest, or a node has just returned, [`EventRecorder::outdated`] wakes the daemon. The daemon then
//! collects a status with the events of all nodes, which `collect` merges.
//!
//! Some facts are known only later: the right time of day after a boot, the length of an absence, or that a
//! failed device was the reason for a crash. The node then *corrects* its event.
//!
//! - Only the node of an event corrects it, and it raises the revision, so that the correction replaces all
//!   copies.
//! - Recording never waits for the device. A background task saves the file, so a crash can lose the newest
//!   events, unless another node has them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::human::HOUR_S;
use bramble_data_dir::files;
use bramble_data_dir::layout::Layout;
use parking_lot::Mutex;
use raftstore::clock::{Clock, Moment};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::contact::{ContactReport, ContactWatch, NodePresence};
use super::event::{EventKind, NodeEvent};
use super::report::sentence;
use super::set::{EventSet, bounded_line};
use super::start::{DaemonSetup, DaemonStart, RunState, unplanned};
use crate::document::NodeReport;

/// The pause after each save, so that many events in a row do not wear the device.
const SAVE_PAUSE: Duration = Duration::from_secs(5);
/// A Pi boots with an old time. If the wall clock steps forward within this time after the start, it has been
/// set, and this daemon's events move with it.
const CLOCK_SET_WITHIN_S: u64 = HOUR_S;
const CLOCK_STEP_S_MIN: i64 = 10;
/// A scrub finds damaged chunks one by one. So there is at most one event for repairs in this time.
const REPAIRS_JOINED_S: u64 = HOUR_S;

/// The answer of a node to a request for events.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeEvents {
    events: Vec<NodeEvent>,
    contact: ContactReport,
}

/// The file `events` of a store.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct EventsFile {
    /// That of the daemon which has written the file.
    setup: Option<DaemonSetup>,
    /// The number of the first event that was recorded with this store. Earlier events under this node's name
    /// are those of a machine that it has replaced.
    first_number: Option<u64>,
    events: EventSet,
}

#[derive(Default)]
struct RecorderState {
    file: EventsFile,
    contact: ContactWatch,
    /// The number of this daemon's first event, which says how the last daemon has ended.
    start_number: u64,
    /// Whether the other nodes have been asked about the absence before the start.
    is_start_explained: bool,
    /// The wall clock at the start, as the present clock gives it.
    started_at_s: i64,
    /// The digests that the other nodes had at the last merge. They cause no further merge: a newer binary
    /// may keep other events, so its digest can differ for good.
    merged_digests: BTreeSet<u32>,
    /// The repairs that have an event already.
    chunks_repaired: u64,
    next_repairs_s: u64,
}

pub struct EventRecorder {
    node: String,
    layout: Layout,
    clock: Arc<dyn Clock>,
    started: Moment,
    state: Mutex<RecorderState>,
    /// The last state that this daemon has saved. `save` holds this lock while it writes the files.
    saved: Mutex<Option<RunState>>,
    unsaved: Notify,
    outdated: Notify,
}

impl EventRecorder {
    /// Records the start of the daemon. Blocks.
    #[must_use]
    pub fn open(layout: Layout, clock: Arc<dyn Clock>, start: DaemonStart) -> Self {
        let mut file: EventsFile = files::read_json(&**layout.disk(), &layout.events()).unwrap_or_default();
        let events = start.events(file.setup.as_ref(), RunState::load(&layout));
        file.setup = Some(start.setup);

        let recorder = Self {
            node: start.node,
            layout,
            started: clock.monotonic(),
            state: Mutex::new(RecorderState {
                file,
                started_at_s: clock.wall().sec,
                ..RecorderState::default()
            }),
            clock,
            saved: Mutex::default(),
            unsaved: Notify::new(),
            outdated: Notify::new(),
        };
        {
            let state = &mut *recorder.state.lock();
            let numbers = events
                .into_iter()
                .map(|(kind, text)| recorder.add(state, kind, &text, None));
            state.start_number = numbers.min().unwrap_or(0);
            state.file.first_number.get_or_insert(state.start_number);
        }
        recorder
    }

    /// Writes the line of the log, and records the event. `text` follows the name of this node. The status page shows
    /// it, so it must have no paths and no secrets.
    pub fn record(&self, kind: EventKind, text: &str) {
        self.add(&mut self.state.lock(), kind, text, None);
    }

    /// Logs and records an event of this node, and returns its number.
    fn add(&self, state: &mut RecorderState, kind: EventKind, text: &str, away_s: Option<u64>) -> u64 {
        let node = self.node.clone();
        let text = bounded_line(text);
        let at_s = self.clock.wall().sec;
        let line = sentence(&node, &text, away_s);
        if kind.is_trouble() {
            tracing::warn!("{line}");
        } else {
            tracing::info!("{line}");
        }

        let number = state.file.events.next_number(at_s);
        self.merge(
            state,
            vec![NodeEvent {
                number,
                node,
                revision: 0,
                at_s,
                kind,
                text,
                away_s,
            }],
        );
        number
    }

    fn merge(&self, state: &mut RecorderState, events: Vec<NodeEvent>) {
        if state.file.events.merge(events) {
            self.unsaved.notify_one();
        }
    }

    /// Applies `change` to this node's events with these numbers, as new revisions.
    fn correct(
        &self,
        state: &mut RecorderState,
        numbers: impl RangeBounds<u64>,
        change: impl Fn(&mut NodeEvent),
    ) {
        let own = state.file.events.of_node(&self.node);
        let mut events: Vec<_> = own
            .filter(|event| numbers.contains(&event.number))
            .cloned()
            .collect();
        for event in &mut events {
            event.revision = event.revision.saturating_add(1);
            change(event);
        }
        self.merge(state, events);
    }

    fn since_start_s(&self, time: Moment) -> u64 {
        time.since(self.started).as_secs()
    }

    /// Call this each second. `answered` is the time of the leader's last answer. `silent_s` has each other
    /// node, with its silence at that time. `is_stalled` says that this node waits for its device, and
    /// `chunks_repaired` counts since the daemon started.
    pub fn observe(
        &self,
        answered: Option<Moment>,
        silent_s: &BTreeMap<String, Option<u64>>,
        is_stalled: bool,
        chunks_repaired: u64,
    ) {
        let state = &mut *self.state.lock();
        let now_s = self.since_start_s(self.clock.monotonic());
        let answered_s = answered.map(|time| self.since_start_s(time));
        if state.contact.observe(now_s, answered_s, silent_s, is_stalled) {
            self.outdated.notify_one();
        }

        // The wall clock minus the running time stays the same, unless somebody sets the clock.
        let started_at_s = self.clock.wall().sec.saturating_sub_unsigned(now_s);
        let step_s = started_at_s.saturating_sub(std::mem::replace(&mut state.started_at_s, started_at_s));
        if step_s >= CLOCK_STEP_S_MIN && now_s < CLOCK_SET_WITHIN_S {
            let now_at_s = self.clock.wall().sec;
            self.correct(state, state.start_number.., |event| {
                event.at_s = event.at_s.saturating_add(step_s).min(now_at_s)
            });
        }

        let chunks = chunks_repaired.saturating_sub(state.chunks_repaired);
        if chunks > 0 && now_s >= state.next_repairs_s {
            state.chunks_repaired = chunks_repaired;
            state.next_repairs_s = now_s + REPAIRS_JOINED_S;
            let plural = if chunks == 1 { "" } else { "s" };
            self.add(
                state,
                EventKind::Repair,
                &format!("repaired {chunks} damaged chunk{plural}"),
                None,
            );
        }
    }

    pub(crate) fn presence(&self) -> NodePresence {
        let state = self.state.lock();
        let file = &state.file;
        let absences =
            file.events
                .absences_of_day(&self.node, file.first_number.unwrap_or(0), self.clock.wall().sec);

        // Only a node that kept running can tell the length of an absence. Without one, all nodes were off.
        let is_unseen = |event: &&NodeEvent| event.kind == EventKind::PowerLoss && event.away_s.is_none();

        // Leave out the event of the start until the other nodes have answered. Before that, a failed device
        // looks like a crash, and an alert would report the wrong cause.
        let is_certain = |event: &&NodeEvent| state.is_start_explained || event.number != state.start_number;

        NodePresence {
            up_s: self.since_start_s(self.clock.monotonic()),
            absences: absences
                .iter()
                .filter(is_certain)
                .map(|event| event.kind)
                .collect(),
            unseen_power_losses: absences.iter().filter(is_unseen).count(),
            events_digest: file.events.digest(),
        }
    }

    pub(crate) fn for_others(&self) -> NodeEvents {
        let state = self.state.lock();
        NodeEvents {
            events: state.file.events.events().to_vec(),
            contact: state.contact.report.clone(),
        }
    }

    /// Each status calls this with the reports of the other nodes. If it has asked them for their events,
    /// this takes the events out of the reports, merges them, explains this node's last absence, and returns
    /// all events. Otherwise it only compares the digests.
    pub(crate) fn collect<'a>(
        &self,
        were_asked: bool,
        others: impl Iterator<Item = &'a mut NodeReport>,
    ) -> Option<Vec<NodeEvent>> {
        let state = &mut *self.state.lock();
        let mut digests = BTreeSet::new();
        let mut contacts = Vec::new();
        for report in others {
            digests.extend(report.presence.as_ref().map(|presence| presence.events_digest));
            if let Some(NodeEvents { events, contact }) = report.events.take() {
                self.merge(state, events);
                contacts.push(contact);
            }
        }

        if !were_asked {
            digests.remove(&state.file.events.digest());
            if !digests.is_subset(&state.merged_digests) {
                self.outdated.notify_one();
            }
            return None;
        }

        state.merged_digests = digests;
        self.note_returned_device(state);
        if state.contact.has_settled() {
            if !std::mem::replace(&mut state.is_start_explained, true)
                && let Some(away_s) = state.contact.away_before_start_s(&self.node, &contacts)
            {
                self.correct(state, state.start_number..=state.start_number, |event| {
                    event.away_s = Some(away_s)
                });
            }
            if let Some((kind, away_s)) = state.contact.explain_outage(&contacts) {
                self.add(state, kind, &unplanned(kind).1, Some(away_s));
            }
        }

        Some(state.file.events.events().to_vec())
    }

    /// Corrects the event of the start if the device had failed. A daemon cannot record its end on a failed
    /// device, so the next one assumes a crash or a loss of power. Only the other nodes have the event of the
    /// temporary node that ran in between.
    fn note_returned_device(&self, state: &mut RecorderState) {
        use EventKind::{Crash, DeviceFailure, Node, PowerLoss, Restart, Upgrade};
        let number = state.start_number;
        let text = "got the device back";
        let starts: Vec<_> = state
            .file
            .events
            .of_node(&self.node)
            .filter(|event| event.number <= number)
            .map(|event| event.kind)
            .filter(|kind| matches!(kind, PowerLoss | Crash | DeviceFailure | Restart | Upgrade | Node))
            .collect();

        // The newest comes first: this start, and before it that of the temporary node.
        if matches!(starts[..], [PowerLoss | Crash, DeviceFailure, ..]) {
            tracing::info!("{} {text}, whose failure had ended the daemon", self.node);
            self.correct(state, number..=number, |event| {
                event.kind = Restart;
                event.text = text.into();
            });
        }
    }

    /// Waits until this node should ask the others for their events.
    pub async fn outdated(&self) {
        self.outdated.notified().await;
    }

    /// The state to save for a daemon that ends because a leader has ended its session. It passes the cause
    /// of the absence on to the next daemon.
    #[must_use]
    pub fn state_without_session(&self) -> RunState {
        let cause = self.state.lock().contact.unreported_cause();
        cause.map_or(RunState::Stopped, RunState::Away)
    }

    /// Writes the events to the store. Tells the next daemon that this one is in the state `run`. Blocks.
    pub fn save(&self, run: RunState) {
        let mut saved = self.saved.lock();
        let file = self.state.lock().file.clone();
        let mut written = files::replace_json(&**self.layout.disk(), &self.layout.events(), &file);

        // An end is always saved. `Running` is saved only as the first state, so that an event during the
        // shutdown cannot undo the end. And it needs the file above, because the next daemon compares the
        // boot id in there to tell a crash from a loss of power.
        if run != RunState::Running || (saved.is_none() && written.is_ok()) {
            written = run
                .save(&self.layout)
                .inspect(|()| *saved = Some(run))
                .and(written);
        }

        if let Err(error) = written {
            tracing::warn!(%error, "cannot save the events");
        }
    }

    /// Saves new events, until the node stops.
    pub async fn keep_saved(self: Arc<Self>) {
        loop {
            self.unsaved.notified().await;
            let recorder = Arc::clone(&self);
            let _ = tokio::task::spawn_blocking(move || recorder.save(RunState::Running)).await;
            tokio::time::sleep(SAVE_PAUSE).await;
        }
    }
}

//! The rules for each object, from docs/SEMANTICS.md.
//!
//! Every node sees a change once its call has returned. The change is safe once its node has synced it, or
//! once another node has used the object. Until then, a crash of its node can undo the latest changes. The
//! end of the node's session can do the same, and no file that was open then may hide that in an fsync.
//!
//! There is one exception. While the leader bypasses a silent node, a call of another node that changes nothing may miss
//! the silent node's unsynced changes. They stay unsynced.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::checker::{Event, Verdict, check};
use super::consequences::Consequences;
use super::history::{Act, Call, Object, Outcome, RenameMode};

/// Number of names in a directory of [`Object::Names`].
pub const SLOTS: u8 = 4;
/// The state of a log whose contents no program has read or will read.
const UNSEEN: u64 = u64::MAX;

/// One run of a node's daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DaemonRun {
    pub node: usize,
    /// How often the daemon was restarted before.
    pub run: usize,
}

/// Something that affects an object, and that the model must explain.
#[derive(Debug, Clone)]
pub enum EventKind {
    /// A program's call.
    Call(DaemonRun, Call),
    /// A successful fsync of another object on the same node. It covers all names, and must not succeed if
    /// some were lost. The number is the time at which its file was opened.
    SyncElsewhere(DaemonRun, u64),
    /// A failed fsync of another object on the same node. It reports all lost names.
    LossReported(DaemonRun, u64),
    /// The daemon was killed. Its unsynced changes may be lost.
    Crash(DaemonRun),
    /// The session may have ended after this time. Unsynced changes may be lost, and the next fsync must
    /// report it.
    Expiry(DaemonRun, u64),
}

/// The state of an object, and what a crash may restore.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    /// The contents: the last write, the hash of a log, the modes of names, or the holder of a lock.
    value: u64,
    /// The daemon whose changes are not synced yet.
    holder: Option<DaemonRun>,
    /// The values before each of its unsynced changes.
    before: BTreeSet<u64>,
    /// Daemons that have lost changes, and the reports of these losses.
    losses: BTreeMap<DaemonRun, LossReports>,
}

/// The reports of a loss on its node.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct LossReports {
    /// Earliest time of the loss.
    since_us: u64,
    /// The open files that have reported the loss. The time at which a file was opened identifies it.
    files: BTreeSet<u64>,
}

/// The rules for one object.
pub struct Model<'a> {
    object: Object,
    faults: &'a Consequences,
    /// Hashes of all log contents that a program has read, and of every shorter beginning of them.
    seen: HashSet<u64>,
    /// All renames.
    renames: Vec<Call>,
}

impl EventKind {
    /// True if this event allows nothing that would be impossible without it.
    #[must_use]
    pub fn is_passive(&self) -> bool {
        match self {
            Self::Call(_, call) => match call.outcome {
                Outcome::Saw(_) | Outcome::Refused => true,
                Outcome::Done => matches!(call.act, Act::Sync | Act::Guarded),
                Outcome::Torn(_) | Outcome::Failed(_) => false,
            },
            Self::SyncElsewhere(..) => true,
            Self::LossReported(..) | Self::Crash(_) | Self::Expiry(..) => false,
        }
    }
}

impl<'a> Model<'a> {
    /// Builds the rules for `object`. `calls` are all calls on it.
    #[must_use]
    pub fn new(object: Object, calls: &[Call], faults: &'a Consequences) -> Self {
        let mut seen = HashSet::from([0]);
        if let Object::Log(_) = object {
            for call in calls {
                if let Outcome::Saw(records) = &call.outcome {
                    let mut hash = 0;
                    for record in records {
                        hash = append(hash, *record);
                        seen.insert(hash);
                    }
                }
            }
        }
        let renames = calls.iter().filter(|call| matches!(call.act, Act::Move { .. }));
        Self {
            object,
            faults,
            seen,
            renames: renames.cloned().collect(),
        }
    }

    /// Looks for an order of these events that the rules allow.
    #[must_use]
    pub fn check(&self, events: &[Event<EventKind>]) -> Verdict<State> {
        let step = |state: &State, event: &EventKind| self.step(state, event);
        check(Self::initial(), events, step, EventKind::is_passive)
    }

    /// The state before the first call.
    fn initial() -> State {
        State {
            value: 0,
            holder: None,
            before: BTreeSet::new(),
            losses: BTreeMap::new(),
        }
    }

    /// Returns the states that may follow. There are none if the event is impossible now.
    fn step(&self, state: &State, event: &EventKind) -> Vec<State> {
        match event {
            EventKind::Call(daemon, call) => self.call(state, *daemon, call),
            EventKind::SyncElsewhere(daemon, opened_us) if hides_loss(state, *daemon, *opened_us) => {
                Vec::new()
            }
            EventKind::SyncElsewhere(daemon, _) => vec![synced(state, *daemon)],
            EventKind::LossReported(daemon, opened_us) => vec![report_loss(state, *daemon, *opened_us)],
            EventKind::Crash(daemon) => self.lose(state, *daemon, None),
            EventKind::Expiry(daemon, since_us) => self.lose(state, *daemon, Some(*since_us)),
        }
    }

    fn call(&self, state: &State, daemon: DaemonRun, call: &Call) -> Vec<State> {
        match (call.act, &call.outcome) {
            (_, Outcome::Torn(_)) => Vec::new(),
            (Act::Sync, Outcome::Failed(_)) => {
                // After a failed fsync, the changes may or may not be lost.
                let mut states = self.lose(state, daemon, None);
                states.push(state.clone());
                states
                    .iter()
                    .map(|state| report_loss(state, daemon, call.opened_us))
                    .collect()
            }
            (Act::Sync, _) if hides_loss(state, daemon, call.opened_us) => Vec::new(),
            (Act::Sync, _) => vec![synced(state, daemon)],
            (act, outcome) => {
                let changed = self.change(state, daemon, act, outcome);
                let unchanged = self
                    .finds_one_file(state, call)
                    .then(|| after_use(state, daemon, state.value));
                let missed = self
                    .misses_late_changes(state, daemon, call)
                    .then(|| state.clone());
                changed.into_iter().chain(unchanged).chain(missed).collect()
            }
        }
    }

    /// Whether the call has only read, and has seen what a bypassed node had committed.
    fn misses_late_changes(&self, state: &State, daemon: DaemonRun, call: &Call) -> bool {
        let is_hidden = |holder: DaemonRun| {
            holder.node != daemon.node
                && self
                    .faults
                    .may_hide_changes(holder.node, call.start_us, call.end_us)
        };
        let is_seen = |&value: &u64| {
            let committed = State {
                value,
                ..Self::initial()
            };
            let after = self.change(&committed, daemon, call.act, &call.outcome);
            after.is_some_and(|after| after.value == value)
        };
        // The kernel refuses some changes of names by itself, after a lookup.
        matches!(call.outcome, Outcome::Saw(_) | Outcome::Refused)
            && state.holder.is_some_and(is_hidden)
            && state.before.iter().any(is_seen)
    }

    /// Whether a rename may have succeeded without doing anything. The kernel looks up the two names one
    /// after the other. If another node renames the first name to the second in between, the kernel finds the
    /// same file twice.
    fn finds_one_file(&self, state: &State, call: &Call) -> bool {
        let Act::Move { to, how, .. } = call.act else {
            return false;
        };
        let gives_name = |other: &Call| match other.act {
            Act::Move {
                from: one,
                to: another,
                how,
            } => another == to || (how == RenameMode::Exchange && one == to),
            _ => false,
        };
        let meanwhile = |other: &&Call| {
            // A failed call may still take effect later.
            let is_over = other.end_us < call.start_us && !matches!(other.outcome, Outcome::Failed(_));
            other.node != call.node && other.start_us <= call.end_us && !is_over
        };
        how != RenameMode::Keep
            && call.outcome == Outcome::Done
            && slot(state.value, to) != 0
            && self.renames.iter().filter(meanwhile).any(gives_name)
    }

    /// Applies any call except fsync.
    fn change(&self, state: &State, daemon: DaemonRun, act: Act, outcome: &Outcome) -> Option<State> {
        let value = match self.object {
            Object::Names(_) => names(state.value, act, outcome)?,
            Object::Lock(_) => lock(state.value, lock_value(daemon), act, outcome)?,
            Object::Log(_) => self.log(state.value, act, outcome)?,
            Object::Register(_) | Object::Replaced(_) => match (act, outcome) {
                (Act::Write(value), _) => value,
                (_, Outcome::Saw(found)) => (found[..] == [state.value]).then_some(state.value)?,
                _ => return None,
            },
        };
        if matches!(self.object, Object::Lock(_)) {
            return Some(State {
                value,
                ..state.clone()
            });
        }
        Some(after_use(state, daemon, value))
    }

    fn log(&self, value: u64, act: Act, outcome: &Outcome) -> Option<u64> {
        match (act, outcome) {
            (Act::Append(record), _) => {
                let value = append(value, record);
                Some(if self.seen.contains(&value) { value } else { UNSEEN })
            }
            (_, Outcome::Saw(records)) => {
                (records.iter().fold(0, |hash, record| append(hash, *record)) == value).then_some(value)
            }
            _ => None,
        }
    }

    /// Returns the possible states after a node has lost its unsynced changes.
    fn lose(&self, state: &State, daemon: DaemonRun, since_us: Option<u64>) -> Vec<State> {
        if let Object::Lock(_) = self.object {
            let mut free = state.clone();
            if state.value == lock_value(daemon) {
                free.value = 0;
            }
            return vec![free];
        }
        if state.holder != Some(daemon) {
            return Vec::new();
        }
        let left = |value: &u64| {
            let mut losses = state.losses.clone();
            if let Some(since_us) = since_us {
                let files = BTreeSet::new();
                losses.insert(daemon, LossReports { since_us, files });
            }
            State {
                value: *value,
                holder: None,
                before: BTreeSet::new(),
                losses,
            }
        };
        state.before.iter().map(left).collect()
    }
}

/// Returns the state after `daemon` has used the object and left it with `value`.
fn after_use(state: &State, daemon: DaemonRun, value: u64) -> State {
    let mut state = state.clone();
    if state.holder != Some(daemon) {
        // The previous holder has committed its changes, because this node asked for them.
        state.holder = None;
        state.before.clear();
    }
    if value != state.value {
        state.holder = Some(daemon);
        if state.value != UNSEEN {
            state.before.insert(state.value);
        }
        state.value = value;
    }
    state
}

/// Returns the state in which no change of `daemon` can be lost any more.
fn synced(state: &State, daemon: DaemonRun) -> State {
    let mut state = state.clone();
    if state.holder == Some(daemon) {
        state.holder = None;
        state.before.clear();
    }
    state
}

/// Whether a successful fsync hides a loss. A file that was opened after the loss need not report it.
fn hides_loss(state: &State, daemon: DaemonRun, opened_us: u64) -> bool {
    state.losses.get(&daemon).is_some_and(|reports| {
        let is_new = opened_us >= reports.since_us;
        !reports.files.contains(&opened_us) && !is_new
    })
}

fn report_loss(state: &State, daemon: DaemonRun, opened_us: u64) -> State {
    let mut state = state.clone();
    if let Some(reports) = state.losses.get_mut(&daemon) {
        reports.files.insert(opened_us);
    }
    state
}

fn append(hash: u64, record: u64) -> u64 {
    (hash ^ record)
        .wrapping_add(1)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .rotate_left(29)
}

/// The value of a lock that this daemon holds.
fn lock_value(daemon: DaemonRun) -> u64 {
    (daemon.run * 100 + daemon.node + 1) as u64
}

fn lock(holder: u64, asking: u64, act: Act, outcome: &Outcome) -> Option<u64> {
    match (act, outcome) {
        (Act::Lock, Outcome::Refused) => (holder != 0 && holder != asking).then_some(holder),
        (Act::Lock, _) => (holder == 0).then_some(asking),
        // A program can also release a lock that it has already lost.
        (Act::Unlock, _) => Some(if holder == asking { 0 } else { holder }),
        (Act::Guarded, Outcome::Done) => (holder == asking).then_some(holder),
        _ => Some(holder),
    }
}

/// Returns the token of the file with this name, or 0 if there is none.
fn slot(value: u64, slot: u8) -> u64 {
    value >> (slot * 16) & 0xffff
}

fn names(value: u64, act: Act, outcome: &Outcome) -> Option<u64> {
    let get = |name: u8| slot(value, name);
    let set = |value: u64, slot: u8, token: u64| value & !(0xffff << (slot * 16)) | token << (slot * 16);
    let is_refused = *outcome == Outcome::Refused;
    let (is_possible, next) = match act {
        Act::Create { slot, token } => (get(slot) == 0, set(value, slot, u64::from(token))),
        Act::Remove(slot) => (get(slot) != 0, set(value, slot, 0)),
        Act::Move { from, to, how } => {
            let replaced = if how == RenameMode::Exchange { get(to) } else { 0 };
            let is_possible = match how {
                RenameMode::Replace => get(from) != 0,
                RenameMode::Keep => get(from) != 0 && get(to) == 0,
                RenameMode::Exchange => get(from) != 0 && get(to) != 0,
            };
            (is_possible, set(set(value, to, get(from)), from, replaced))
        }
        Act::Lookup(slot) => return (*outcome == Outcome::Saw(vec![get(slot)])).then_some(value),
        Act::List(slot) => {
            return (*outcome == Outcome::Saw(vec![u64::from(get(slot) != 0)])).then_some(value);
        }
        _ => return None,
    };
    match (is_possible, is_refused) {
        (true, false) => Some(next),
        (false, true) => Some(value),
        _ => None,
    }
}

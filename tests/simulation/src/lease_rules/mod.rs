//! Checks each rule of docs/design/leases.md at the moment at which a node acts on it.
//!
//! A program suffers from a broken rule only if it uses the right file in the right second. Margins and second defences
//! hide the rest. So a daemon logs each step with the field `rule`, and this module compares it with the true time and
//! with the steps of all other nodes.

mod holders;
mod sessions;

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::Event;
use tracing::field::{Field, Visit};

use self::holders::LeaseHolders;
use self::sessions::SessionLedger;
pub use self::sessions::SessionPhase;
use crate::kernel::Kernel;
use crate::os::{self, HostId};

pub const FIELD: &str = "rule";

static LEDGERS: Mutex<(LeaseHolders, SessionLedger)> =
    Mutex::new((LeaseHolders::new(), SessionLedger::new()));

/// The fields of one log statement. Each kind has only some of them.
#[derive(Debug, Default)]
struct RuleStep {
    kind: String,
    ino: u64,
    session: u64,
    /// The log entry that a node applies, or the last one that it has applied.
    index: u64,
    /// On the clock of the node.
    time: Duration,
    /// The only flag of this kind, such as `is_exclusive`.
    flag: bool,
}

impl Visit for RuleStep {
    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "ino" => self.ino = value,
            "session" => self.session = value,
            "index" | "applied" => self.index = value,
            name => panic!("no rule has the field {name}"),
        }
    }

    fn record_u128(&mut self, _: &Field, time_us: u128) {
        self.time = Duration::from_micros(time_us.try_into().unwrap());
    }

    fn record_bool(&mut self, _: &Field, value: bool) {
        self.flag = value;
    }

    fn record_str(&mut self, _: &Field, value: &str) {
        value.clone_into(&mut self.kind);
    }

    fn record_debug(&mut self, field: &Field, _: &dyn fmt::Debug) {
        panic!("the field {field} of a rule is no number");
    }
}

pub fn note(event: &Event<'_>) {
    // The audit applies copies of the logs, on no host.
    let Some(host) = os::current_host() else { return };
    let mut step = RuleStep::default();
    event.record(&mut step);
    let (holders, sessions) = &mut *LEDGERS.lock();
    let RuleStep {
        ino,
        session,
        index,
        time,
        flag,
        ..
    } = step;
    match step.kind.as_str() {
        "session begins" => holders.begin_session(host, session),
        "session over" => holders.end_session(host, session),
        "keep-alive sent" => sessions.note_sent(host, session, flag),
        "keep-alive answered" => sessions.note_answer(host, flag),
        "suspending" => sessions.note_suspending(),
        "valid" => {
            sessions.check_validity(host, time);
            holders.extend_validity(host, time);
        }
        "created" => holders.create(host, ino),
        "held" => holders.hold(host, ino, flag),
        "gone" => holders.give_up(host, ino),
        "cached" => holders.check_cached(host, time),
        "read" => holders.check_use(host, ino, false, time, index),
        "used" => holders.check_use(host, ino, flag, time, index),
        // The other steps come from the log, which each node applies.
        _ if !sessions.is_first_to_apply(&step) => {}
        "committed" => {
            sessions.check_commit(session, index);
            holders.commit(session, ino, index);
        }
        kind => {
            let phase = match kind {
                "resumed" => SessionPhase::Running,
                "suspended" => SessionPhase::Suspended,
                "bypassed" => SessionPhase::Bypassed,
                "expired" => SessionPhase::Ended,
                _ => panic!("no rule has the step {kind}"),
            };
            sessions.enter(session, phase, holders.host_of(session));
        }
    }
}

/// The mount of `host` has ended, so its leases serve no program. `next` replaces it.
pub fn note_end_of_mount(host: HostId, next: Option<&Arc<Kernel>>) {
    LEDGERS
        .lock()
        .0
        .replace_mount(host, next.map(Arc::downgrade).unwrap_or_default());
}

/// The session under which the mount of `host` holds its leases.
pub fn session_of(host: HostId) -> Option<u64> {
    LEDGERS.lock().0.session_of(host)
}

pub fn phase_of(session: u64) -> SessionPhase {
    LEDGERS.lock().1.phase_of(session)
}

/// How often leaders have proposed to suspend a running session. An election can discard such a proposal.
pub fn suspensions() -> u64 {
    LEDGERS.lock().1.suspensions()
}

/// The times in which other nodes could get leases without asking `host`, by the simulation's clock.
pub fn bypasses_of(host: HostId) -> Vec<Range<Duration>> {
    LEDGERS.lock().1.bypasses_of(host)
}

/// The exception to invariant 4: whether a read that has run `since` then may miss the unsynced changes of `host`.
pub fn may_hide_changes(host: HostId, since: Duration) -> bool {
    bypasses_of(host).last().is_some_and(|time| time.end >= since)
}

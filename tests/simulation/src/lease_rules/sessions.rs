//! The rules for keep-alives, and for the suspension and the end of a session.
//!
//! The times here are those of docs/design/leases.md. They are no constants of the daemon, so that a wrong one shows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::RuleStep;
use crate::os::{self, HostId};

/// On the clock of the node that has sent the keep-alive.
const VALIDITY_MAX: Duration = Duration::from_secs(4);
/// Five seconds on the fastest clock of the simulation.
const SILENCE_MIN: Duration = Duration::from_millis(4760);

/// As the log has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionPhase {
    Running,
    Suspended,
    Bypassed,
    Ended,
}

#[derive(Debug, Clone, Copy)]
struct SentKeepAlive {
    session: u64,
    is_starting: bool,
    at: Duration,
    at_on_host: Duration,
}

pub(super) struct SessionLedger {
    sent: BTreeMap<HostId, SentKeepAlive>,
    /// The last keep-alive of each node that may extend its leases.
    confirmed: BTreeMap<HostId, SentKeepAlive>,
    /// The sessions that do not run, each with the time at which it has stopped if it had leases then.
    stopped: BTreeMap<u64, (SessionPhase, Duration)>,
    suspensions: u64,
    /// A bypass that lasts has no end yet.
    bypasses: Vec<(u64, HostId, Range<Duration>)>,
    /// The newest log entry that any node has applied, and its steps so far.
    newest_entry: (u64, BTreeSet<(String, u64, u64)>),
}

impl SessionLedger {
    pub(super) const fn new() -> Self {
        Self {
            sent: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            stopped: BTreeMap::new(),
            suspensions: 0,
            bypasses: Vec::new(),
            newest_entry: (0, BTreeSet::new()),
        }
    }

    /// No node can act on an entry before the first one has applied it.
    pub(super) fn is_first_to_apply(&mut self, step: &RuleStep) -> bool {
        if step.index > self.newest_entry.0 {
            self.newest_entry = (step.index, BTreeSet::new());
        }
        let (index, steps) = &mut self.newest_entry;
        step.index == *index && steps.insert((step.kind.clone(), step.session, step.ino))
    }

    pub(super) fn note_sent(&mut self, host: HostId, session: u64, is_starting: bool) {
        let sent = SentKeepAlive {
            session,
            is_starting,
            at: os::now(),
            at_on_host: os::host_time(host),
        };
        self.sent.insert(host, sent);
    }

    pub(super) fn note_answer(&mut self, host: HostId, is_alive: bool) {
        let sent = self.sent[&host];
        if !is_alive || sent.is_starting {
            return;
        }
        // A daemon that was paused can get an answer from long ago.
        if let Some((phase, since)) = self.stopped.get(&sent.session) {
            assert!(
                *since >= sent.at + SILENCE_MIN,
                "invariant 4: a leader has confirmed a keep-alive of a session that is {phase:?} since {since:.4?}: {sent:?}"
            );
        }
        self.confirmed.insert(host, sent);
    }

    pub(super) fn check_validity(&self, host: HostId, until: Duration) {
        let confirmed = self.confirmed.get(&host);
        assert!(
            confirmed.is_some_and(|sent| until <= sent.at_on_host + VALIDITY_MAX),
            "invariant 4: leases are valid for over 4 s after a confirmed keep-alive: until {until:.4?} after {confirmed:?}"
        );
    }

    pub(super) fn check_commit(&self, session: u64, index: u64) {
        let phase = self.phase_of(session);
        assert!(
            phase == SessionPhase::Running,
            "invariant 5: a session that is {phase:?} has committed the entry {index}"
        );
    }

    /// `holder` still has the leases of the session.
    pub(super) fn enter(&mut self, session: u64, phase: SessionPhase, holder: Option<HostId>) {
        let (before, now) = (self.phase_of(session), os::now());
        if before == SessionPhase::Ended {
            return;
        }
        if phase == SessionPhase::Running {
            self.stopped.remove(&session);
        } else {
            let confirmed = holder.and_then(|host| self.confirmed.get(&host));
            if let Some(sent) = confirmed.filter(|sent| sent.session == session) {
                let silence = now - sent.at;
                assert!(
                    silence >= SILENCE_MIN,
                    "invariant 4: a session is {phase:?} only {silence:.3?} after a confirmed keep-alive of the host {holder:?}"
                );
            }
            // The end that a node asks for itself can overtake the answer to its keep-alive.
            let since = holder.map_or(Duration::MAX, |_| now);
            self.stopped.entry(session).or_insert((phase, since)).0 = phase;
        }
        match (before == SessionPhase::Bypassed, phase == SessionPhase::Bypassed) {
            (false, true) => self
                .bypasses
                .extend(holder.map(|host| (session, host, now..Duration::MAX))),
            (true, false) => {
                let own = self.bypasses.iter_mut().filter(|(of, ..)| *of == session);
                own.for_each(|(_, _, time)| time.end = time.end.min(now));
            }
            _ => {}
        }
    }

    pub(super) fn phase_of(&self, session: u64) -> SessionPhase {
        self.stopped
            .get(&session)
            .map_or(SessionPhase::Running, |(phase, _)| *phase)
    }

    pub(super) fn note_suspending(&mut self) {
        self.suspensions += 1;
    }

    pub(super) fn suspensions(&self) -> u64 {
        self.suspensions
    }

    pub(super) fn bypasses_of(&self, host: HostId) -> Vec<Range<Duration>> {
        let own = self.bypasses.iter().filter(|(_, of, _)| *of == host);
        own.map(|(_, _, time)| time.clone()).collect()
    }
}

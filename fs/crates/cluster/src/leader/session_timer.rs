//! Decides when the leader suspends or ends a session. All times are on the leader's monotonic clock.

use bramble_base::timing::{
    BLOCKING_MAX, INVALID_AFTER, RECONNECT_TIME, SESSION_TIMEOUT, SILENT_RECALL_MAX, SUSPECT_AFTER,
    SUSPENSION_MAX,
};
use raftstore::clock::Moment;
use raftstore::meta::SessionId;

const LOCK_WANTED: SessionVerdict =
    SessionVerdict::End("another node waits for one of its locks or open files");
const TIME_OVER: SessionVerdict = SessionVerdict::End("it has been silent for 3 minutes");

/// What this leader last learned about a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SessionPhase {
    /// Nothing.
    Unheard,
    /// Only when an earlier leader can last have heard from it.
    Inherited,
    /// Its daemon is starting, and uses no lease.
    Starting,
    Running,
    /// It is silent, and its node has not answered a probe.
    Unreachable,
    /// It is silent, but its node answers again.
    Reconnecting,
}

/// An open session, as the leader sees it now.
#[derive(Debug, Clone, Copy, Default)]
pub struct JudgedSession {
    pub id: SessionId,
    /// Another node waits for it, and it does not answer.
    pub is_blocking: bool,
    /// It has not reported its leases to this leader.
    pub is_awaited: bool,
    pub is_suspended: bool,
}

/// What the leader must do with a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionVerdict {
    /// Its node is silent, and no other node wants the session.
    Suspend,
    /// As `Suspend`, but other nodes wait for its leases, or for its report of them.
    Bypass,
    /// With the reason.
    End(&'static str),
}

#[derive(Debug)]
pub(super) struct SessionTimer {
    phase: SessionPhase,
    /// The last keep-alive.
    heard_at: Moment,
    /// The last keep-alive that may have extended the leases.
    renewed_at: Moment,
    /// The last moment at which no other node waited for the session.
    unwanted_at: Moment,
    /// Another node has wanted a lock of the session since the last keep-alive.
    is_lock_wanted: bool,
}

impl SessionTimer {
    /// For a session that gets the full time from `now` on.
    pub(super) fn new(now: Moment) -> Self {
        Self {
            phase: SessionPhase::Unheard,
            heard_at: now,
            renewed_at: now,
            unwanted_at: now,
            is_lock_wanted: false,
        }
    }

    /// `last_contact` is the last moment at which an earlier leader can have confirmed a keep-alive.
    pub(super) fn inherited(last_contact: Moment) -> Self {
        Self {
            phase: SessionPhase::Inherited,
            ..Self::new(last_contact)
        }
    }

    pub(super) fn note_keep_alive(&mut self, now: Moment, is_starting: bool) {
        (self.heard_at, self.is_lock_wanted) = (now, false);
        if is_starting {
            self.phase = SessionPhase::Starting;
        } else {
            (self.phase, self.renewed_at) = (SessionPhase::Running, now);
        }
    }

    pub(super) fn note_probe(&mut self, now: Moment, has_answered: bool) {
        self.phase = match (self.phase, has_answered) {
            (SessionPhase::Running, false) if self.is_suspect(now) => SessionPhase::Unreachable,
            (SessionPhase::Unreachable | SessionPhase::Inherited, true) => SessionPhase::Reconnecting,
            // A node that answers all the time is silent on purpose: its device hangs.
            (phase, _) => phase,
        };
    }

    pub(super) fn note_lock_wanted(&mut self) {
        self.is_lock_wanted = true;
    }

    pub(super) fn note_unwanted(&mut self, now: Moment) {
        self.unwanted_at = now;
    }

    pub(super) fn is_suspect(&self, now: Moment) -> bool {
        now >= self.heard_at + SUSPECT_AFTER
    }

    pub(super) fn verdict(&self, now: Moment, session: &JudgedSession) -> Option<SessionVerdict> {
        // A node that is back can commit only once its session has resumed. A new bypass would undo the steps to that.
        let is_back = session.is_suspended && !self.is_suspect(now);
        let patience = if is_back { BLOCKING_MAX } else { SILENT_RECALL_MAX };
        let verdict = if now >= self.heard_at + SUSPENSION_MAX {
            return Some(TIME_OVER);
        } else if self.is_lock_wanted {
            LOCK_WANTED
        } else if session.is_awaited || (session.is_blocking && now >= self.unwanted_at + patience) {
            SessionVerdict::Bypass
        } else {
            SessionVerdict::Suspend
        };
        // A suspended session has no valid lease, so no node needs to wait for it.
        let is_due = now >= self.deadline(session.is_blocking)
            || (session.is_suspended && verdict != SessionVerdict::Suspend);
        is_due.then_some(verdict)
    }

    /// Until then, other nodes wait for the session.
    fn deadline(&self, is_blocking: bool) -> Moment {
        let silent = self.heard_at + SESSION_TIMEOUT;
        let deadline = match self.phase {
            SessionPhase::Unheard => silent,
            SessionPhase::Inherited => self.heard_at + BLOCKING_MAX,
            SessionPhase::Reconnecting => silent + RECONNECT_TIME,
            _ if is_blocking => silent.min(self.unwanted_at + BLOCKING_MAX),
            _ => silent,
        };
        deadline.max(self.invalid_at())
    }

    /// From then on the node uses no lease, unless a leader confirms another keep-alive.
    pub(super) fn invalid_at(&self) -> Moment {
        self.renewed_at + INVALID_AFTER
    }
}

#[cfg(test)]
mod tests;

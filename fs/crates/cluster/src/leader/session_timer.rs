//! Decides when the leader suspends or ends one session. It does no I/O, and all times are on the leader's
//! monotonic clock.
//!
//! A node's leases (permissions to use an inode without asking) and file locks belong to its *session*, which
//! it renews with a *keep-alive* to the leader each second. Other nodes must not wait long for those of a
//! dead node. But a node that is only cut off for a while should keep its session, because its applications
//! end with it. So a silent session loses only what another node wants. After about 6 seconds without a
//! keep-alive, its [`SessionVerdict`] is one of these:
//!
//! - *Suspend*, if no node wants anything. The session cannot commit, but keeps its locks, and can resume.
//! - *Bypass*, if other nodes wait for its leases, or a new leader waits for its report of them. It is
//!   suspended, and the leader grants those leases without asking it.
//! - *End*, if another node waits for one of its locks or open files, or after 3 minutes of silence.
//!
//! Keep-alives do not always prevent a verdict. Those of a daemon that is still starting extend no lease, so
//! its session is bypassed once it has kept another node waiting for 5.5 seconds.
//!
//! `liveness.rs` keeps one [`SessionTimer`] for each session, and `sessions.rs` carries the verdicts out.
//!
//! The invariant: **a session that is not suspended yet gets no verdict while its node may still use a
//! lease.** Each deadline is at least [`INVALID_AFTER`] after the last keep-alive that may have extended the
//! leases. That is 5 seconds from the arrival of the keep-alive. The node stops using its leases 4 seconds
//! after it has sent that keep-alive, and the further second covers the drift of the two clocks.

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
    /// Nothing. The timer counts from when the leader first saw the session.
    Unheard,
    /// Only the last moment at which an earlier leader can have heard from it. The timer counts from then.
    Inherited,
    /// Its last keep-alive came from a starting daemon, and extended no lease.
    Starting,
    /// Its last keep-alive was an ordinary one.
    Running,
    /// It is silent, and its node has not answered a probe: a call that only tests whether the node answers.
    Unreachable,
    /// It is silent, but its node answers again.
    Reconnecting,
}

/// The state of the daemon that has sent a keep-alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DaemonStage {
    /// It continues the session of an earlier daemon, and uses no lease yet.
    Starting,
    Running,
}

/// The result of a call that only tests whether the node of a silent session answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeOutcome {
    Answered,
    Failed,
}

/// An open session, as the leader sees it now.
#[derive(Debug, Clone, Copy, Default)]
pub struct JudgedSession {
    pub id: SessionId,
    /// Another node waits for one of its leases, and it does not return that lease.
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
    /// The session ends, for the reason given.
    End(&'static str),
}

/// The moments from which the deadlines of one session count.
#[derive(Debug)]
pub(super) struct SessionTimer {
    phase: SessionPhase,
    /// The last keep-alive.
    heard_at: Moment,
    /// The last keep-alive that may have extended the leases.
    renewed_at: Moment,
    /// The last moment at which no other node waited for a lease of the session. So the present wait began
    /// then.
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

    pub(super) fn note_keep_alive(&mut self, now: Moment, stage: DaemonStage) {
        self.heard_at = now;
        self.is_lock_wanted = false;
        match stage {
            DaemonStage::Starting => self.phase = SessionPhase::Starting,
            DaemonStage::Running => {
                self.phase = SessionPhase::Running;
                self.renewed_at = now;
            }
        }
    }

    /// A node that was unreachable and answers again gets extra time, because it may have to find the leader
    /// first.
    pub(super) fn note_probe(&mut self, now: Moment, outcome: ProbeOutcome) {
        self.phase = match (self.phase, outcome) {
            (SessionPhase::Running, ProbeOutcome::Failed) if self.is_suspect(now) => {
                SessionPhase::Unreachable
            }
            (SessionPhase::Unreachable | SessionPhase::Inherited, ProbeOutcome::Answered) => {
                SessionPhase::Reconnecting
            }
            // A node that has answered all the time gets no extra time. It withholds its keep-alives on
            // purpose, for example because its device hangs.
            (phase, _) => phase,
        };
    }

    pub(super) fn note_lock_wanted(&mut self) {
        self.is_lock_wanted = true;
    }

    pub(super) fn note_unwanted(&mut self, now: Moment) {
        self.unwanted_at = now;
    }

    /// Whether the session has missed a keep-alive.
    pub(super) fn is_suspect(&self, now: Moment) -> bool {
        now >= self.heard_at + SUSPECT_AFTER
    }

    /// What the leader must do with the session now, if anything.
    pub(super) fn verdict(&self, now: Moment, session: &JudgedSession) -> Option<SessionVerdict> {
        // `patience` is how long a lease request waits before the session is bypassed. A node that is back
        // gets longer: it can commit and return leases only once its session has resumed, and a new bypass
        // would undo the steps towards that.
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

        // A session that is suspended already has no valid lease. So its bypass or its end need not wait for
        // the deadline.
        let is_due = now >= self.deadline(session.is_blocking)
            || (session.is_suspended && verdict != SessionVerdict::Suspend);
        is_due.then_some(verdict)
    }

    /// When the session gets its verdict, unless another keep-alive arrives.
    fn deadline(&self, is_blocking: bool) -> Moment {
        let silent = self.heard_at + SESSION_TIMEOUT;
        let deadline = match self.phase {
            SessionPhase::Unheard => silent,
            // All nodes wait for this session's report to the new leader, so it counts as blocking.
            SessionPhase::Inherited => self.heard_at + BLOCKING_MAX,
            SessionPhase::Reconnecting => silent + RECONNECT_TIME,
            // Keep-alives do not let a session block others for ever, as those of a slow start would.
            _ if is_blocking => silent.min(self.unwanted_at + BLOCKING_MAX),
            _ => silent,
        };
        // This keeps the invariant: none of the shorter waits above may end while the node can use a lease.
        deadline.max(self.invalid_at())
    }

    /// From then on the node uses no lease, unless a leader confirms another keep-alive.
    pub(super) fn invalid_at(&self) -> Moment {
        self.renewed_at + INVALID_AFTER
    }
}

#[cfg(test)]
mod tests;

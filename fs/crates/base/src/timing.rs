//! The times of Raft's elections, of leases and of sessions. Three values give all others, and the build
//! fails if the results lose the order on which the protocols rely.
//!
//! A *lease* lets a node use a file without asking the others, until the leader *recalls* it. A node's leases
//! and locks belong to its *session*. The node renews that with a *keep-alive* each second, which the leader
//! *confirms* once a majority has shown that it still leads. Counted from the last confirmed keep-alive:
//!
//! | time | constant | what happens |
//! |---|---|---|
//! | 4 s | [`LEASE_VALIDITY`] | The node stops using its leases. |
//! | 5 s | [`INVALID_AFTER`] | The leader can be sure of that, even if their clocks drift. |
//! | 6 s | [`SESSION_TIMEOUT`] | The leader *suspends* the session: it can commit nothing, and others can get its leases. |
//! | 3 min | [`SUSPENSION_MAX`] | The session ends, if no other node has wanted that earlier. |
//!
//! The suspension can come a little earlier ([`BLOCKING_MAX`]) or later ([`RECONNECT_TIME`]), but never
//! before [`INVALID_AFTER`]. Safety rests on the first two rows, because no two nodes may use conflicting
//! leases. During an upgrade, nodes of two releases rely on each other's values. So a longer
//! [`LEASE_VALIDITY`], or a shorter [`INVALID_AFTER`], needs a feature level: it may take effect only when
//! all nodes know it.
//!
//! docs/design/leases.md explains the protocol.

use std::time::Duration;

/// The period of the leader's heartbeats. It skips one for a follower that has just answered another message.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Each node renews its session this often.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// A silent node keeps a session that nobody wants for this long.
pub const SUSPENSION_MAX: Duration = Duration::from_mins(3);

/// `factor * time`, rounded to milliseconds. The operators of `Duration` cannot be used in constants.
const fn times(factor: f64, time: Duration) -> Duration {
    Duration::from_millis((factor * time.as_millis() as f64).round() as u64)
}

const fn sum(one: Duration, other: Duration) -> Duration {
    one.saturating_add(other)
}

/// Stops the build unless each time is longer than the one before it.
const fn assert_order(mut times: &[Duration]) {
    while let [shorter, longer, ..] = times {
        assert!(shorter.as_millis() < longer.as_millis());
        times = times.split_at(1).1;
    }
}

// Elections

/// A follower that has answered another message within this time needs no heartbeat.
pub const HEARTBEAT_SKIPPED_WITHIN: Duration = times(0.58, HEARTBEAT_INTERVAL);
/// The longest time for which a working leader sends a follower nothing.
const HEARTBEAT_GAP_MAX: Duration = sum(HEARTBEAT_INTERVAL, HEARTBEAT_SKIPPED_WITHIN);
/// To confirm a keep-alive, the leader first waits this long for the answers to its periodic heartbeats. Only
/// then does it send extra ones.
pub const HEARTBEAT_WAIT_MAX: Duration = times(1.1, HEARTBEAT_INTERVAL);
/// The least of Raft's random election timeouts.
pub const ELECTION_TIMEOUT_MIN: Duration = times(1.6, HEARTBEAT_INTERVAL);
/// The greatest election timeout. It is also Raft's own leader lease: a follower that has heard from the
/// leader first waits for this time, and then for its own timeout, before it asks for votes.
pub const ELECTION_TIMEOUT_MAX: Duration = times(2.2, HEARTBEAT_INTERVAL);
/// This long after the last heartbeat, each follower has asked for votes.
const ELECTION_BEGUN_AFTER: Duration = times(2.0, ELECTION_TIMEOUT_MAX);
/// This long after the last heartbeat, each follower has asked a second time, if the first vote was tied.
const ELECTION_REPEATED_AFTER: Duration = sum(ELECTION_BEGUN_AFTER, ELECTION_TIMEOUT_MAX);
/// How long the leader waits for a majority to confirm that it still leads, as for Raft's read index.
pub const CONFIRMATION_WAIT_MAX: Duration = ELECTION_TIMEOUT_MAX;
/// If no majority confirms a leader within this time, none follows it.
pub const MAJORITY_TIMEOUT: Duration = times(3.0, HEARTBEAT_INTERVAL);
/// A member that has acknowledged a message of the leader within this time follows it.
pub const FOLLOWS_WITHIN: Duration = times(4.0, HEARTBEAT_INTERVAL);
/// Raft sends a node one heartbeat at a time, and waits this long for the answer.
pub const HEARTBEAT_TIMEOUT: Duration = times(6.0, HEARTBEAT_INTERVAL);
/// How long a candidate waits for a vote. It is long, because the voter must first write the vote to its
/// device.
pub const VOTE_TIMEOUT: Duration = times(6.0, HEARTBEAT_INTERVAL);
/// A leader waits no longer than this for another node to take over.
pub const HAND_OVER_TIMEOUT: Duration = VOTE_TIMEOUT;
/// A voter is *stray* if it still answers a leader that has lost its majority: its last answer is this much
/// newer than that of the last majority.
pub const STRAY_AFTER: Duration = ELECTION_TIMEOUT_MAX;
/// A stray voter gets no heartbeat for this long. Heartbeats would make it refuse its vote to the other
/// nodes, which could then elect no new leader.
pub const STRAY_PAUSE: Duration = times(8.0, HEARTBEAT_INTERVAL);

const _: () = {
    // No follower starts an election between two messages of a working leader. And a leader doubts its
    // majority, or a follower, only after a longer time than any election timeout.
    assert_order(&[
        HEARTBEAT_GAP_MAX,
        ELECTION_TIMEOUT_MIN,
        ELECTION_TIMEOUT_MAX,
        MAJORITY_TIMEOUT,
        FOLLOWS_WITHIN,
    ]);
    // A leader that gets no answers pauses its heartbeats for long enough that the others can elect.
    assert_order(&[ELECTION_BEGUN_AFTER, HEARTBEAT_TIMEOUT]);
    assert_order(&[ELECTION_REPEATED_AFTER, STRAY_PAUSE]);
};

// Leases

/// How long a node may use its leases after it has sent a keep-alive that a leader confirms. The leader
/// counts its own times from when the keep-alive arrived. A new leader counts from the last moment at which
/// an earlier one can have confirmed a keep-alive, or from when it began to lead. All these are later than
/// the sending, so the node stops first.
pub const LEASE_VALIDITY: Duration = times(4.0, KEEP_ALIVE_INTERVAL);
/// This long after such a keep-alive, the node has certainly stopped using its leases. The leader never gives
/// up on a silent session earlier, not even if the node refuses connections: a firewall may do that for a
/// node that still runs.
pub const INVALID_AFTER: Duration = times(1.25, LEASE_VALIDITY);
/// If a node's leases have been invalid for this long, it concludes that it has no majority. A mere election,
/// even a repeated one, would have ended earlier.
pub const ELECTION_GRACE: Duration = LEASE_VALIDITY;
/// If a node's leases are valid for at least this much longer, its keep-alive is not urgent. The leader may
/// then confirm it with the next periodic heartbeats, and need not send extra ones.
pub const AMPLE_VALIDITY: Duration = sum(KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT);
/// A starting daemon reports to the leader which leases it has taken over. It waits this long for the answer,
/// and sends no keep-alive meanwhile.
pub const LEASE_REPORT_TIMEOUT: Duration = KEEP_ALIVE_INTERVAL;
/// Within this time after an election, the nodes have repeated their lease requests.
pub const REQUESTS_REPEATED_WITHIN: Duration = KEEP_ALIVE_INTERVAL;
/// A node that is far behind the log may leave a recall unanswered for this long. Then it stops its
/// keep-alives, so that the leader treats it as silent, and others get its leases.
pub const LAGGING_RECALL_MAX: Duration = KEEP_ALIVE_INTERVAL;
/// How long a lease request waits for a suspended session, before the leader grants the lease without it.
/// This is enough for a node that is alive: it needs no device to return a lease without uncommitted changes.
pub const SILENT_RECALL_MAX: Duration = KEEP_ALIVE_INTERVAL;
/// A node repeats the request of an application that waits for a lock this often.
pub const LOCK_POLL_INTERVAL: Duration = times(5.0, KEEP_ALIVE_INTERVAL);
/// After the leader has refused a node's request for a lock, it tells that node of each commit at once for
/// this long, because the commit may free the lock. That covers the time until the node asks again.
pub const BLOCKED_TIME: Duration = sum(LOCK_POLL_INTERVAL, KEEP_ALIVE_INTERVAL);

const _: () = {
    // The node's clock may run a tenth too slow, and the leader's a tenth too fast.
    assert_order(&[times(1.1 / 0.9, LEASE_VALIDITY), INVALID_AFTER]);

    // Neither a delayed answer nor one lost keep-alive lets a node's leases run out.
    assert_order(&[
        HEARTBEAT_WAIT_MAX,
        KEEP_ALIVE_TIMEOUT,
        AMPLE_VALIDITY,
        LEASE_VALIDITY,
    ]);

    // An election begins before the leases run out. Even a repeated one ends within the grace after that.
    assert_order(&[sum(KEEP_ALIVE_INTERVAL, ELECTION_BEGUN_AFTER), LEASE_VALIDITY]);
    assert_order(&[
        sum(
            KEEP_ALIVE_SPREAD,
            sum(ELECTION_REPEATED_AFTER, KEEP_ALIVE_TIMEOUT),
        ),
        sum(LEASE_VALIDITY, ELECTION_GRACE),
    ]);
};

// Sessions

/// A keep-alive without an answer is sent again after this time.
pub const KEEP_ALIVE_TIMEOUT: Duration = times(1.5, KEEP_ALIVE_INTERVAL);
/// Time between two keep-alives of a starting node. It is short, because other nodes may wait for its leases.
pub const EARLY_KEEP_ALIVE_INTERVAL: Duration = times(0.25, KEEP_ALIVE_INTERVAL);
/// The last keep-alives of two nodes that fail together are at most this far apart.
pub const KEEP_ALIVE_SPREAD: Duration = times(2.0, KEEP_ALIVE_INTERVAL);
/// If a session is silent for this long, the leader probes its node.
pub const SUSPECT_AFTER: Duration = times(1.5, KEEP_ALIVE_INTERVAL);
/// A node that has been silent for this long is overdue: its session will soon end if another node wants its
/// locks. So a call that one of these locks holds up waits for the outcome.
pub const OVERDUE_AFTER: Duration = times(3.0, KEEP_ALIVE_INTERVAL);
/// A node that has sent no keep-alive for this long counts as unreachable.
pub const SILENT_AFTER: Duration = LEASE_VALIDITY;
/// The leader suspends a session without a keep-alive for this long. These are the 6 seconds of docs/SEMANTICS.md.
pub const SESSION_TIMEOUT: Duration = sum(INVALID_AFTER, KEEP_ALIVE_INTERVAL);
/// How long other nodes wait for the leases of a session that does not return them, as when it has no
/// connection for recalls, or has not reported its leases to a new leader. It is a little shorter than the
/// session's timeout, which leaves time to commit the leader's decision.
pub const BLOCKING_MAX: Duration = SESSION_TIMEOUT.saturating_sub(HEARTBEAT_INTERVAL);
/// Extra time for the keep-alive of a silent node that has answered the leader's probe. It may have to find
/// the leader first.
pub const RECONNECT_TIME: Duration = times(2.0, KEEP_ALIVE_INTERVAL);
/// A suspended session proposes a refused change again after this time, unless it is resumed earlier. Each
/// attempt costs a log entry.
pub const SUSPENDED_PAUSE: Duration = times(5.0, KEEP_ALIVE_INTERVAL);
/// A start that makes no progress for this long has stalled. Other nodes can then take its locks.
pub const START_STALL_MAX: Duration = times(2.5, SESSION_TIMEOUT);

const _: () = {
    // The steps by which the cluster gives up on a silent node come in this order.
    assert_order(&[
        KEEP_ALIVE_INTERVAL,
        SUSPECT_AFTER,
        OVERDUE_AFTER,
        SILENT_AFTER,
        INVALID_AFTER,
        BLOCKING_MAX,
        SESSION_TIMEOUT,
        START_STALL_MAX,
        SUSPENSION_MAX,
    ]);

    // The spread covers one interval, and the delay of an answer.
    assert_order(&[sum(KEEP_ALIVE_INTERVAL, HEARTBEAT_WAIT_MAX), KEEP_ALIVE_SPREAD]);

    // If the leader dies, even a repeated election begins before the time of its session is over.
    assert_order(&[ELECTION_REPEATED_AFTER, BLOCKING_MAX]);
};

//! The times of elections, sessions and leases. Three values give all others.
//!
//! Nodes of two releases rely on each other's times. So a longer [`LEASE_VALIDITY`], or a shorter [`INVALID_AFTER`], needs a
//! feature level.

use std::time::Duration;

/// The leader sends each node a message at least this often.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Each node renews its session this often.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// A silent node keeps a session that nobody wants for this long.
pub const SUSPENSION_MAX: Duration = Duration::from_secs(180);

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
/// After this time, a keep-alive gets heartbeats of its own.
pub const HEARTBEAT_WAIT_MAX: Duration = times(1.1, HEARTBEAT_INTERVAL);
pub const ELECTION_TIMEOUT_MIN: Duration = times(1.6, HEARTBEAT_INTERVAL);
/// This is also the leader's lease. A follower waits for its end, and then for its own timeout.
pub const ELECTION_TIMEOUT_MAX: Duration = times(2.2, HEARTBEAT_INTERVAL);
/// This long after the last heartbeat, each follower has asked for votes.
const ELECTION_BEGUN_AFTER: Duration = times(2.0, ELECTION_TIMEOUT_MAX);
/// The same for the second attempt, after a tied vote.
const ELECTION_REPEATED_AFTER: Duration = sum(ELECTION_BEGUN_AFTER, ELECTION_TIMEOUT_MAX);
/// A read index waits this long for a majority.
pub const CONFIRMATION_WAIT_MAX: Duration = ELECTION_TIMEOUT_MAX;
/// If no majority confirms a leader within this time, none follows it.
pub const MAJORITY_TIMEOUT: Duration = times(3.0, HEARTBEAT_INTERVAL);
/// A member that has acknowledged a message of the leader within this time follows it.
pub const FOLLOWS_WITHIN: Duration = times(4.0, HEARTBEAT_INTERVAL);
/// Raft sends a node one heartbeat at a time, and waits this long for the answer.
pub const HEARTBEAT_TIMEOUT: Duration = times(6.0, HEARTBEAT_INTERVAL);
/// A vote has to wait for the voter's device.
pub const VOTE_TIMEOUT: Duration = times(6.0, HEARTBEAT_INTERVAL);
/// A leader waits no longer than this for another node to take over.
pub const HAND_OVER_TIMEOUT: Duration = VOTE_TIMEOUT;
/// A voter is stray if it has answered this much later than the last majority.
pub const STRAY_AFTER: Duration = ELECTION_TIMEOUT_MAX;
/// A stray voter gets no heartbeat for this long.
pub const STRAY_PAUSE: Duration = times(8.0, HEARTBEAT_INTERVAL);

const _: () = {
    // Nobody doubts a working leader.
    assert_order(&[
        HEARTBEAT_GAP_MAX,
        ELECTION_TIMEOUT_MIN,
        ELECTION_TIMEOUT_MAX,
        MAJORITY_TIMEOUT,
        FOLLOWS_WITHIN,
    ]);
    // A leader that gets no answers leaves time for an election.
    assert_order(&[ELECTION_BEGUN_AFTER, HEARTBEAT_TIMEOUT]);
    assert_order(&[ELECTION_REPEATED_AFTER, STRAY_PAUSE]);
};

// Leases

/// How long a node may use its leases after it sent a keep-alive that a leader confirms. A leader counts from
/// when the keep-alive arrived, or from when it began to lead. Both are later.
pub const LEASE_VALIDITY: Duration = times(4.0, KEEP_ALIVE_INTERVAL);
/// This long after such a keep-alive, the node has certainly stopped using its leases. No session expires earlier: even
/// a refused connection may come from a firewall.
pub const INVALID_AFTER: Duration = times(1.25, LEASE_VALIDITY);
/// A node whose leases have been invalid for this long has no majority. An election, even a repeated one, ends earlier.
pub const ELECTION_GRACE: Duration = LEASE_VALIDITY;
/// While the leases stay valid for this long, the leader may delay its answer to a keep-alive.
pub const AMPLE_VALIDITY: Duration = sum(KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT);
/// A report of leases must not delay the next keep-alive for longer.
pub const LEASE_REPORT_TIMEOUT: Duration = KEEP_ALIVE_INTERVAL;
/// Within this time after an election, the nodes have repeated their lease requests.
pub const REQUESTS_REPEATED_WITHIN: Duration = KEEP_ALIVE_INTERVAL;
/// A node that lags may keep another one waiting for a lease this long.
pub const LAGGING_RECALL_MAX: Duration = KEEP_ALIVE_INTERVAL;
/// Time for a silent node to return a lease. It needs no device for a lease without uncommitted changes.
pub const SILENT_RECALL_MAX: Duration = KEEP_ALIVE_INTERVAL;
/// A node repeats the request of an application that waits for a lock this often.
pub const LOCK_POLL_INTERVAL: Duration = times(5.0, KEEP_ALIVE_INTERVAL);
/// After a refused lock, a node counts as waiting for commits for this long.
pub const BLOCKED_TIME: Duration = sum(LOCK_POLL_INTERVAL, KEEP_ALIVE_INTERVAL);

const _: () = {
    // The node's clock may run a tenth too slow, and the leader's a tenth too fast.
    assert_order(&[times(1.1 / 0.9, LEASE_VALIDITY), INVALID_AFTER]);
    // Neither a delayed answer, a lost keep-alive nor the wait for an election ends a lease.
    assert_order(&[
        HEARTBEAT_WAIT_MAX,
        KEEP_ALIVE_TIMEOUT,
        AMPLE_VALIDITY,
        LEASE_VALIDITY,
    ]);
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
/// The session of a node that has been silent for this long ends soon if another node wants it.
pub const OVERDUE_AFTER: Duration = times(3.0, KEEP_ALIVE_INTERVAL);
/// A node that has sent no keep-alive for this long counts as unreachable.
pub const SILENT_AFTER: Duration = LEASE_VALIDITY;
/// The leader suspends a session without a keep-alive for this long. These are the 6 seconds of docs/SEMANTICS.md.
pub const SESSION_TIMEOUT: Duration = sum(INVALID_AFTER, KEEP_ALIVE_INTERVAL);
/// How long other nodes wait for a session without a lease connection. The rest of its timeout is for committing its end.
pub const BLOCKING_MAX: Duration = SESSION_TIMEOUT.saturating_sub(HEARTBEAT_INTERVAL);
/// Extra time for a node whose link is back. It may have to find the leader first.
pub const RECONNECT_TIME: Duration = times(2.0, KEEP_ALIVE_INTERVAL);
/// Each attempt of a suspended session costs a log entry, so it tries again only after this time.
pub const SUSPENDED_PAUSE: Duration = times(5.0, KEEP_ALIVE_INTERVAL);
/// A start that makes no progress for this long has stalled. Other nodes can then take its locks.
pub const START_STALL_MAX: Duration = times(2.5, SESSION_TIMEOUT);

const _: () = {
    // The steps by which the cluster gives a silent node up.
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
    assert_order(&[sum(KEEP_ALIVE_INTERVAL, HEARTBEAT_WAIT_MAX), KEEP_ALIVE_SPREAD]);
    // The timeout of a dead leader's session includes the election.
    assert_order(&[ELECTION_REPEATED_AFTER, BLOCKING_MAX]);
};

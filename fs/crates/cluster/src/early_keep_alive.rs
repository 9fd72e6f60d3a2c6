//! Keeps a session open while a restarted daemon is still opening its store.
//!
//! A node's leases (permissions to use an inode without asking) and file locks belong to its *session*, which
//! it renews with a *keep-alive* to the leader each second. A new daemon can continue the mount and the
//! session of the last one, so that applications keep their open files and locks. But on a slow device, the
//! start can take longer than the leader waits for a silent session. So the daemon runs [`keep_alive`] as a
//! task from early in its start, and aborts that task once the node runs. `session.rs` then takes over.
//!
//! The task does not know the leader, so it sends keep-alives to all other members. It also gives up the last
//! daemon's *clean* leases, those without uncommitted changes, so that other nodes need not wait for these
//! files. It does so by reporting only the other, *dirty* leases to the leader.
//!
//! - These keep-alives preserve the session, but do not extend its leases, because the task passes no answer
//!   on to the mount. So the last daemon's leases end at the moment that it has recorded.
//! - No lease is given up while the kernel may still answer from what it has cached under that lease.
//! - A start that hangs must not keep its locks for ever. So the keep-alives pause when the process has done
//!   almost no I/O for [`START_STALL_MAX`]. A long replay of the log does I/O, and keeps the session.

use std::time::Duration;

use bramble_backend::lease::{CACHE_DELAY_MAX, Lease};
use bramble_backend::mount_log::EarlierLeases;
use bramble_base::timing::{EARLY_KEEP_ALIVE_INTERVAL, LEASE_VALIDITY, START_STALL_MAX};
use bramble_proto::KeepAliveRequest;
use bramble_proto::meta_client::MetaClient;
use raftstore::clock::Clock;
use raftstore::meta::NodeId;
use tokio::time::Instant;
use tonic::transport::ClientTlsConfig;

use super::client::leader_client::open_leases;
use super::client::peers::{Lane, Peers};
use super::lease_client::report_leases;
use super::session::EarlierSession;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Fewer bytes of I/O are no progress: a waiting process also writes log lines and reads its counters.
const PROGRESS_BYTES_MIN: u64 = 256 << 10;

/// Sends keep-alives for the `earlier` session of `node` to the addresses in `others`, until the caller drops
/// this future. `io_bytes` returns how many bytes of I/O this process has done so far.
pub async fn keep_alive(
    node: NodeId,
    earlier: EarlierSession,
    others: Vec<String>,
    tls: ClientTlsConfig,
    clock: impl Clock,
    io_bytes: fn() -> Option<u64>,
) {
    let peers = Peers::new(tls);
    let request = KeepAliveRequest {
        node_id: node,
        session: earlier.session.0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..KeepAliveRequest::default()
    };

    let send_once = async |listen: &str| {
        // `None` means that no lease may be given up now. The keep-alive is still sent, but no report.
        let held = leases_to_report(&earlier.leases, &clock);
        let answer = peers.call(listen, ANSWER_TIMEOUT, request.clone()).await;

        // The next holder of a lease must see all changes that were committed under it. The report names no
        // log index for that, so its receiver must have the whole log. `alive` proves this: a node answers so
        // only after a majority has confirmed that it leads.
        if answer.ok()?.alive {
            let client = MetaClient::new(peers.channel(listen, Lane::Urgent).ok()?);
            report_leases(earlier.session, &held?, |messages| open_leases(client, messages)).await;
        }
        Some(())
    };

    let keep_sending = async |listen: &str| {
        let mut progress = StartProgress {
            bytes: 0,
            at: Instant::now(),
        };
        loop {
            if !progress.has_stalled(io_bytes()) {
                send_once(listen).await;
            }
            tokio::time::sleep(EARLY_KEEP_ALIVE_INTERVAL).await;
        }
    };

    futures::future::join_all(others.iter().map(|listen| keep_sending(listen))).await;
}

/// Gives up the clean leases of the last daemon. The result lists the dirty leases, which this node keeps.
///
/// The result is `None` while the kernel may still use what it has cached under the leases, and after the
/// mount has taken the leases over.
pub(super) fn leases_to_report(leases: &EarlierLeases, clock: &dyn Clock) -> Option<Vec<Lease>> {
    let now = clock.monotonic();
    // `valid_until` is a fixed moment: the end of the leases, as the last daemon has recorded it. The
    // argument is only an upper bound, and that of the first call stands in for a missing record. The
    // kernel's cache can outlast that moment by `CACHE_DELAY_MAX`.
    if now < leases.valid_until(now + LEASE_VALIDITY) + CACHE_DELAY_MAX {
        return None;
    }

    // `keep_only_dirty` erases the clean leases from the records that outlive this daemon, before any report
    // leaves. So neither this daemon's mount nor a later daemon can use a lease that the leader has given
    // away.
    Some(leases.keep_only_dirty()?.iter().map(Lease::logged).collect())
}

/// The I/O of this process when its start last made progress.
struct StartProgress {
    bytes: u64,
    at: Instant,
}

impl StartProgress {
    /// Takes the present count of I/O, and returns whether it has hardly grown for [`START_STALL_MAX`]. If
    /// the kernel does not count the I/O, no start counts as stalled.
    fn has_stalled(&mut self, io_bytes: Option<u64>) -> bool {
        let Some(bytes) = io_bytes else { return false };
        if bytes >= self.bytes + PROGRESS_BYTES_MIN {
            self.bytes = bytes;
            self.at = Instant::now();
        }
        self.at.elapsed() >= START_STALL_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_replay_is_no_stall() {
        let mut progress = StartProgress {
            bytes: 0,
            at: Instant::now(),
        };
        for mib in 1..=100 {
            tokio::time::advance(Duration::from_secs(10)).await;
            assert!(!progress.has_stalled(Some(mib << 20)));
        }
        tokio::time::advance(START_STALL_MAX).await;
        assert!(progress.has_stalled(Some((100 << 20) + 5000)));
        assert!(!progress.has_stalled(Some(101 << 20)));
    }
}

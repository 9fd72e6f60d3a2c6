//! Keeps a session open while its node starts, and returns the leases that it can do without.
//!
//! On a slow device, a node may need longer to start than a silent session lasts.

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

/// Sends keep-alives for the session of `node` to all `others`, of which one may lead. Pauses while `io_bytes`, the I/O
/// of this process, stands still.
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
    let send = async |listen: &str| {
        let held = leases_to_report(&earlier.leases, &clock);
        let answer = peers.call(listen, ANSWER_TIMEOUT, request.clone()).await;
        // Only a leader that a majority confirms knows all changes that were made under the returned leases.
        if answer.ok()?.alive {
            let client = MetaClient::new(peers.channel(listen, Lane::Urgent).ok()?);
            report_leases(earlier.session, &held?, |messages| open_leases(client, messages)).await;
        }
        Some(())
    };
    let keep = async |listen: &str| {
        let mut progress = StartProgress {
            bytes: 0,
            at: Instant::now(),
        };
        loop {
            if !progress.has_stalled(io_bytes()) {
                send(listen).await;
            }
            tokio::time::sleep(EARLY_KEEP_ALIVE_INTERVAL).await;
        }
    };
    futures::future::join_all(others.iter().map(|listen| keep(listen))).await;
}

/// Gives up the clean leases and returns the others, once the kernel has forgotten the answers of the last daemon.
pub(super) fn leases_to_report(leases: &EarlierLeases, clock: &dyn Clock) -> Option<Vec<Lease>> {
    let now = clock.monotonic();
    if now < leases.valid_until(now + LEASE_VALIDITY) + CACHE_DELAY_MAX {
        return None;
    }
    Some(leases.keep_only_dirty()?.iter().map(Lease::logged).collect())
}

/// The I/O of this process when its start last made progress.
struct StartProgress {
    bytes: u64,
    at: Instant,
}

impl StartProgress {
    /// If the kernel does not count the I/O, no start counts as stalled.
    fn has_stalled(&mut self, io_bytes: Option<u64>) -> bool {
        let Some(bytes) = io_bytes else { return false };
        if bytes >= self.bytes + PROGRESS_BYTES_MIN {
            (self.bytes, self.at) = (bytes, Instant::now());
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

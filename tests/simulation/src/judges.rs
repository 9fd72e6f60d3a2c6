//! Two checks that know no cause: each pending change commits in time, and pending changes stay within their memory.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use rustix::fs::OFlags;

use crate::admin;
use crate::cluster::{Cluster, RECOVERY_TIME_MAX, wait_until};
use crate::injector::pick;
use crate::limits::BACKGROUND_BYTES_MIN;
use crate::node::Node;

/// A commit begins after 5 s, and takes less than this on the slowest device.
const PENDING_TIME_MAX: Duration = Duration::from_secs(10);
/// docs/design/write-behind.md promises 32 MiB. While a daemon takes over, the mount log has each byte twice.
const LOGGED_BYTES_MAX: usize = 2 * (32 << 20);
/// An empty mount log keeps this much memory for later records.
const SPARE_LOG_BYTES: usize = 8 << 20;
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// Call this while the cluster has a majority and room.
pub fn check_progress(cluster: &Cluster) {
    for node in cluster.nodes.iter().filter(|node| node.is_served()) {
        wait_until(RECOVERY_TIME_MAX, || {
            let status = admin::status(node).map_err(|error| error.to_string())?;
            match status.0["pending"]["oldest_ms"]
                .as_u64()
                .map(Duration::from_millis)
            {
                Some(age) if age > PENDING_TIME_MAX => Err(format!(
                    "invariant 13: a change of {} has been pending for {age:.0?}",
                    node.name()
                )),
                _ => Ok(()),
            }
        });
    }
}

fn budget_bytes(cluster: &Cluster) -> usize {
    LOGGED_BYTES_MAX / cluster.memory_divisor + SPARE_LOG_BYTES
}

/// The mount log has a copy of each byte that a daemon keeps for a commit.
fn check_memory(cluster: &Cluster, node: &Node) {
    let (bytes, bytes_max) = (node.mount_log_bytes(), budget_bytes(cluster));
    assert!(
        bytes <= bytes_max,
        "invariant 10: the mount log of {} takes {bytes} bytes of {bytes_max}",
        node.name()
    );
}

pub fn watch_memory(cluster: &Cluster, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        cluster.nodes.iter().for_each(|node| check_memory(cluster, node));
        sleep(WATCH_INTERVAL);
    }
}

/// Writes more than the budget into a file that stays too small for a commit. A fault can end this early.
pub fn overwrite_past_budget(cluster: &Cluster) {
    let node = &cluster.nodes[pick(0..cluster.nodes.len())];
    let bytes = vec![0; BACKGROUND_BYTES_MIN / cluster.memory_divisor * 3 / 4];
    let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::TRUNC;
    let open = || node.open(&format!("overwritten-{}", node.name()), flags);
    let (Ok(mut file), reopens) = (open(), pick(0..2) == 0) else {
        return;
    };
    let _ = (0..=budget_bytes(cluster) / bytes.len()).try_for_each(|_| {
        if reopens {
            file = open()?;
        }
        file.write_at(&bytes, 0)?;
        check_memory(cluster, node);
        std::io::Result::Ok(())
    });
}

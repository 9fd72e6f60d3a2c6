//! Counts and times the kernel's requests, in one histogram for each [`CallKind`]. The node's metrics read
//! them through [`request_times`].

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use raftstore::latency::{Latencies, LatencyCounter};
use tokio::time::Instant;

/// The class of a request. Requests of similar cost share one, because each histogram is a dozen series in a
/// monitoring system.
#[derive(Debug, Clone, Copy)]
pub(super) enum CallKind {
    /// Reads names or attributes. Listings, statfs and lseek count here, too.
    Lookup,
    /// Changes names or attributes.
    Change,
    Open,
    Close,
    Read,
    Write,
    Fsync,
    Lock,
}

/// In the order of [`CallKind`].
const NAMES: [&str; 8] = [
    "lookup", "change", "open", "close", "read", "write", "fsync", "lock",
];

/// The histograms, in the order of [`CallKind`]. They can be global, because a daemon serves only one mount.
static TIMES: LazyLock<[LatencyCounter; NAMES.len()]> = LazyLock::new(Default::default);

impl CallKind {
    pub(super) fn name(self) -> &'static str {
        NAMES[self as usize]
    }

    /// Starts to time a request. The returned function counts it, and returns its duration.
    pub(super) fn start(self) -> impl FnOnce() -> Duration + Send {
        let start = Instant::now();
        move || {
            let time = start.elapsed();
            TIMES[self as usize].add(time);
            time
        }
    }
}

/// Durations of the requests that this process has completed.
#[must_use]
pub fn request_times() -> BTreeMap<String, Latencies> {
    let times = TIMES.iter().map(LatencyCounter::read);
    NAMES.map(String::from).into_iter().zip(times).collect()
}

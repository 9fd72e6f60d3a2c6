//! Decides whether a device is far slower than those of the other nodes, by the time of the journal's syncs.
//!
//! All nodes sync the same log, so the others show what is normal under the present load. A device is slow if
//! its syncs take both several times as long as their median, and long enough to matter. `bramble top`
//! compares the last seconds. The finding `device_slow` compares the last hour, so that it does not come and
//! go.

use std::fmt;

use bramble_base::human::{HOUR_S, human_millis};

use crate::document::{MemberStatus, Status};

const SLOWER_FACTOR_MIN: u64 = 5;
/// Faster syncs never count as slow. A healthy USB stick beside two SSDs stays below this.
const SLOWER_SYNC_US_MIN: u64 = 50_000;
/// The mean of fewer syncs is chance.
const COMPARED_SYNCS_MIN: u64 = 10;
/// A sync in progress is in no mean yet. From this duration on, it counts.
const STALLED_SYNC_US_MIN: u64 = 1_000_000;

/// The sync time of a slow device, and the median of the others.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Slowness {
    pub(crate) sync_us: u64,
    others_us: u64,
}

impl Slowness {
    pub(crate) fn factor(self) -> u64 {
        self.sync_us / self.others_us.max(1)
    }
}

impl fmt::Display for Slowness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let own = human_millis(self.sync_us);
        let others = human_millis(self.others_us);
        write!(
            f,
            "{} times slower than the others: {own} a sync against {others}",
            self.factor()
        )
    }
}

impl MemberStatus {
    /// The present time of a sync.
    #[must_use]
    pub fn sync_us(&self) -> Option<u64> {
        self.report.as_ref()?.sync_us
    }

    /// The mean of the last seconds, if the device had enough work for one. A stalled sync counts if it is
    /// longer.
    pub(super) fn busy_sync_us(&self) -> Option<u64> {
        let device = self.load()?.device;
        let is_busy = device.syncs >= COMPARED_SYNCS_MIN || device.sync_us >= STALLED_SYNC_US_MIN;
        let stalled_us = self.sync_us().filter(|sync_us| *sync_us >= STALLED_SYNC_US_MIN);
        let mean_us = if is_busy {
            device.sync_us.checked_div(device.syncs)
        } else {
            None
        };
        mean_us.max(stalled_us)
    }

    /// The mean of the fastest half-hour sample, among the newest samples with syncs that cover an hour.
    /// Taking the fastest keeps a burst from starting a finding. Skipping idle samples keeps a quiet night
    /// from ending one.
    fn hour_sync_us(&self) -> Option<u64> {
        let samples = self.report.as_ref()?.wear.samples.iter().rev();
        let mut covered_s = 0_u64;
        let mut fastest_us = u64::MAX;
        for sample in samples.filter(|sample| sample.syncs >= COMPARED_SYNCS_MIN) {
            fastest_us = fastest_us.min(sample.sync_mean_us()?);
            covered_s = covered_s.saturating_add(sample.duration_s);
            if covered_s >= HOUR_S {
                return Some(fastest_us);
            }
        }
        None
    }

    /// Leaves out a store in memory, and a node without data, which has less work and often a cheaper device.
    fn is_comparable(&self) -> bool {
        !self.without_data && self.report.as_ref().is_some_and(|report| !report.store_in_memory)
    }
}

impl Status {
    pub(crate) fn slowness_for_an_hour(&self, node: &MemberStatus) -> Option<Slowness> {
        self.slowness(node, node.hour_sync_us()?, MemberStatus::hour_sync_us)
    }

    pub(super) fn slowness_now(&self, node: &MemberStatus) -> Option<Slowness> {
        match node.busy_sync_us() {
            Some(sync_us) => self.slowness(node, sync_us, |other| other.busy_sync_us().or(other.sync_us())),
            None => self.slowness_for_an_hour(node),
        }
    }

    /// Compares `sync_us` of `node` with `time_us` of the other nodes. `None` unless the node is slow.
    fn slowness(
        &self,
        node: &MemberStatus,
        sync_us: u64,
        time_us: fn(&MemberStatus) -> Option<u64>,
    ) -> Option<Slowness> {
        let others = self
            .cluster
            .nodes
            .iter()
            .filter(|other| other.id != node.id && other.is_comparable());
        let mut times_us: Vec<_> = others.filter_map(time_us).collect();
        times_us.sort_unstable();
        // The upper median, so that one SSD does not make two sticks slow.
        let others_us = *times_us.get(times_us.len() / 2)?;

        let slowness = Slowness { sync_us, others_us };
        (node.is_comparable() && sync_us >= SLOWER_SYNC_US_MIN && slowness.factor() >= SLOWER_FACTOR_MIN)
            .then_some(slowness)
    }
}

//! Keeps the last seconds of a node's load in memory, so that a single request gets rates.
//!
//! Each second, the daemon passes the counters of the device and the calls of that second to
//! [`LoadRecorder::record`]. The recorder keeps ten such *periods*, and a node report adds them up.
//!
//! The mount always counts calls by volume. It identifies the calling applications only while somebody
//! *watches*: for ten seconds after each request for them, as `bramble top` makes. The daemon then also looks
//! up the names of their containers.
//!
//! The kernel counts the writes to the whole device. The recorder attributes to other processes what the
//! daemon's own writes cannot explain (`device_counts`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bramble_posix::load::{Contention, CountedCalls, OTHER_TREES};
use parking_lot::Mutex;
use raftstore::clock::Moment;
use raftstore::latency::Latencies;

use super::counts::{DeviceCounts, LoadRow, NodeLoad, merged};
use super::totals::{VOLUME_TOTALS_MAX, VolumeTotals};

pub const READING_INTERVAL: Duration = Duration::from_secs(1);
const PERIODS_MAX: usize = 10;
/// A node identifies applications for this long after a request for them.
const WATCH_TIME: Duration = Duration::from_secs(10);
const REPORTED_ROWS_MAX: usize = 64;
/// An allowance for each sync. The daemon does not count partial blocks and the records of the device's
/// filesystem, which must not look like the writes of another process.
const SYNC_OVERHEAD_BYTES: u64 = 16 << 10;
/// The length of an id in `docker ps`.
const SHORT_ID_CHARS: usize = 12;

/// Counters that only grow.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeviceReading {
    pub at: Moment,
    pub syncs: Latencies,
    pub bramble_bytes: u64,
    /// The kernel's count for the whole device.
    pub written_bytes: Option<u64>,
    pub busy_ms: Option<u64>,
}

/// The time between two readings.
struct LoadPeriod {
    duration: Duration,
    has_applications: bool,
    /// Here, `container` is an id. Only a report has names.
    rows: Vec<LoadRow>,
    device: DeviceCounts,
}

#[derive(Default)]
pub struct LoadRecorder(Mutex<RecordedLoad>);

#[derive(Default)]
struct RecordedLoad {
    last: Option<DeviceReading>,
    /// The newest first.
    periods: VecDeque<LoadPeriod>,
    totals: VolumeTotals,
    contention: Option<Contention>,
    device_total: DeviceCounts,
    /// The daemon has written these, but the kernel may not have sent them to the device yet.
    expected_bytes: u64,
    watched_until: Moment,
    /// Readings in a row that have asked for applications.
    watched_readings: u64,
    container_names: BTreeMap<String, String>,
    /// For a volume or a directory: the container that uses it, if there is only one. Calls that the kernel
    /// makes without an application probably belong to that container.
    only_users: BTreeMap<String, Option<String>>,
}

impl LoadRecorder {
    /// Adds a period. Returns whether the mount should identify the applications of the next calls.
    pub fn record(&self, now: DeviceReading, calls: Vec<CountedCalls>) -> bool {
        let state = &mut *self.0.lock();
        let before = state.last.replace(now).unwrap_or(now);
        let row = |calls: CountedCalls| LoadRow {
            volume: calls.tree,
            application: calls
                .application
                .as_ref()
                .map(|application| application.name.clone()),
            container: calls
                .application
                .and_then(|application| application.container_id.clone()),
            counts: calls.counts,
        };
        let period = LoadPeriod {
            duration: now.at.since(before.at),
            // The first watched period does not count: it has calls that began earlier, and files that are
            // not located yet.
            has_applications: state.watched_readings > 1,
            rows: calls.into_iter().map(row).collect(),
            device: state.device_counts(&before, &now),
        };

        state.totals.add(period.duration, &period.rows);
        state.device_total.add(&period.device);
        state.periods.truncate(PERIODS_MAX - 1);
        state.periods.push_front(period);

        let is_watched = now.at < state.watched_until;
        if state.watched_readings.is_multiple_of(PERIODS_MAX as u64) {
            // Containers come and go, so look the users up again every ten readings.
            state.only_users.clear();
        }
        state.watched_readings = if is_watched { state.watched_readings + 1 } else { 0 };
        is_watched
    }

    /// Whether the daemon should ask Docker for names, and call [`Self::name_containers`].
    #[must_use]
    pub fn has_unnamed_container(&self) -> bool {
        let state = self.0.lock();
        state
            .container_ids()
            .any(|id| !state.container_names.contains_key(id))
    }

    /// The volumes and directories that have calls without an application, and need [`Self::set_only_user`].
    #[must_use]
    pub fn unexplained_trees(&self) -> BTreeSet<String> {
        let state = self.0.lock();
        let rows = state.periods.iter().flat_map(|period| &period.rows);
        rows.filter(|row| lacks_caller(row) && !state.only_users.contains_key(&row.volume))
            .map(|row| row.volume.clone())
            .collect()
    }

    pub fn set_contention(&self, contention: Option<Contention>) {
        self.0.lock().contention = contention;
    }

    pub fn set_only_user(&self, tree: String, container: Option<String>) {
        self.0.lock().only_users.insert(tree, container);
    }

    /// Takes Docker's names by id. A container that has ended keeps its name while it has rows.
    pub fn name_containers(&self, mut names: BTreeMap<String, String>) {
        let mut state = self.0.lock();
        for id in state.container_ids() {
            names
                .entry(id.clone())
                .or_insert_with(|| state.container_name(id));
        }
        state.container_names = names;
    }

    /// Adds up the periods. `with_applications` starts or prolongs the watching, and limits the report to the
    /// periods that have applications. The first such request finds none of those, and gets all periods.
    pub(crate) fn report(&self, now: Moment, with_applications: bool) -> NodeLoad {
        let state = &mut *self.0.lock();
        let mut count = PERIODS_MAX;
        if with_applications {
            state.watched_until = now + WATCH_TIME;
            let identified = state.periods.iter().take_while(|period| period.has_applications);
            let identified = identified.count();
            if identified > 0 {
                count = identified;
            }
        }

        let periods = || state.periods.iter().take(count);
        let shown = |row: &LoadRow| {
            if !with_applications {
                return row.public();
            }
            LoadRow {
                container: if lacks_caller(row) {
                    state.only_users.get(&row.volume).cloned().flatten()
                } else {
                    row.container.as_ref().map(|id| state.container_name(id))
                },
                ..row.clone()
            }
        };
        let mut rows = merged(periods().flat_map(|period| &period.rows).map(shown));

        // The quietest rows get one name, so that the second merge joins them.
        for row in rows.iter_mut().skip(REPORTED_ROWS_MAX - 1) {
            row.volume = OTHER_TREES.into();
            row.application = None;
            row.container = None;
        }

        let mut device = DeviceCounts::default();
        for period in periods() {
            device.add(&period.device);
        }
        NodeLoad {
            window_ms: periods()
                .map(|period| period.duration)
                .sum::<Duration>()
                .as_millis() as u64,
            rows: merged(rows.into_iter()),
            device,
            totals: state.totals.ranked().take(VOLUME_TOTALS_MAX).collect(),
            device_total: state.device_total,
            contention: if with_applications {
                state.contention.clone()
            } else {
                None
            },
        }
    }
}

/// Whether the row has no known application. A name in brackets stands for the kernel.
fn lacks_caller(row: &LoadRow) -> bool {
    row.container.is_none() && row.application.as_ref().is_none_or(|name| name.starts_with('('))
}

impl RecordedLoad {
    /// The work of the device between two readings, with the written bytes divided between Bramble and other
    /// processes.
    fn device_counts(&mut self, before: &DeviceReading, now: &DeviceReading) -> DeviceCounts {
        let grown =
            |value: fn(&DeviceReading) -> Option<u64>| Some(value(now)?.saturating_sub(value(before)?));
        let mut syncs = Latencies::default();
        syncs.add_between(&before.syncs, &now.syncs);

        // The device's bytes count as Bramble's as far as the daemon's writes explain them, with an eighth
        // and an allowance for each sync on top. Those writes can reach the device periods later.
        let own_bytes = now.bramble_bytes.saturating_sub(before.bramble_bytes);
        let all_bytes = grown(|reading| reading.written_bytes);
        let expected_bytes = self.expected_bytes + own_bytes;
        let explained_bytes = expected_bytes + expected_bytes / 8 + syncs.count() * SYNC_OVERHEAD_BYTES;
        let bramble_bytes = all_bytes.map_or(own_bytes, |bytes| bytes.min(explained_bytes));

        // Carry over what has not reached the device yet. It fades, because the bytes of a deleted file may
        // never get there.
        self.expected_bytes = expected_bytes.saturating_sub(bramble_bytes) / 64 * 63;

        DeviceCounts {
            syncs: syncs.count(),
            sync_us: syncs.sum_us,
            // The device was busy at least during the syncs. The kernel's figure is missing for some
            // filesystems, and leaves out the delays of a control group.
            busy_us: (grown(|reading| reading.busy_ms).unwrap_or(0) * 1000).max(syncs.sum_us),
            bramble_bytes,
            others_bytes: all_bytes.map(|bytes| bytes - bramble_bytes),
        }
    }

    fn container_ids(&self) -> impl Iterator<Item = &String> {
        let rows = self.periods.iter().flat_map(|period| &period.rows);
        rows.filter_map(|row| row.container.as_ref())
    }

    fn container_name(&self, id: &str) -> String {
        let name = self.container_names.get(id).cloned();
        name.unwrap_or_else(|| id.chars().take(SHORT_ID_CHARS).collect())
    }
}

//! Measures the resources that each job uses on each host.

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use super::device::DeviceKind;
use super::host::{Host, Hosts};
use super::processor;
use crate::clock::{Clock as _, SystemClock};
use crate::job::{Job, Kind};
use crate::progress::Progress;
use crate::report::{HostUse, ProcessorUse};
use crate::run::Observer;
use crate::stats::LiveCounters;
use crate::{Result, files};

/// Longest wait for quiet devices after a job. Filesystems write some data of a job only after its end. That
/// data counts for the job.
const SETTLE_MAX: Duration = Duration::from_secs(12);
/// A device is quiet if less than this was written between two checks.
const QUIET_BYTES: u64 = 64 << 10;
/// A host is quiet if it also uses less than this share of a processor.
const QUIET_CPU_SHARE: f64 = 0.2;

/// What a job has used.
#[derive(Debug, Default)]
pub struct Costs {
    pub hosts: Vec<HostUse>,
    pub processor: Option<ProcessorUse>,
}

/// Reads the hosts' counters before and after each job.
pub struct Meter<'a> {
    hosts: &'a Hosts,
    /// The hosts of all running filesystems. They share the processors, so a job waits until all are quiet.
    running: &'a [&'a Hosts],
    /// How long hosts must be quiet.
    quiet_time: Duration,
    progress: &'a Progress,
    state: Mutex<MeterState>,
}

#[derive(Default)]
struct MeterState {
    before: Vec<HostUse>,
    processor_before: ProcessorUse,
    costs: Costs,
    /// First error. `Observer`'s methods cannot return it, so `take` does.
    failed: Option<crate::Error>,
}

impl<'a> Meter<'a> {
    /// Creates a meter for these hosts.
    #[must_use]
    pub fn new(
        hosts: &'a Hosts,
        running: &'a [&'a Hosts],
        device_kind: DeviceKind,
        progress: &'a Progress,
    ) -> Self {
        Self {
            hosts,
            running,
            // On a slow device, a single request can wait for a large part of a second.
            quiet_time: Duration::from_millis(if device_kind == DeviceKind::None {
                250
            } else {
                1000
            }),
            progress,
            state: Mutex::default(),
        }
    }

    /// Returns and clears what the last job used on each host. Empty if the job did not finish.
    pub fn take(&self) -> Result<Costs> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let costs = std::mem::take(&mut state.costs);
        state.failed.take().map_or(Ok(costs), Err)
    }

    /// Begins the measurement of a job's costs again, without waiting for quiet devices.
    pub fn restart(&self) -> Result<()> {
        let before = self.hosts.used()?;
        self.with_state(|state| {
            state.before = before;
            state.processor_before = processor::read()?;
            Ok(())
        });
        Ok(())
    }

    /// Syncs the devices of these filesystems until their hosts are quiet.
    pub fn wait_for_quiet(&self, systems: &[&Hosts]) -> Result<()> {
        let start = SystemClock.now();
        let hosts = || systems.iter().flat_map(|hosts| hosts.all());
        let used = || hosts().map(Host::used).collect::<Result<Vec<_>>>();
        let mut before = used()?;
        loop {
            // Sync all devices at the same time, because each may have much to write.
            std::thread::scope(|scope| {
                let syncs: Vec<_> = hosts().map(|host| scope.spawn(|| host.sync())).collect();
                syncs.into_iter().try_for_each(|sync| {
                    let lost = || crate::Error::Usage("a thread that syncs a device panicked".to_owned());
                    sync.join().map_err(|_| lost()).flatten()
                })
            })?;
            SystemClock.sleep(self.quiet_time);
            let now = used()?;
            let quiet = now
                .iter()
                .zip(&before)
                .all(|(now, before)| is_quiet(&now.since(before), self.quiet_time));
            if quiet || SystemClock.now().saturating_sub(start) > SETTLE_MAX {
                return Ok(());
            }
            before = now;
        }
    }

    /// Runs `work` on the state, and keeps its error for `take`.
    fn with_state(&self, work: impl FnOnce(&mut MeterState) -> Result<()>) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Err(error) = work(&mut state) {
            state.failed.get_or_insert(error);
        }
    }
}

/// Whether a host is quiet that has used this much in `time`.
fn is_quiet(used: &HostUse, time: Duration) -> bool {
    used.written_bytes < QUIET_BYTES && used.cpu_seconds < QUIET_CPU_SHARE * time.as_secs_f64()
}

/// Whether a job measures reads from the device, so that caches must be empty.
fn reads_devices(job: &Job) -> bool {
    job.kind == Kind::Blocks && job.access.read_percent > 0 && job.invalidate && !job.pre_read
}

impl Observer for Meter<'_> {
    fn prepares(&self, job: &Job) {
        self.progress.prepares(job);
    }

    fn begins(&self, job: &Job) {
        self.with_state(|state| {
            state.costs = Costs::default();
            Ok(())
        });
        self.progress
            .say(&format!("{}: waiting for quiet devices", job.name));
        self.with_state(|state| {
            self.wait_for_quiet(self.running)?;
            if reads_devices(job) {
                // The job drops cached pages only on its own mount. This also drops those of the hosts'
                // devices.
                files::write(Path::new("/proc/sys/vm/drop_caches"), "1\n")?;
            }
            state.before = self.hosts.used()?;
            state.processor_before = processor::read()?;
            Ok(())
        });
    }

    fn runs(&self, job: &Job, elapsed: Duration, live: &LiveCounters) {
        self.progress.runs(job, elapsed, live);
    }

    fn ended(&self, job: &Job) {
        self.progress
            .say(&format!("{}: waiting for quiet devices", job.name));
        self.with_state(|state| {
            // The processor time ends here. It does not include the wait for quiet devices.
            let processor = Some(processor::since(state.processor_before)?);
            let ended = self.hosts.used()?;
            self.wait_for_quiet(&[self.hosts])?;
            let settled = self.hosts.used()?;
            let hosts = settled.iter().zip(&ended).zip(&state.before);
            let costs = hosts.map(|((settled, ended), before)| HostUse {
                cpu_seconds: ended.since(before).cpu_seconds,
                fuse_requests: ended.since(before).fuse_requests,
                ..settled.since(before)
            });
            state.costs = Costs {
                hosts: costs.collect(),
                processor,
            };
            Ok(())
        });
        self.progress.ended(job);
    }

    fn hangs(&self, _: &Job) {
        self.with_state(|_| self.hosts.all().iter().try_for_each(Host::kill_all));
    }
}

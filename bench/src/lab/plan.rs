//! Estimates how long the lab will take.

use super::device::{DeviceKind, Limits};
use super::rows::Step;
use super::system::System;
use crate::job::{Job, Kind};

/// The rows that the lab will run on each filesystem.
#[derive(Debug, Clone, Copy)]
pub struct Plan<'a> {
    pub steps: &'a [Step],
    /// The device of each host.
    pub device_kind: DeviceKind,
    /// Duration of each time-based row.
    pub seconds: u64,
    /// Number of runs of each step that repeats.
    pub runs: u32,
}

/// Size of a prepared MariaDB database, and the seconds to prepare and start it.
const MARIADB_BYTES: f64 = 190e6;
const MARIADB_SECONDS: f64 = 25.0;
/// Size of a new web site, and the seconds to prepare it and to warm its caches.
const WEB_BYTES: f64 = 60e6;
const WEB_SECONDS: f64 = 45.0;
/// Assumed speed of a device without limits.
const FAST: Limits = Limits {
    write_requests: 10_000,
    read_requests: 10_000,
    write_bytes: 300 << 20,
    read_bytes: 300 << 20,
};

impl Plan<'_> {
    /// The estimate as a sentence.
    #[must_use]
    pub fn text(&self, systems: &[System]) -> String {
        let parts: Vec<_> = systems
            .iter()
            .map(|system| {
                format!(
                    "{} {:.0}",
                    system.name(),
                    (self.seconds_of(*system) / 60.0).ceil()
                )
            })
            .collect();
        let sum: f64 = systems.iter().map(|system| self.seconds_of(*system)).sum();
        let rows = self.steps.iter().flat_map(Step::row_names).count();
        format!(
            "{rows} rows on each of {} filesystems: about {:.0} minutes ({}).",
            systems.len(),
            (sum / 60.0).ceil(),
            parts.join(", ")
        )
    }

    fn seconds_of(&self, system: System) -> f64 {
        let start = match system {
            System::Ext4 => 3.0,
            System::Glusterfs => 25.0,
            _ => 20.0,
        };
        let written = |bytes: f64| bytes / self.limits().write_bytes as f64;
        let mut seconds = start;
        if self.steps.iter().any(|step| matches!(step, Step::Mariadb(_))) {
            seconds += MARIADB_SECONDS + written(MARIADB_BYTES);
        }
        if self.steps.contains(&Step::Web) {
            seconds += written(WEB_BYTES);
        }
        let timed = self.seconds as f64 + self.quiet_seconds();
        for step in self.steps {
            let once = match step {
                Step::Jobs(..) | Step::Fill(_) => {
                    step.jobs().iter().map(|job| self.job_seconds(system, job)).sum()
                }
                Step::Sqlite(_) | Step::Mariadb(_) => timed,
                Step::Web => WEB_SECONDS + timed,
                Step::Remove(files) => *files as f64 / files_per_second(system),
            };
            seconds += once * if step.repeats() { f64::from(self.runs) } else { 1.0 };
        }
        seconds
    }

    /// Time to wait for quiet devices before and after a row.
    fn quiet_seconds(&self) -> f64 {
        if self.device_kind == DeviceKind::None {
            2.0
        } else {
            5.0
        }
    }

    fn limits(&self) -> Limits {
        self.device_kind.limits().unwrap_or(FAST)
    }

    /// Duration of a job, including the time to prepare its files and to wait for quiet devices.
    fn job_seconds(&self, system: System, job: &Job) -> f64 {
        let limits = self.limits();
        let clones = f64::from(job.clones);
        let written = |bytes: u64| bytes as f64 * clones / limits.write_bytes as f64;
        let requests = |each: f64| each * clones / limits.write_requests as f64;
        // Write requests per changed file. Bramble combines many changes into one write of its log.
        let file = match system {
            System::Ext4 => 0.5,
            System::Glusterfs => 4.0,
            _ => 0.05,
        };
        let all = job.bytes_of_file() * job.files;
        let ends = |seconds: f64| {
            job.runtime
                .map_or(seconds, |runtime| seconds.min(runtime.as_secs_f64()))
        };
        let timed = job
            .runtime
            .filter(|_| job.time_based)
            .map(|runtime| runtime.as_secs_f64());
        let (layout, work) = match job.kind {
            Kind::Blocks => {
                let layout = if job.overwrite || job.access.read_percent > 0 {
                    written(all)
                } else {
                    0.0
                };
                let scattered = job.access.random && matches!(system, System::Ext4 | System::Glusterfs);
                let work = match (job.access.read_percent, scattered) {
                    (0, true) => requests(job.operations() as f64),
                    (0, false) => written(job.operations() * job.block_bytes),
                    _ => all as f64 / limits.read_bytes as f64,
                };
                (layout, work)
            }
            Kind::CreateFiles | Kind::Untar | Kind::FileCreate | Kind::TreeCreate => {
                let work = requests(file * job.files as f64) + written(all);
                (0.0, work + job.files as f64 / files_per_second(system))
            }
            Kind::TreeStat | Kind::TreeList => (0.0, job.operations() as f64 / 10_000.0),
            _ => (requests(file * job.files as f64) + written(all), 0.0),
        };
        self.quiet_seconds() + layout + timed.unwrap_or_else(|| ends(work))
    }
}

/// Assumed rate at which a filesystem creates or removes files, if the device is no limit.
fn files_per_second(system: System) -> f64 {
    if system == System::Glusterfs {
        250.0
    } else {
        4000.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::rows::tests::selected;

    fn minutes(device_kind: DeviceKind, seconds: u64, runs: u32) -> f64 {
        let steps = selected(&format!("--seconds {seconds}")).unwrap();
        let plan = Plan {
            steps: &steps,
            device_kind,
            seconds,
            runs,
        };
        let all = [System::Ext4, System::Glusterfs, System::Bramble];
        assert!(plan.text(&all).starts_with("20 rows on each of 3"));
        all.iter().map(|system| plan.seconds_of(*system)).sum::<f64>() / 60.0
    }

    #[test]
    fn slower_media_longer_rows_and_more_runs_take_longer() {
        let short = minutes(DeviceKind::Usb, 6, 1);
        assert!((10.0..35.0).contains(&short), "{short} minutes");
        assert!(minutes(DeviceKind::Usb, 20, 1) > short + 5.0);
        assert!(minutes(DeviceKind::Sd, 6, 1) < short);
        assert!((2.0 * short..3.0 * short).contains(&minutes(DeviceKind::Usb, 6, 3)));
    }
}

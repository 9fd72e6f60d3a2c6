//! A running filesystem of the aged benchmark, and the state of its devices.

use std::thread::ScopedJoinHandle;
use std::time::Duration;

use super::AgedOptions;
use super::timeline::Sample;
use crate::clock::{Clock as _, SystemClock};
use crate::lab::figures::mib;
use crate::lab::host::{Hardware, Host, Hosts};
use crate::lab::meter::Meter;
use crate::lab::nodes::Nodes;
use crate::lab::system::System;
use crate::lab::testbed::absolute;
use crate::layer::Directory;
use crate::progress::Progress;
use crate::report::HostUse;
use crate::{Error, Result, files};

/// Time between two lines of progress.
pub const PROGRESS: Duration = Duration::from_secs(10);

pub struct Rig<'a> {
    pub system: System,
    pub options: &'a AgedOptions,
    /// The mount of each host. They must be closed before the hosts are removed.
    pub mounts: Vec<Directory>,
    pub nodes: Option<Nodes>,
    pub hosts: Hosts,
}

impl<'a> Rig<'a> {
    pub fn start(system: System, options: &'a AgedOptions) -> Result<Self> {
        let hardware = Hardware {
            device_kind: options.device_kind,
            device_bytes: options.device_bytes,
            link: &options.link,
            files: 0,
        };
        let program = match system {
            System::Ext4 | System::Glusterfs => None,
            _ => {
                crate::lab::check_bramble(&options.bramble)?;
                Some(absolute(&options.bramble)?)
            }
        };
        let hosts = Hosts::new(
            &absolute(&options.images)?,
            system.name(),
            system.hosts(),
            hardware,
        )?;
        eprintln!(
            "{}: starting in {}",
            system.name(),
            hosts.janitor().dir().display()
        );
        let nodes = system.start(&hosts, program)?;
        if let Some(nodes) = &nodes {
            nodes.make_first_lead(&hosts)?;
        }
        let mounts = hosts.all().iter().map(|host| host.directory(system.mount(host)));
        let rig = Self {
            system,
            options,
            mounts: mounts.collect::<Result<_>>()?,
            nodes,
            hosts,
        };
        rig.wait_for_quiet()?;
        Ok(rig)
    }

    pub fn wait_for_quiet(&self) -> Result<()> {
        Meter::new(&self.hosts, &[], self.options.device_kind, &Progress::new(""))
            .wait_for_quiet(&[&self.hosts])
    }

    /// What `df` offers on the first host.
    pub fn available_bytes(&self) -> Result<u64> {
        let space = self.mounts[0]
            .space()
            .map_err(Error::io("measure", "the mount"))?;
        Ok(space.available_bytes)
    }

    /// The use of the fullest device.
    pub fn used_bytes(&self) -> Result<u64> {
        self.hosts
            .all()
            .iter()
            .try_fold(0, |most, host| Ok(host.device_used_bytes()?.max(most)))
    }

    pub fn stopwatch(&self) -> Result<Stopwatch<'_>> {
        Ok(Stopwatch {
            rig: self,
            before: self
                .hosts
                .all()
                .iter()
                .map(Host::device_counters)
                .collect::<Result<_>>()?,
            start: SystemClock.now(),
        })
    }

    pub fn show_progress(&self, sample: &Sample, text: &str) {
        eprintln!(
            "{}: {:4.0} s, used {:.0} MiB ({} %), {text}",
            self.system.name(),
            sample.seconds,
            mib(sample.used_bytes),
            sample.used_bytes * 100 / self.options.device_bytes
        );
    }

    pub fn save_logs(&self) -> Result<()> {
        let Some(dir) = &self.options.logs else {
            return Ok(());
        };
        let mut hosts = self.hosts.all().iter().filter(|host| host.log.exists());
        hosts.try_for_each(|host| {
            files::write(&dir.join(format!("{}.log", host.name)), &files::read(&host.log)?)
        })
    }
}

/// Counts the time and the devices' work since its creation.
pub struct Stopwatch<'a> {
    rig: &'a Rig<'a>,
    before: Vec<HostUse>,
    start: Duration,
}

impl Stopwatch<'_> {
    pub fn elapsed(&self) -> Duration {
        SystemClock.now() - self.start
    }

    pub fn devices(&self) -> Result<Vec<HostUse>> {
        let hosts = self.rig.hosts.all().iter().zip(&self.before);
        hosts
            .map(|(host, before)| Ok(host.device_counters()?.since(before)))
            .collect()
    }

    pub fn sample(&self, operations: u64) -> Result<Sample> {
        Ok(Sample {
            seconds: self.elapsed().as_secs_f64(),
            operations,
            written_bytes: self
                .devices()?
                .iter()
                .map(|device| device.written_bytes)
                .max()
                .unwrap_or(0),
            used_bytes: self.rig.used_bytes()?,
        })
    }
}

pub fn join<T>(thread: ScopedJoinHandle<T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Runs `work` for each item in a thread of its own.
pub fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(join).collect()
    })
}

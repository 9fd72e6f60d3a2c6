//! Simulated storage devices: loop devices for which the kernel limits requests and bytes per second.

use std::path::{Path, PathBuf};

pub use bramble_hosts::device::Limits;
use bramble_hosts::device::{IoGroup, attach_image, make_image};
use bramble_hosts::janitor::{JanitorProcess, Resource};

use super::command::run_line;
use crate::report::HostUse;
use crate::{Error, Result, files};

/// The kind of device to simulate. Requests and bytes per second are limited. A flush is also a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum DeviceKind {
    /// A cheap USB stick: 60 writes and 1000 reads per second, 10 MiB/s written and 25 MiB/s read.
    Usb,
    /// An SD card: 500 writes and 1500 reads per second, 15 MiB/s written and 40 MiB/s read.
    Sd,
    /// An SSD on a Pi's USB port: 8,000 writes and 20,000 reads per second, 200 MiB/s written and 300 MiB/s read.
    Ssd,
    /// No limits: as fast as this machine.
    None,
}

impl DeviceKind {
    /// The limits of this kind, or `None` if there are none.
    #[must_use]
    pub fn limits(self) -> Option<Limits> {
        let limits = |write_requests, read_requests, write_mib, read_mib: u64| Limits {
            write_requests,
            read_requests,
            write_bytes: write_mib << 20,
            read_bytes: read_mib << 20,
        };
        match self {
            Self::Usb => Some(limits(60, 1000, 10_u64, 25)),
            Self::Sd => Some(limits(500, 1500, 15_u64, 40)),
            Self::Ssd => Some(limits(8000, 20_000, 200_u64, 300)),
            Self::None => None,
        }
    }
}

/// By default, mkfs.ext4 creates one inode for this much space.
const INODE_SPACE_BYTES: u64 = 16 << 10;

/// A loop device with an ext4 filesystem. The host mounts it later.
#[derive(Debug)]
pub struct Device {
    /// Path of the device, such as /dev/loop7.
    pub path: String,
    /// Counters from before this device was created. The kernel does not reset them when a loop device is
    /// reused.
    earlier: HostUse,
    /// The lab's control group. Only cgroup v2 needs one.
    own_group: Option<IoGroup>,
}

impl Device {
    /// Creates a device with room for `files` files, and sets its limits. Its data is in a file in `dir`.
    pub fn new(
        janitor: &JanitorProcess,
        dir: &Path,
        device_kind: DeviceKind,
        bytes: u64,
        files: u64,
    ) -> Result<Self> {
        let image = dir.join("image");

        // Without lazy initialisation, ext4 does not write in the background during measurements.
        let inodes = if files > bytes / INODE_SPACE_BYTES / 2 {
            // GlusterFS also needs inodes for its internal directories, at most 65,536.
            format!("-N {}", files + files / 8 + 100_000)
        } else {
            String::new()
        };
        make_image(
            &image,
            bytes,
            &format!("-E lazy_itable_init=0,lazy_journal_init=0 {inodes}"),
        )?;
        let mut device = Self {
            path: attach_image(janitor, &image)?,
            own_group: None,
            earlier: HostUse::default(),
        };
        device.earlier = device.counters()?;
        if let Some(limits) = device_kind.limits() {
            device.limit(janitor, limits)?;
        }
        Ok(device)
    }

    fn limit(&mut self, janitor: &JanitorProcess, limits: Limits) -> Result<()> {
        let (pid, number, root) = (std::process::id(), self.number()?, IoGroup::root());
        let group = match &root {
            Some(root) => root,
            None => {
                let group = self
                    .own_group
                    .insert(IoGroup::named(&format!("bramble-lab-{pid}"))?);
                janitor.register(Resource::KernelDirectory, &group.0.to_string_lossy())?;
                group
            }
        };
        // The limits apply to writeback only for data of processes in the group.
        group.add_process(pid)?;
        Ok(group.limit(janitor, &number, limits)?)
    }

    /// Replaces the limits of a device that has some.
    pub fn change_limits(&self, janitor: &JanitorProcess, limits: Limits) -> Result<()> {
        let root = IoGroup::root();
        let group = root
            .as_ref()
            .or(self.own_group.as_ref())
            .ok_or_else(|| Error::Usage("the device has no limits".into()))?;
        Ok(group.limit(janitor, &self.number()?, limits)?)
    }

    fn sysfs(&self, file: &str) -> PathBuf {
        let name = self.path.trim_start_matches("/dev/");
        Path::new("/sys/block").join(name).join(file)
    }

    /// Major and minor number of the device, such as 7:3.
    fn number(&self) -> Result<String> {
        Ok(files::read(&self.sysfs("dev"))?.trim().to_owned())
    }

    /// The device's counters since it was created.
    pub fn counters(&self) -> Result<HostUse> {
        Ok(counters(&files::read(&self.sysfs("stat"))?)?.since(&self.earlier))
    }

    /// Moves ext4's journal thread into the lab's control group, so that the limits also apply to it. Only
    /// needed with cgroup v2.
    pub fn adopt_kernel_threads(&self) -> Result<()> {
        let Some(group) = &self.own_group else {
            return Ok(());
        };
        let name = self.path.trim_start_matches("/dev/");
        let threads = run_line("ps -eo pid=,comm=")?;
        let ours = |line: &&str| line.contains(&format!("jbd2/{name}-"));
        for pid in threads
            .lines()
            .filter(ours)
            .filter_map(|line| line.split_whitespace().next())
        {
            group.add_process(pid)?;
        }
        Ok(())
    }
}

/// Parses `/sys/block/DEVICE/stat`. The kernel's Documentation/block/stat.rst explains the fields. A sector
/// has 512 bytes.
fn counters(text: &str) -> Result<HostUse> {
    let fields: Vec<u64> = text
        .split_whitespace()
        .filter_map(|field| field.parse().ok())
        .collect();
    let field = |index: usize| fields.get(index).copied();
    let read = || -> Option<HostUse> {
        Some(HostUse {
            read_requests: field(0)?,
            read_bytes: field(2)? * 512,
            write_requests: field(4)?,
            written_bytes: field(6)? * 512,
            flushes: field(15).unwrap_or(0),
            ..HostUse::default()
        })
    };
    read().ok_or_else(|| Error::Usage(format!("cannot read a block device's counters: {text:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_those_of_the_kernel() {
        let text = "   10 1 80 5 20 2 400 9 0 14 15 0 0 0 0 7 3\n";
        let read = counters(text).unwrap();
        assert_eq!((read.read_requests, read.read_bytes), (10, 40_960));
        assert_eq!(
            (read.write_requests, read.written_bytes, read.flushes),
            (20, 204_800, 7)
        );
        assert!(counters("1 2 x").is_err());
    }
}

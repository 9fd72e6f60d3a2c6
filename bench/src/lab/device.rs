//! Simulated storage devices: loop devices for which the kernel limits requests and bytes per second.

use std::path::{Path, PathBuf};

use super::command::run_line;
use super::janitor::{Janitor, Resource};
use crate::report::HostUse;
use crate::{Error, Result, files};

/// The kind of device to simulate. Requests and bytes per second are limited. A flush is also a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum DeviceKind {
    /// A cheap USB stick: 60 writes and 1000 reads per second, 10 MiB/s written and 25 MiB/s read.
    Usb,
    /// An SD card: 500 writes and 1500 reads per second, 15 MiB/s written and 40 MiB/s read.
    Sd,
    /// No limits: as fast as this machine.
    None,
}

/// Limits per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Write requests and flushes.
    pub write_requests: u64,
    /// Read requests.
    pub read_requests: u64,
    /// Bytes written.
    pub write_bytes: u64,
    /// Bytes read.
    pub read_bytes: u64,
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
            Self::None => None,
        }
    }
}

const CGROUP_V1: &str = "/sys/fs/cgroup/blkio";
const CGROUP_V2: &str = "/sys/fs/cgroup";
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
}

impl Device {
    /// Creates a device with room for `files` files, and sets its limits. Its data is in a file in `dir`.
    pub fn new(
        janitor: &Janitor,
        dir: &Path,
        device_kind: DeviceKind,
        bytes: u64,
        files: u64,
    ) -> Result<Self> {
        let image = dir.join("image");
        files::make_sparse(&image, bytes)?;
        // Without lazy initialisation, ext4 does not write in the background during measurements.
        let inodes = if files > bytes / INODE_SPACE_BYTES / 2 {
            // GlusterFS also needs inodes for its internal directories, at most 65,536.
            format!("-N {}", files + files / 8 + 100_000)
        } else {
            String::new()
        };
        run_line(&format!(
            "mkfs.ext4 -q -F -E lazy_itable_init=0,lazy_journal_init=0 {inodes} {}",
            image.display()
        ))?;
        let path = run_line(&format!("losetup -f --show {}", image.display()))?
            .trim()
            .to_owned();
        janitor.register(Resource::Loop, &path)?;
        let mut device = Self {
            path,
            earlier: HostUse::default(),
        };
        device.earlier = device.counters()?;
        if let Some(limits) = device_kind.limits() {
            limit(janitor, &device.number()?, limits)?;
        }
        Ok(device)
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
        let Some(group) = group_v2() else { return Ok(()) };
        let name = self.path.trim_start_matches("/dev/");
        let threads = run_line("ps -eo pid=,comm=")?;
        let ours = |line: &&str| line.contains(&format!("jbd2/{name}-"));
        for pid in threads
            .lines()
            .filter(ours)
            .filter_map(|line| line.split_whitespace().next())
        {
            files::write(&group.join("cgroup.procs"), pid)?;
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

/// The lab's control group, or `None` with cgroup v1. The root group of cgroup v2 cannot have limits.
fn group_v2() -> Option<PathBuf> {
    let v1 = Path::new(CGROUP_V1)
        .join("blkio.throttle.write_iops_device")
        .exists();
    (!v1).then(|| Path::new(CGROUP_V2).join(format!("bramble-lab-{}", std::process::id())))
}

/// Sets the limits of a device for all processes on this machine (cgroup v1), or for those in the lab's group
/// (v2).
fn limit(janitor: &Janitor, number: &str, limits: Limits) -> Result<()> {
    let pid = std::process::id();
    let Some(group) = group_v2() else {
        // Limits of the root group also apply to writeback, but only for data of processes in that group.
        files::write(&Path::new(CGROUP_V1).join("cgroup.procs"), &pid.to_string())?;
        for (file, limit) in [
            ("write_iops_device", limits.write_requests),
            ("read_iops_device", limits.read_requests),
            ("write_bps_device", limits.write_bytes),
            ("read_bps_device", limits.read_bytes),
        ] {
            let path = Path::new(CGROUP_V1).join(format!("blkio.throttle.{file}"));
            janitor.register(Resource::Limit, &format!("{} {number} 0", path.display()))?;
            files::write(&path, &format!("{number} {limit}"))?;
        }
        return Ok(());
    };
    if !group.exists() {
        let control = Path::new(CGROUP_V2).join("cgroup.subtree_control");
        files::write(&control, "+io +memory").map_err(|e| {
            Error::Usage(format!(
                "this machine cannot limit the speed of a block device with control groups: {e}"
            ))
        })?;
        files::make_dir(&group)?;
        files::write(&group.join("cgroup.procs"), &pid.to_string())?;
    }
    janitor.register(Resource::KernelDirectory, &group.to_string_lossy())?;
    files::write(
        &group.join("io.max"),
        &format!(
            "{number} wiops={} riops={} wbps={} rbps={}",
            limits.write_requests, limits.read_requests, limits.write_bytes, limits.read_bytes
        ),
    )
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

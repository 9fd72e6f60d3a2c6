//! Loop devices, and the kernel's limits on their requests and bytes per second.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::run;
use crate::janitor::{JanitorProcess, Resource};
use crate::{HostError, Result};

const CGROUP_V1: &str = "/sys/fs/cgroup/blkio";
const CGROUP_V2: &str = "/sys/fs/cgroup";

/// Creates a sparse file with an ext4 filesystem. `options` are those of mkfs.ext4.
pub fn make_image(image: &Path, bytes: u64, options: &str) -> Result<()> {
    File::create(image)
        .and_then(|file| file.set_len(bytes))
        .map_err(HostError::io("create", image))?;
    run(Command::new("mkfs.ext4")
        .args(["-q", "-F"])
        .args(options.split_whitespace())
        .arg(image))
    .map(drop)
}

/// Returns the loop device, such as /dev/loop7.
pub fn attach_image(janitor: &JanitorProcess, image: &Path) -> Result<String> {
    let device = run(Command::new("losetup").args(["--find", "--show"]).arg(image))?;
    janitor.register(Resource::Loop, device.trim())?;
    Ok(device.trim().to_owned())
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

/// A control group whose processes share the limits of a device.
#[derive(Debug)]
pub struct IoGroup(pub PathBuf);

impl IoGroup {
    /// The root group. Its limits also apply to writeback and to ext4's journal. `None` with cgroup v2, whose root group
    /// cannot have limits.
    #[must_use]
    pub fn root() -> Option<Self> {
        let root = PathBuf::from(CGROUP_V1);
        root.join("blkio.throttle.write_iops_device")
            .exists()
            .then_some(Self(root))
    }

    /// Creates the group unless it exists.
    pub fn named(name: &str) -> Result<Self> {
        let root = Self::root().map_or_else(
            || {
                let root = Self(CGROUP_V2.into());
                root.set("cgroup.subtree_control", "+io +memory").map(|()| root)
            },
            Ok,
        )?;
        let dir = root.0.join(name);
        fs::create_dir_all(&dir).map_err(HostError::io("create", &dir))?;
        Ok(Self(dir))
    }

    pub fn add_process(&self, pid: impl ToString) -> Result<()> {
        self.set("cgroup.procs", &pid.to_string())
    }

    /// `device` has the major and the minor number, such as 7:3.
    pub fn limit(&self, janitor: &JanitorProcess, device: &str, limits: Limits) -> Result<()> {
        for (name_v1, name_v2, limit) in [
            ("write_iops", "wiops", limits.write_requests),
            ("read_iops", "riops", limits.read_requests),
            ("write_bps", "wbps", limits.write_bytes),
            ("read_bps", "rbps", limits.read_bytes),
        ] {
            let (file, key, unlimited) = match Self::root() {
                Some(_) => (
                    format!("blkio.throttle.{name_v1}_device"),
                    format!("{device} "),
                    "0",
                ),
                None => ("io.max".to_owned(), format!("{device} {name_v2}="), "max"),
            };
            janitor.register(
                Resource::Limit,
                &format!("{} {key}{unlimited}", self.0.join(&file).display()),
            )?;
            self.set(&file, &format!("{key}{limit}"))?;
        }
        Ok(())
    }

    fn set(&self, file: &str, text: &str) -> Result<()> {
        let path = self.0.join(file);
        fs::write(&path, text).map_err(HostError::io("limit the speed of a device through", &path))
    }
}

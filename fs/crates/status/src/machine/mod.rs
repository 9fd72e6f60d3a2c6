//! Reads the facts about a machine that can hurt a node: its voltage, its clock, its kernel and its host
//! name. It also notices a failing service for Kubernetes. `findings/machines.rs` judges the facts, for
//! `status` and `bootstrap`.
//!
//! Most facts are read anew for each node report. Only a drop of a Raspberry Pi's voltage is too short for
//! that, so a task polls the sensor, and notes the last drop in /run.

#[cfg(test)]
mod tests;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_base::task;
use bramble_data_dir::files;
use raftstore::clock::Clock;
use raftstore::disk::RealDisk;

use crate::document::MachineFacts;
use crate::{FindingKind, NodeWarning};

/// Names a directory that is used as `/`, so that a test can imitate a machine.
const ROOT_VARIABLE: &str = "BRAMBLE_MACHINE_ROOT";
/// The kernel shows even the shortest drop for two seconds, and then forgets it.
const VOLTAGE_INTERVAL: Duration = Duration::from_secs(1);
/// A sensor's driver can be loaded after the daemon has started.
const SENSOR_SEARCH_INTERVAL: Duration = Duration::from_mins(1);
/// Has the uptime at the last drop. /run lies in memory, so the file survives when the drop takes the disk
/// away and ends the daemon.
const LOW_VOLTAGE_FILE: &str = "run/bramble-low-voltage";
/// `bramble-kubernetes setup` writes this file.
const KUBERNETES_SETTINGS_FILE: &str = "etc/bramble/kubernetes.json";
/// systemd keeps this directory only while the service for Kubernetes runs.
const KUBERNETES_DIRECTORY: &str = "run/bramble-kubernetes";

#[derive(Debug, Clone)]
pub struct MachineReader {
    root: PathBuf,
}

impl MachineReader {
    #[must_use]
    pub fn of_this_machine() -> Self {
        let root = std::env::var_os(ROOT_VARIABLE).unwrap_or_else(|| "/".into());
        Self { root: root.into() }
    }

    #[must_use]
    pub fn facts(&self, clock: &dyn Clock) -> MachineFacts {
        let clock_s = clock.wall().sec;
        let host_name = self.read("proc/sys/kernel/hostname").unwrap_or_default();
        // dpkg gives the binary the time of its build. The running binary's inode is in memory, so this never waits.
        let built_s = self
            .root
            .join("proc/self/exe")
            .metadata()
            .map(|binary| binary.mtime());

        MachineFacts {
            clock_s,
            binary_built_s: built_s.ok(),
            low_voltage_s_ago: self.low_voltage_s_ago(),
            lacks_memory_controller: self.lacks_memory_controller(),
            cannot_continue_mount: !bramble_fuse::can_be_continued(),
            needs_cached_writes: false,
            has_default_host_name: host_name.split('.').next() == Some("raspberrypi"),
        }
    }

    /// A warning if the service for Kubernetes is set up but does not run, or has left an error in its file
    /// `failover`.
    pub(crate) fn kubernetes_warning(&self) -> Option<NodeWarning> {
        let directory = Path::new(KUBERNETES_DIRECTORY);
        let text = if self.root.join(directory).exists() {
            let failure = self
                .read(directory.join("failover"))
                .filter(|text| !text.is_empty())?;
            format!("this node cannot move the pods of a silent node: {failure}")
        } else if self.root.join(KUBERNETES_SETTINGS_FILE).exists() {
            "the service for Kubernetes does not run, so it neither moves pods nor mounts their volumes. \
             `journalctl -u bramble-kubernetes` says why"
                .into()
        } else {
            return None;
        };
        let kind = FindingKind::KubernetesFailing;
        Some(NodeWarning { kind, text })
    }

    /// Empty if the kernel does not tell.
    #[must_use]
    pub fn boot_id(&self) -> String {
        bramble_base::boot::boot_id(&self.root)
    }

    /// Records drops of the voltage, until the node stops.
    pub async fn watch_voltage(self) {
        let sensor = loop {
            match self.voltage_sensor() {
                Some(sensor) => break sensor,
                None => task::next_round(SENSOR_SEARCH_INTERVAL).await,
            }
        };

        loop {
            if self.has_alarm(&sensor)
                && let Some(uptime_s) = self.uptime_s()
                && let Err(error) =
                    files::replace_json(&RealDisk, &self.root.join(LOW_VOLTAGE_FILE), &uptime_s)
            {
                tracing::debug!(%error, "cannot record the low voltage");
            }
            task::next_round(VOLTAGE_INTERVAL).await;
        }
    }

    fn low_voltage_s_ago(&self) -> Option<u64> {
        if self.has_alarm(&self.voltage_sensor()?) {
            return Some(0);
        }
        let dropped_s = self.read(LOW_VOLTAGE_FILE)?.parse().ok()?;
        self.uptime_s()?.checked_sub(dropped_s)
    }

    /// The directory of a Raspberry Pi's sensor. `None` on other machines.
    fn voltage_sensor(&self) -> Option<PathBuf> {
        let class = Path::new("sys/class/hwmon");
        let sensors = self.root.join(class).read_dir().ok()?.flatten();
        sensors
            .map(|sensor| class.join(sensor.file_name()))
            .find(|sensor| self.read(sensor.join("name")).as_deref() == Some("rpi_volt"))
    }

    fn has_alarm(&self, sensor: &Path) -> bool {
        self.read(sensor.join("in0_lcrit_alarm")).as_deref() == Some("1")
    }

    fn uptime_s(&self) -> Option<u64> {
        self.read("proc/uptime")?.split('.').next()?.parse().ok()
    }

    fn lacks_memory_controller(&self) -> bool {
        // Version 2 of the control groups lists its controllers in a file. Version 1 has a directory for
        // each.
        let has_controller = match self.read("sys/fs/cgroup/cgroup.controllers") {
            Some(controllers) => controllers.split_whitespace().any(|name| name == "memory"),
            None => self.root.join("sys/fs/cgroup/memory").exists(),
        };
        // Without systemd, the control groups may not be mounted.
        !has_controller && self.root.join("run/systemd/system").exists()
    }

    fn read(&self, file: impl AsRef<Path>) -> Option<String> {
        let text = std::fs::read_to_string(self.root.join(file)).ok()?;
        Some(text.trim().to_owned())
    }
}

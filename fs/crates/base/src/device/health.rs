//! Reads from sysfs what the kernel knows about a block device and its ext4 filesystem: written bytes, busy
//! time, errors, and an eMMC's estimate of its life. `bramble status` reports the wear of a node's device
//! from these.
//!
//! Reading sysfs sends no command to the device. That is deliberate: vendor commands can make an SD card
//! disappear. A fact that the device or its filesystem does not offer is `None`.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The unit of the kernel's counters, whatever the device uses.
const SECTOR_BYTES: u64 = 512;

/// The directories in sysfs for a filesystem and its device.
#[derive(Debug, Clone)]
pub struct BlockDevice {
    /// The whole device, because writes to any partition wear it.
    disk: PathBuf,
    /// The filesystem's directory. It exists only for ext4.
    ext4: PathBuf,
}

impl BlockDevice {
    /// The device under `path`. `None` if its filesystem reports none, as btrfs and tmpfs do.
    #[must_use]
    pub fn under(path: &Path) -> Option<Self> {
        let number = fs::metadata(path).ok()?.dev();
        let major = rustix::fs::major(number);
        let minor = rustix::fs::minor(number);
        Self::find(Path::new("/sys"), &format!("{major}:{minor}"))
    }

    /// `number` is that of the filesystem's device or partition, as in `179:2`.
    fn find(sysfs: &Path, number: &str) -> Option<Self> {
        let mut disk = sysfs.join("dev/block").join(number).canonicalize().ok()?;
        let ext4 = sysfs.join("fs/ext4").join(disk.file_name()?);
        // In sysfs, the directory of a partition lies in that of its whole device.
        if disk.join("partition").exists() {
            disk.pop();
        }
        Some(Self { disk, ext4 })
    }

    /// Identifies the device: an SD card's CID, or else a serial number or a WWID.
    #[must_use]
    pub fn serial(&self) -> Option<String> {
        ["device/cid", "device/serial", "device/wwid"]
            .iter()
            .find_map(|name| read(&self.disk, name))
    }

    /// A value that changes when the device is plugged in again, which resets the kernel's counters. Empty if
    /// the kernel has none.
    #[must_use]
    pub fn attachment(&self) -> String {
        read(&self.disk, "diskseq").unwrap_or_default()
    }

    /// Bytes written since the boot, or since the device was plugged in.
    #[must_use]
    pub fn written_bytes(&self) -> Option<u64> {
        self.counter(6)?.checked_mul(SECTOR_BYTES)
    }

    /// Time with a request in progress, since the same moment as [`BlockDevice::written_bytes`].
    #[must_use]
    pub fn busy_ms(&self) -> Option<u64> {
        self.counter(9)
    }

    /// A field of the device's `stat` file, counted from 0. Field 6 has the written sectors, and field 9 the
    /// busy milliseconds.
    fn counter(&self, index: usize) -> Option<u64> {
        let counters = read(&self.disk, "stat")?;
        counters.split_whitespace().nth(index)?.parse().ok()
    }

    /// Bytes written since the filesystem was made.
    #[must_use]
    pub fn filesystem_written_bytes(&self) -> Option<u64> {
        read(&self.ext4, "lifetime_write_kbytes")?
            .parse::<u64>()
            .ok()?
            .checked_mul(1024)
    }

    /// How many errors ext4 has recorded in this filesystem.
    #[must_use]
    pub fn filesystem_errors(&self) -> Option<u64> {
        read(&self.ext4, "errors_count")?.parse().ok()
    }

    /// Whether the device declares a volatile write cache, so that the kernel sends it flushes.
    #[must_use]
    pub fn has_write_cache(&self) -> Option<bool> {
        read(&self.disk, "queue/write_cache").map(|mode| mode == "write back")
    }

    /// How much of its life an eMMC has used at least, by its own estimate: the higher of the figures for its
    /// cells and for its spare blocks.
    #[must_use]
    pub fn life_used_percent(&self) -> Option<u64> {
        let highest = |name| {
            let code = |word: &str| u8::from_str_radix(word.trim_start_matches("0x"), 16).ok();
            read(&self.disk, name)?.split_whitespace().filter_map(code).max()
        };

        // One code for each type of cells, in steps of 10 %: 1 means 0 to 10 %, and 11 more than 100 %.
        let cells = highest("device/life_time").filter(|code| (1..=11).contains(code));
        // The eMMC's codes for "warning" and "urgent", by the share of spare blocks that are used up.
        let spares = match highest("device/pre_eol_info") {
            Some(2) => Some(80),
            Some(3) => Some(90),
            _ => None,
        };
        cells.map(|code| u64::from(code - 1) * 10).max(spares)
    }
}

/// The trimmed text of a file of sysfs. `None` if it is missing or empty.
fn read(dir: &Path, name: &str) -> Option<String> {
    let text = fs::read_to_string(dir.join(name)).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "imitates sysfs")]
    fn a_partition_leads_to_its_whole_device() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        write("mmcblk0/mmcblk0p2/partition", "2");
        write("mmcblk0/stat", "   1  2  3  4  5  6  7000  8  0  10  11");
        write("fs/ext4/mmcblk0p2/lifetime_write_kbytes", "9");
        fs::create_dir_all(dir.path().join("dev/block")).unwrap();
        std::os::unix::fs::symlink("../../mmcblk0/mmcblk0p2", dir.path().join("dev/block/179:2")).unwrap();
        assert!(BlockDevice::find(dir.path(), "0:31").is_none());
        let device = BlockDevice::find(dir.path(), "179:2").unwrap();
        assert_eq!(device.written_bytes(), Some(7000 * 512));
        assert_eq!(device.busy_ms(), Some(10));
        assert_eq!(device.filesystem_written_bytes(), Some(9 << 10));
        for (mode, has_cache) in [
            ("", None),
            ("write back", Some(true)),
            ("write through", Some(false)),
        ] {
            write("mmcblk0/queue/write_cache", mode);
            assert_eq!(device.has_write_cache(), has_cache);
        }
        for (life, spares, percent) in [
            ("0x00 0x00", "0x00", None),
            ("0x01 0x0a", "0x01", Some(90)),
            ("0x02 0x01", "0x02", Some(80)),
        ] {
            write("mmcblk0/device/life_time", life);
            write("mmcblk0/device/pre_eol_info", spares);
            assert_eq!(device.life_used_percent(), percent);
        }
    }
}

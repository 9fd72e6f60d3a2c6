//! The command line of the aged benchmark.

use std::path::PathBuf;

use clap::value_parser;

use super::history::HistoryDatabase;
use crate::job::units;
use crate::lab::device::DeviceKind;
use crate::lab::system::System;

#[derive(Debug, clap::Args)]
pub struct AgedOptions {
    /// Storage device that each host simulates.
    #[arg(long = "device", value_enum, default_value = "sd")]
    pub(super) device_kind: DeviceKind,
    /// Size of each device.
    #[arg(long = "device-size", value_name = "SIZE", default_value = "2g", value_parser = size)]
    pub(super) device_bytes: u64,
    /// Rate of each host's link, in the format of tc.
    #[arg(long, default_value = "1gbit")]
    pub(super) link: String,
    /// Filesystems to measure. The table shows the ratio of the first to each of the others.
    #[arg(
        long = "only",
        value_enum,
        value_delimiter = ',',
        default_value = "bramble,ext4"
    )]
    pub(super) systems: Vec<System>,
    /// Path of the bramble program.
    #[arg(long, default_value = "target/release/bramble")]
    pub(super) bramble: PathBuf,
    /// Size of all files together: 750m, 40% of a device, or 75%df of what the first filesystem offers.
    #[arg(long, default_value = "40%", value_parser = Fill::parse)]
    pub(super) fill: Fill,
    /// Number of writers. Each has its own file.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=64))]
    pub(super) writers: u32,
    /// Size of each write, and of each random read.
    #[arg(long = "page", value_name = "SIZE", default_value = "16k", value_parser = page_size)]
    pub(super) page_bytes: u64,
    /// Number of writes before each fdatasync.
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u64).range(1..=65_536))]
    pub(super) pages_per_sync: u64,
    /// Sends 90 % of the writes to 10 % of the pages.
    #[arg(long)]
    pub(super) skewed: bool,
    /// Bytes per second that all writers together write at most.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(super) rate: Option<u64>,
    /// Ends the load after this time, and not when the store is steady.
    #[arg(long)]
    pub(super) seconds: Option<u64>,
    /// Ends the load when it has written this multiple of the files' size, and not when the store is steady.
    #[arg(long)]
    pub(super) passes: Option<u32>,
    /// Ends the load on ext4 and GlusterFS after this time. They overwrite in place, so they do not age.
    #[arg(long, default_value_t = 60)]
    pub(super) ext4_seconds: u64,
    /// Seconds between the load and the last measurement of space.
    #[arg(long, default_value_t = 90)]
    pub(super) rest: u64,
    /// Counts the bytes that the idle store writes in this many seconds after the rest.
    #[arg(long)]
    pub(super) idle: Option<u64>,
    /// Gives Bramble this schedule of snapshots in place of its default, such as daily:2 or none. With --history, its first snapshot counts as wear.
    #[arg(long, conflicts_with = "mariadb")]
    pub(super) schedule: Option<String>,
    /// Measures cold reads before the load and after the rest.
    #[arg(long)]
    pub(super) reads: bool,
    /// Repeats the reads beside a writer on host 2, and measures its syncs.
    #[arg(long, requires = "reads")]
    pub(super) neighbour: bool,
    /// Runs MariaDB instead, on Bramble with snapshots, and checks its tables. A cold file completes --fill.
    #[arg(long, requires = "seconds", conflicts_with_all = [
        "page_bytes", "pages_per_sync", "rate", "passes", "rest", "idle", "reads",
    ])]
    pub(super) mariadb: bool,
    /// Adds values to a table of this database instead, and counts the bytes that the devices write for it.
    #[arg(long, value_enum, value_name = "DATABASE", requires = "seconds", conflicts_with_all = [
        "fill", "writers", "page_bytes", "pages_per_sync", "skewed", "rate", "passes", "reads", "mariadb",
    ])]
    pub(super) history: Option<HistoryDatabase>,
    /// Transactions of --history in each second.
    #[arg(long, default_value_t = 1, requires = "history", value_parser = value_parser!(u32).range(1..=1000))]
    pub(super) transactions_per_s: u32,
    /// Path of MySQL's server, for --history mysql.
    #[arg(long, value_name = "PROGRAM", default_value = "/usr/sbin/mysqld")]
    pub(super) mysql: PathBuf,
    /// Seed of the random choices.
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    /// Directory for the files that hold the devices' data.
    #[arg(long, default_value = "/var/tmp")]
    pub(super) images: PathBuf,
    /// Copies the hosts' logs into this existing directory at the end.
    #[arg(long)]
    pub(super) logs: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fill {
    Bytes(u64),
    DevicePercent(u64),
    AvailablePercent(u64),
}

impl Fill {
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        match text.split_once('%').map(|(percent, of)| (percent.parse(), of)) {
            None => size(text).map(Self::Bytes),
            Some((Ok(percent @ 1..=100), "")) => Ok(Self::DevicePercent(percent)),
            Some((Ok(percent @ 1..=100), "df")) => Ok(Self::AvailablePercent(percent)),
            Some(_) => Err("use 1% to 100%, or 1%df to 100%df"),
        }
    }

    pub fn bytes(self, device_bytes: u64, available_bytes: u64) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::DevicePercent(percent) => device_bytes / 100 * percent,
            Self::AvailablePercent(percent) => available_bytes / 100 * percent,
        }
    }
}

fn size(text: &str) -> Result<u64, &'static str> {
    units::bytes(text)
        .filter(|bytes| *bytes > 0)
        .ok_or("use a size such as 750m or 2g")
}

fn page_size(text: &str) -> Result<u64, &'static str> {
    units::bytes(text)
        .filter(|bytes| bytes.is_power_of_two() && (512..=super::pages::BLOCK_BYTES).contains(bytes))
        .ok_or("use a power of two from 512 to 1m")
}

//! What the setup of a node needs from its machine: other binaries, block devices, the terminal and systemd.
//!
//! The steps format disks and start services. They do that through the trait `Machine`, so that tests can
//! give them a fake one.

use std::io::Read as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, anyhow};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::command::terminal;

pub(super) trait Machine {
    /// Runs a binary and returns its output. The error contains what it wrote to standard error.
    fn run(&self, binary: &str, args: &[&str]) -> Result<String>;
    /// Whether the beginning of a device contains only zeros.
    fn is_blank(&self, device: &Path) -> Result<bool>;
    /// Whether the kernel still uses a device, for example for a mount that this process does not see.
    fn is_busy(&self, device: &Path) -> bool;
    /// Asks the administrator, and returns the answer. `None` if standard input is not a terminal.
    fn ask(&self, question: &str) -> Option<String>;
    /// Whether systemd runs on this machine.
    fn has_systemd(&self) -> bool;
}

/// The real machine.
pub(super) struct ThisMachine;

/// How much of a device to check for data. Filesystems, partition tables and volume managers all write their
/// labels there.
const START_BYTES: usize = 4 << 20;

impl Machine for ThisMachine {
    fn run(&self, binary: &str, args: &[&str]) -> Result<String> {
        let output = Command::new(binary).args(args).stdin(Stdio::null()).output();
        let output = output.map_err(|error| anyhow!("cannot run {binary}: {error}"))?;

        let output_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() {
            Ok(output_text(&output.stdout))
        } else {
            let why = output_text(&output.stderr);
            Err(anyhow!("{binary} {}: {why} ({})", args.join(" "), output.status))
        }
    }

    fn is_blank(&self, device: &Path) -> Result<bool> {
        #[expect(clippy::disallowed_methods, reason = "a disk that is none of a store's yet")]
        let file = std::fs::File::open(device);
        let cannot = |error: std::io::Error| anyhow!("cannot read {}: {error}", device.display());

        let mut start = Vec::new();
        let limit = u64::try_from(START_BYTES).unwrap_or(u64::MAX);
        file.and_then(|file| file.take(limit).read_to_end(&mut start))
            .map_err(cannot)?;
        Ok(start.iter().all(|byte| *byte == 0))
    }

    fn is_busy(&self, device: &Path) -> bool {
        // Linux refuses to open a block device with `O_EXCL` while that device is mounted or otherwise
        // claimed.
        rustix::fs::open(device, OFlags::EXCL | OFlags::CLOEXEC, Mode::empty())
            .is_err_and(|error| error == Errno::BUSY)
    }

    fn ask(&self, question: &str) -> Option<String> {
        terminal::ask(question)
    }

    fn has_systemd(&self) -> bool {
        Path::new("/run/systemd/system").is_dir()
    }
}

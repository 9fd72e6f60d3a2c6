//! Counts the requests that the kernel sends to FUSE filesystems.

use std::path::{Path, PathBuf};

use bramble_hosts::janitor::{JanitorProcess, Resource};

use super::command::run_line;
use crate::{Result, files};

const TRACING: &str = "/sys/kernel/tracing";

/// Counts the requests of the whole machine, with a trace event of the kernel.
#[derive(Debug)]
pub struct FuseRequests {
    dir: PathBuf,
}

impl FuseRequests {
    /// Creates a counter that is switched off.
    pub fn new(janitor: &JanitorProcess) -> Result<Self> {
        let tracing = Path::new(TRACING);
        if !tracing.join("instances").exists() {
            run_line(&format!("mount -t tracefs tracefs {TRACING}"))?;
        }
        let dir = tracing
            .join("instances")
            .join(janitor.dir().file_name().unwrap_or_default());
        janitor.register(Resource::KernelDirectory, &dir.display().to_string())?;
        files::make_dir(&dir)?;
        Ok(Self { dir })
    }

    /// Switches the counter on or off.
    pub fn enable(&self, on: bool) -> Result<()> {
        let switch = self.dir.join("events/fuse/fuse_request_send/enable");
        files::write(&switch, if on { "1" } else { "0" })
    }

    /// Number of requests so far.
    pub fn count(&self) -> Result<u64> {
        let mut sum = 0;
        for cpu in 0.. {
            let stats = self.dir.join(format!("per_cpu/cpu{cpu}/stats"));
            if !stats.exists() {
                break;
            }
            sum += events(&files::read(&stats)?);
        }
        Ok(sum)
    }
}

/// The events of one processor: those in the kernel's buffer, and older ones that it has overwritten.
fn events(stats: &str) -> u64 {
    let value = |name: &str| {
        let line = stats.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|line| line.trim().parse::<u64>().ok()).unwrap_or(0)
    };
    value("entries:") + value("overrun:")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_statistics_are_read() {
        let stats = "entries: 120\noverrun: 30\ncommit overrun: 0\nbytes: 5000\noldest event ts:  2.5\n";
        assert_eq!(events(stats), 150);
        assert_eq!(events("garbage"), 0);
    }
}

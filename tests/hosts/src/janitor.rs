//! Cleans up after a test or a benchmark, even if a panic, Ctrl-C or `kill -9` ends it.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::{HostError, Result};

/// What the janitor can release.
#[derive(Debug, Clone, Copy)]
pub enum Resource {
    /// A process id. The janitor kills the process only if its command line names the directory.
    Process,
    Mount,
    /// A network namespace. The janitor kills all processes in it.
    Netns,
    /// A loop device. The janitor detaches it only if its file is in the directory.
    Loop,
    /// A file that sets an I/O limit, and the text that removes the limit.
    Limit,
    /// A directory in which the kernel shows an object, such as a trace buffer.
    KernelDirectory,
}

/// A directory, and a process that removes it with all registered resources. The process does that when this value is
/// dropped, or when this process ends.
#[derive(Debug)]
pub struct JanitorProcess {
    dir: PathBuf,
    process: Child,
}

impl JanitorProcess {
    /// Creates the directory `bramble-PURPOSE-PID-NUMBER` in `parent`. After `limit`, the janitor cleans up by itself.
    pub fn start(parent: &Path, purpose: &str, limit: Option<Duration>) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let dir = parent.join(format!("bramble-{purpose}-{}-{count}", std::process::id()));
        fs::create_dir(&dir).map_err(HostError::io("create", &dir))?;
        Self::adopt(dir, limit)
    }

    /// Starts a janitor for a directory that exists.
    pub fn adopt(dir: PathBuf, limit: Option<Duration>) -> Result<Self> {
        let process = Command::new("/bin/sh")
            .args(["-c", include_str!("janitor.sh"), "janitor"])
            .arg(&dir)
            .arg(limit.unwrap_or_default().as_secs().to_string())
            .stdin(Stdio::piped())
            // With its own process group, it does not receive Ctrl-C from the terminal.
            .process_group(0)
            .spawn()
            .map_err(HostError::io("start a shell to clean up", &dir))?;
        Ok(Self { dir, process })
    }

    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A name that is unique on the machine. The janitor removes all control groups with such names.
    #[must_use]
    pub fn unique_name(&self, suffix: &str) -> String {
        format!("{}-{suffix}", self.dir.file_name().unwrap_or_default().display())
    }

    /// If possible, call this before the resource exists, so that a crash cannot leave it behind.
    pub fn register(&self, resource: Resource, line: &str) -> Result<()> {
        let list = self.dir.join(match resource {
            Resource::Process => "pids",
            Resource::Mount => "mounts",
            Resource::Netns => "netns",
            Resource::Loop => "loops",
            Resource::Limit => "limits",
            Resource::KernelDirectory => "kernel-directories",
        });
        let file = File::options().create(true).append(true).open(&list);
        file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()))
            .map_err(HostError::io("write", &list))
    }
}

impl Drop for JanitorProcess {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

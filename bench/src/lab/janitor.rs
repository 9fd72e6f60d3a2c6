//! Cleans up after the lab, even if an error, Ctrl-C or `kill -9` ends it.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::{Error, Result, files};

/// A directory and a janitor process. When this value is dropped or this process ends, the janitor process
/// removes the directory and all resources that are registered in it.
#[derive(Debug)]
pub struct Janitor {
    dir: PathBuf,
    process: Child,
}

/// Resources of the machine that the janitor can release.
#[derive(Debug, Clone, Copy)]
pub enum Resource {
    /// A network namespace. The janitor kills all processes in it and deletes it.
    Netns,
    /// A loop device. The janitor detaches it if its file is in the directory.
    Loop,
    /// A file that sets an I/O limit, and the text that removes the limit when written to it.
    Limit,
    /// A directory in which the kernel shows an object, such as a control group. The janitor removes it.
    KernelDirectory,
    /// A control group. The janitor removes it and all groups below it.
    GroupTree,
}

impl Janitor {
    /// Creates the directory in `parent`, and starts the janitor process.
    pub fn new(parent: &Path, system: &str) -> Result<Self> {
        let dir = parent.join(format!("bramble-lab-{}-{system}", std::process::id()));
        files::make_dir(&dir)?;
        let process = Command::new("/bin/sh")
            .args(["-c", include_str!("janitor.sh"), "janitor"])
            .arg(&dir)
            .stdin(Stdio::piped())
            // With its own process group, it does not receive Ctrl-C from the terminal.
            .process_group(0)
            .spawn()
            .map_err(Error::io("start a shell to clean up", &dir))?;
        Ok(Self { dir, process })
    }

    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Registers a resource. If possible, call this before the resource is created, so that it is released
    /// even after a crash.
    pub fn register(&self, what: Resource, line: &str) -> Result<()> {
        let list = match what {
            Resource::Netns => "netns",
            Resource::Loop => "loops",
            Resource::Limit => "limits",
            Resource::GroupTree => "group-trees",
            Resource::KernelDirectory => "kernel-directories",
        };
        files::append(&self.dir.join(list), &format!("{line}\n"))
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

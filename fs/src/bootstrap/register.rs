//! Records which Docker Swarm belongs to the cluster, in a file of the replicated filesystem.
//!
//! Several machines can run `bramble bootstrap` at the same time, and must not each found a Swarm of their
//! own. The crate `swarm` does the joining, and uses this implementation of its `SwarmRegister` to agree with
//! the other machines. Two files in the filesystem's directory `.bramble` serve that purpose:
//!
//! - A lock file lets one machine at a time found or join the Swarm.
//! - The record has the Swarm's id. A machine writes a draft, and renames it without replacing. So the first
//!   record wins, even if a machine has lost the lock without noticing, and nobody reads half a record.

use std::fs::{File, TryLockError};
use std::io::{Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use async_trait::async_trait;
use bramble_swarm::{EnrollLock, RECORD_NAME, SwarmRegister};
use rustix::fs::{Mode, OFlags, RenameFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::command::{Explain as _, tree};

/// Name of the file that a machine locks while it joins the Swarm. The lock is valid in the whole cluster,
/// and ends with the process and with the node's session.
const LOCK_NAME: &str = "swarm.lock";
/// Between two attempts to lock.
const LOCK_INTERVAL: Duration = Duration::from_millis(500);
/// Together, the attempts take ten minutes, which is longer than a machine needs to join the Swarm.
const LOCK_ATTEMPTS_MAX: u32 = 1200;
/// Limit for reading the record, bytes.
const RECORD_BYTES_MAX: u64 = 4096;

/// The register in the mounted filesystem ("the tree").
pub(super) struct TreeRegister<'a> {
    /// Where the filesystem is mounted.
    pub(super) mount: PathBuf,
    /// This node's name.
    pub(super) name: String,
    /// Prints a message for the administrator.
    pub(super) say: &'a (dyn Fn(&str) + Sync),
}

/// The contents of the record, as JSON.
#[derive(Debug, Serialize, Deserialize)]
struct SwarmRecord {
    /// Swarm's own id.
    swarm_id: String,
    /// Name of the node that wrote the record.
    by: String,
}

struct SwarmLock(#[expect(dead_code, reason = "holds the lock")] File);

impl EnrollLock for SwarmLock {}

impl TreeRegister<'_> {
    /// The record's path relative to the mount point, for messages.
    fn path(&self) -> String {
        Path::new(tree::DIR).join(RECORD_NAME).display().to_string()
    }

    /// Opens a file in `.bramble`. Fails with `ENOTCONN` if the filesystem cannot be opened, so that `ENOENT`
    /// always means a missing file.
    fn open(&self, name: &str, flags: OFlags) -> Result<File, Errno> {
        let root = tree::open(&self.mount).map_err(|_| Errno::NOTCONN)?;
        let path = format!("{}/{name}", tree::DIR);
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat(&root, path, flags, Mode::from_raw_mode(0o600)).map(File::from)
    }

    /// Writes the record durably to a file that only this node uses. Returns the file's name.
    fn draft(&self, swarm_id: &str) -> Result<String> {
        let record = SwarmRecord {
            swarm_id: swarm_id.to_owned(),
            by: self.name.clone(),
        };
        let draft = format!("{RECORD_NAME}.{}.new", self.name);
        let mut file = self
            .open(&draft, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC)
            .cannot("create", self.mount.join(tree::DIR).join(&draft))?;

        let line = serde_json::to_string(&record)?;
        writeln!(file, "{line}")
            .and_then(|()| file.sync_all())
            .cannot("write", self.mount.join(tree::DIR).join(&draft))?;
        Ok(draft)
    }
}

#[async_trait]
impl SwarmRegister for TreeRegister<'_> {
    async fn hold(&self) -> Result<Box<dyn EnrollLock>> {
        let failed = format!("cannot use {}/{LOCK_NAME} in the filesystem", tree::DIR);
        let mut file = self
            .open(LOCK_NAME, OFlags::RDWR | OFlags::CREATE)
            .explain(&failed)?;

        let mut has_said = false;
        for _ in 0..LOCK_ATTEMPTS_MAX {
            match file.try_lock() {
                Ok(()) => {
                    // Leave this node's name in the file, so that a waiting machine can print it. An error
                    // only costs that message.
                    let _ = file
                        .rewind()
                        .and_then(|()| file.set_len(0))
                        .and_then(|()| write!(file, "{}", self.name));
                    return Ok(Box::new(SwarmLock(file)));
                }
                Err(TryLockError::Error(error)) => return Err(error).explain(failed),
                Err(TryLockError::WouldBlock) if has_said => {}
                Err(TryLockError::WouldBlock) => {
                    let mut holder = String::new();
                    let _ = (&file).take(64).read_to_string(&mut holder);
                    (self.say)(&format!("waiting until {holder} has joined the Swarm"));
                    has_said = true;
                }
            }
            tokio::time::sleep(LOCK_INTERVAL).await;
        }

        Err(anyhow!(
            "another machine has been trying to join the Swarm for ten minutes: check `bramble bootstrap` \
             there, then repeat this command"
        ))
    }

    fn recorded(&self) -> Result<Option<String>> {
        let file = match self.open(RECORD_NAME, OFlags::RDONLY) {
            Ok(file) => file,
            Err(Errno::NOENT) => return Ok(None),
            Err(error) => bail!("cannot read {} in the filesystem: {error}", self.path()),
        };

        let mut bytes = Vec::new();
        let read = file.take(RECORD_BYTES_MAX).read_to_end(&mut bytes);
        let damaged = |why: String| {
            anyhow!(
                "{} in the filesystem is damaged ({why}): delete it and repeat this command, which then \
                 searches for the Swarm",
                self.path()
            )
        };
        read.map_err(|error| damaged(error.to_string()))?;

        let record: SwarmRecord =
            serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
        if record.swarm_id.is_empty() {
            return Err(damaged("it contains no Swarm's id".into()));
        }
        Ok(Some(record.swarm_id))
    }

    fn record(&self, swarm_id: &str) -> Result<String> {
        let failed = format!("cannot write {} in the filesystem", self.path());
        let draft = self.draft(swarm_id).explain(&failed)?;
        let root = tree::open(&self.mount).explain(&failed)?;

        let path = |name: &str| format!("{}/{name}", tree::DIR);
        // This machine may have lost the lock meanwhile. `NOREPLACE` still lets only one machine succeed.
        let placed = rustix::fs::renameat_with(
            &root,
            path(&draft),
            &root,
            path(RECORD_NAME),
            RenameFlags::NOREPLACE,
        );
        match placed {
            Ok(()) => {
                rustix::fs::fsync(&root).explain(&failed)?;
                Ok(swarm_id.to_owned())
            }
            Err(Errno::EXIST) => {
                // Another machine was first. The caller gets that machine's Swarm.
                let _ = rustix::fs::unlinkat(&root, path(&draft), rustix::fs::AtFlags::empty());
                let recorded = self.recorded()?;
                recorded.ok_or_else(|| anyhow!("{failed}: it has just been removed"))
            }
            Err(error) => Err(error).explain(failed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_the_file() {
        bramble_fuzz::json::<SwarmRecord>(r#"{"swarm_id": "abc", "by": "pi-1"}"#);
    }
}

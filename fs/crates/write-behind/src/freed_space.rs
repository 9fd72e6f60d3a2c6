//! Lets a change that a quota has refused wait for space that applications have just freed.
//!
//! An application expects that it can write again right after it has removed or truncated a file. But the
//! usage of a *project*, the directory tree that a quota limits, falls later. A truncation counts when it
//! commits. A removed file is an *orphan*, and counts until the leader has found that no node has it open,
//! and frees it.
//!
//! So before `backend.rs` returns the refusal, it calls [`WriteBehindShared::wait_for_freed_space`], and
//! tries the change again. That function commits the project's pending changes. If the project has orphans,
//! it then waits until its usage falls, or until the leader has had enough time. Orphans that outlast that
//! time are taken to be open, and are remembered, so that not each refusal waits for them again.
//!
//! Nothing here allows a change or deletes a file: the repeated change passes the whole check of the quota
//! again. So a wrong guess about an orphan costs only a needless wait, or a refusal that a longer wait would
//! have avoided. `backend.rs` limits the number of waits for one change.

use std::collections::BTreeMap;
use std::time::Duration;

use bramble_backend::BackendError;
use parking_lot::Mutex;
use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{Ino, Op, Project, ProjectId, Reader};

use super::backend::WriteBehindShared;
use super::pending::Files;

/// The leader frees (*reaps*) removed files twice a second. A file that still exists after this time counts
/// as open.
const REAP_TIMEOUT: Duration = Duration::from_secs(3);
/// For this time, no further change waits for a removed file that counts as open.
const OPEN_ORPHAN_TTL: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The most removed files that are read for one refused change, and that are remembered as open.
const ORPHANS_MAX: usize = 1024;

/// Removed files that the leader did not free while a change waited, each with the time of that wait.
#[derive(Default)]
pub(super) struct OpenOrphans(Mutex<BTreeMap<Ino, Moment>>);

impl WriteBehindShared {
    /// Commits the pending changes of the project of `op`, and waits for the leader to free its removed
    /// files. Returns true if the usage has fallen during that wait, so that another wait may free more.
    /// Returns false if there is nothing to wait for, or the time is over. The caller should try `op` again
    /// in both cases, because the commit alone may have freed enough.
    pub(super) async fn wait_for_freed_space(&self, op: &Op) -> Result<bool, BackendError> {
        let limited = grown_inode(op).map(|ino| self.state().limited_project(ino));
        let Some((_, before)) = limited.transpose()?.flatten() else {
            return Ok(false);
        };
        self.flush_project(before.id).await?;

        let reader = self.inner.reader();
        let mut orphans = orphans_of(&reader, &before)?;
        {
            let mut open = self.open_orphans.0.lock();
            open.retain(|_, since| self.now().since(*since) < OPEN_ORPHAN_TTL);
            orphans.retain(|ino| !open.contains_key(ino));
        }
        if orphans.is_empty() {
            return Ok(false);
        }

        let freed = async {
            while !reader
                .project(before.id)?
                .is_none_or(|now| has_shrunk(&before, &now))
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(true)
        };
        // `allow_for_reaping` waits longer than `REAP_TIMEOUT` while a node is falling silent, because the
        // leader frees a file only after each node has said that it does not use it.
        tokio::select! {
            freed = freed => return freed,
            () = self.inner.allow_for_reaping(REAP_TIMEOUT) => {}
        }

        // The leader has had its time, and has freed nothing. So these files count as open.
        let mut open = self.open_orphans.0.lock();
        let capacity_left = ORPHANS_MAX.saturating_sub(open.len());
        open.extend(
            orphans
                .into_iter()
                .take(capacity_left)
                .map(|ino| (ino, self.now())),
        );
        Ok(false)
    }

    /// Commits the queue and the project's written bytes, if a pending change can affect its usage.
    async fn flush_project(&self, project: ProjectId) -> Result<(), BackendError> {
        let files = {
            let pending = &self.state().pending;
            if !pending.affects(project) {
                return Ok(());
            }
            pending.files_of_project(project)
        };
        self.flush(&Files::These(files)).await
    }
}

/// The inode whose project is charged for `op`.
fn grown_inode(op: &Op) -> Option<Ino> {
    match op {
        Op::Create { parent, .. } | Op::Link { parent, .. } | Op::Rename { parent, .. } => Some(*parent),
        Op::Write { ino, .. } | Op::Fallocate { ino, .. } | Op::SetXattr { ino, .. } => Some(*ino),
        Op::CopyRange { target, .. } => Some(*target),
        _ => None,
    }
}

fn has_shrunk(before: &Project, now: &Project) -> bool {
    now.usage.inodes < before.usage.inodes || now.usage.allocated_bytes < before.usage.allocated_bytes
}

/// The removed files whose end would free something that `project` limits: bytes, or an inode.
fn orphans_of(reader: &Reader, project: &Project) -> Result<Vec<Ino>, KvError> {
    let mut orphans = Vec::new();
    for ino in reader.orphans(0, ORPHANS_MAX)? {
        if let Some(inode) = reader.inode(ino)?
            && inode.project == project.id
            && (inode.allocated_bytes > 0
                || inode.has_xattrs
                || !inode.target.is_empty()
                || project.limits.inodes > 0)
        {
            orphans.push(ino);
        }
    }
    Ok(orphans)
}

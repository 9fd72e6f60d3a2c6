//! fsync, syncfs and the close of a descriptor: the calls that wait for commits, and report lost changes.
//!
//! A write is acknowledged from memory. If it cannot commit later, for example because the node was cut off
//! and the cluster has ended its *session*, on which its leases and locks rest, the backend records a
//! numbered *loss*. As on Linux, an application learns of it from its next fsync or close. Each handle has a
//! *mark*: the number up to which it need not report losses. fsync reports a loss once, and moves the mark.
//! close reports it each time, and leaves the mark.
//!
//! These calls wait while the cluster has no majority, until a fatal signal ends them. There are two
//! exceptions. syncfs fails after some seconds. And a process that is already ending gives up its close,
//! because no signal could end that wait.

use std::time::Duration;

use bramble_backend::{LossMark, QuorumTimeout, ReadSet, SyncWhat};
use bramble_base::timing::ELECTION_GRACE;
use raftstore::meta::{Ino, ROOT_INO};

use super::{FsError, ProcessFate, Vfs};

/// syncfs fails once no majority has confirmed the session for this long. An election takes less time.
const SYNCFS_TIMEOUT: QuorumTimeout = QuorumTimeout(Some(Duration::from_secs(5)));
const SYNCFS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Vfs {
    /// Returns once the file's bytes, and all names and attributes changed on this node so far, are on the
    /// devices of a majority. For the root directory, this includes the bytes of all files.
    ///
    /// # Errors
    /// Also fails if some of these changes were lost since the last call through `handle`, or since the file
    /// was opened.
    pub async fn sync(&self, ino: Ino, handle: Option<u64>) -> Result<(), FsError> {
        // Read the mark before the wait, so that two concurrent calls both report a loss.
        let since = self.reported(ino, handle);
        // The backend returns once the pending changes are on the devices of a majority. Changes that were
        // lost earlier are no longer pending, so only the list of losses shows them.
        let synced = self.backend.sync(sync_what(ino)).await;
        // The mark moves even if the sync has failed, because this call then reports an error anyway.
        let reported = self.report_losses(ino, handle, since);
        synced?;
        reported?;

        // Confirm that the session is still valid. Without pending changes, no commit has shown that the
        // application still has its locks.
        Ok(self.refresh(ReadSet::SESSION).await?)
    }

    /// For syncfs(2) and sync(2): commits all changes of this node. Earlier losses stay for the next fsync to
    /// report, because sync(2) drops each error.
    ///
    /// # Errors
    /// Fails without a majority, and the changes still commit later. A package manager or a shutdown calls
    /// sync(2) for other filesystems, and must not hang on this one.
    pub async fn sync_filesystem(&self) -> Result<(), FsError> {
        let loss_of_majority = async {
            loop {
                SYNCFS_TIMEOUT
                    .wait_for(self.backend.refresh(ReadSet::SESSION))
                    .await?;
                tokio::time::sleep(SYNCFS_CHECK_INTERVAL).await;
            }
        };
        let synced = tokio::select! {
            biased;
            synced = self.backend.sync(SyncWhat::Everything) => synced,
            failure = loss_of_majority => failure,
        };
        Ok(synced?)
    }

    /// Fails if changes were lost after the mark `since`, and moves the handle's mark past them.
    fn report_losses(&self, ino: Ino, handle: Option<u64>, since: LossMark) -> Result<(), FsError> {
        if let Some(losses) = self.backend.losses() {
            let (upto, cause) = losses.report(sync_what(ino), since);
            self.locks.set_reported(ino, handle, upto);
            if let Some(cause) = cause {
                return Err(FsError::Lost(cause));
            }
        }
        Ok(())
    }

    /// A process closes a writable descriptor. Other descriptors may still refer to `handle`. The close waits
    /// for a commit only if the file, or all closed files of this node together, have too many uncommitted
    /// bytes.
    ///
    /// # Errors
    /// [`FsError::Interrupted`] if the process ends and must not wait any longer. The commit and the unlock
    /// go on.
    pub async fn close_descriptor(
        &self,
        ino: Ino,
        handle: u64,
        lock_owner: u64,
        fate: impl Fn() -> ProcessFate + Sync,
    ) -> Result<(), FsError> {
        let close = self.locks.note_close(ino, handle);
        let commit = self.backend.begin_close(ino, close);

        // Release the locks before the wait for the commit, which a signal can end. Even a killed process
        // waits for the release while its node has a majority, because its parent may start a successor next.
        tokio::select! {
            biased;
            unlocked = self.unlock_process(ino, lock_owner) => unlocked?,
            () = async { self.until_stranded(fate()).await } => return Err(FsError::Interrupted),
        }

        if let Some(commit) = commit? {
            let give_up = async {
                match fate() {
                    // Give up at once: nobody takes the file of a killed application for finished.
                    ProcessFate::Killed => {}
                    fate => self.until_stranded(fate).await,
                }
            };
            tokio::select! {
                biased;
                committed = commit => committed?,
                () = give_up => return Err(FsError::Interrupted),
            }
            self.locks
                .update_written_bytes(ino, |bytes| bytes.saturating_sub(close.written_bytes));
        }

        self.check_written(ino, Some(handle))
    }

    /// Completes if the process is ending and this node has no majority. No signal reaches a process while
    /// the kernel closes its files, so nobody else could end its wait. A process that exits by itself first
    /// allows for an election. That time counts from the moment when the node's leases ran out for lack of a
    /// majority, and not anew for each call, because the kernel closes the files one by one.
    async fn until_stranded(&self, fate: ProcessFate) {
        match fate {
            ProcessFate::Runs => std::future::pending().await,
            ProcessFate::Exits => self.backend.until_leases_lapse(ELECTION_GRACE).await,
            ProcessFate::Killed => self.backend.until_leases_lapse(Duration::ZERO).await,
        }
    }

    /// For close: fails if changes of this file were lost while `handle` was open, and it has not reported
    /// that. Fails each time, because several processes may close the same open file, and most ignore the
    /// error.
    pub fn check_written(&self, ino: Ino, handle: Option<u64>) -> Result<(), FsError> {
        // Only fsync clears a loss, and applications seldom sync logs and lock files. So close ignores the
        // losses from before its open, or it would keep failing for such files.
        let open = self.locks.open_handle(ino, handle);
        let since = open.map_or_else(
            || self.mark_for_open(ino),
            |open| open.reported.max(open.earlier_losses),
        );
        let lost = self.backend.losses();
        let cause = lost.and_then(|losses| losses.of_inode(ino, since));
        cause.map_or(Ok(()), |cause| Err(FsError::Lost(cause)))
    }

    /// The losses that a file need not report if it is opened now.
    pub(super) fn mark_for_open(&self, ino: Ino) -> LossMark {
        let losses = self.backend.losses();
        losses.map_or_else(LossMark::default, |losses| losses.mark_for_open(sync_what(ino)))
    }

    fn reported(&self, ino: Ino, handle: Option<u64>) -> LossMark {
        let reported = self.locks.open_handle(ino, handle).map(|open| open.reported);
        reported.unwrap_or_else(|| self.mark_for_open(ino))
    }
}

/// An fsync of the root directory covers all files.
fn sync_what(ino: Ino) -> SyncWhat {
    match ino {
        ROOT_INO => SyncWhat::Everything,
        _ => SyncWhat::Inode(ino),
    }
}

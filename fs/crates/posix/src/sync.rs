//! fsync, and how fsync and close report lost changes.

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
        // Read first, so that two concurrent calls both report a loss.
        let since = self.reported(ino, handle);
        let synced = self.backend.sync(sync_what(ino)).await;
        let reported = self.report_losses(ino, handle, since);
        synced?;
        reported?;
        // Without pending changes, no commit has shown that the session still has its locks.
        Ok(self.refresh(ReadSet::SESSION).await?)
    }

    /// For syncfs(2) and sync(2): commits all changes of this node. Earlier losses stay for the next fsync to report,
    /// because sync(2) drops each error.
    ///
    /// # Errors
    /// Fails without a majority, and the changes still commit later. A package manager or a shutdown calls sync(2) for
    /// other filesystems, and must not hang on this one.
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

    /// A process closes a writable descriptor. Other descriptors may still refer to `handle`.
    /// If the file or the node has too many closed bytes, this waits for their commit.
    ///
    /// # Errors
    /// [`FsError::Interrupted`] if the process ends and must not wait any longer. The commit and the unlock go on.
    pub async fn close_descriptor(
        &self,
        ino: Ino,
        handle: u64,
        lock_owner: u64,
        fate: impl Fn() -> ProcessFate + Sync,
    ) -> Result<(), FsError> {
        let close = self.locks.note_close(ino, handle);
        let commit = self.backend.begin_close(ino, close);

        // The locks go first, because a signal can end the wait. Even a killed process waits for this while its node works:
        // its parent may start a successor next.
        tokio::select! {
            biased;
            unlocked = self.unlock_process(ino, lock_owner) => unlocked?,
            () = async { self.until_stranded(fate()).await } => return Err(FsError::Interrupted),
        }

        if let Some(commit) = commit? {
            let give_up = async {
                match fate() {
                    // Nobody takes the file of a killed application for finished.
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

    /// Completes if the process ends and this node has no majority. No signal reaches a process while the kernel closes its
    /// files, so nobody else could end its wait. The time counts for the node, because the files are closed one by one.
    async fn until_stranded(&self, fate: ProcessFate) {
        match fate {
            ProcessFate::Runs => std::future::pending().await,
            ProcessFate::Exits => self.backend.until_leases_lapse(ELECTION_GRACE).await,
            ProcessFate::Killed => self.backend.until_leases_lapse(Duration::ZERO).await,
        }
    }

    /// For close: fails if changes of this file were lost while `handle` was open, and it has not reported that.
    /// Fails each time, because several processes may close the same open file, and most ignore the error.
    pub fn check_written(&self, ino: Ino, handle: Option<u64>) -> Result<(), FsError> {
        // Only fsync clears a loss. Applications seldom sync logs and lock files, so close ignores earlier losses.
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

fn sync_what(ino: Ino) -> SyncWhat {
    match ino {
        ROOT_INO => SyncWhat::Everything,
        _ => SyncWhat::Inode(ino),
    }
}

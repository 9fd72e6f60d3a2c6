//! setattr: chmod, chown, utimes and truncate. An *op*, which is a change of the replicated metadata, sets
//! the attributes. This file adds what the op cannot do itself: it checks for free space and running
//! binaries, removes file capabilities, and notes the space that a truncation frees.
//!
//! A call notes the node's *session*, on which its leases and locks rest, before its first wait. The op fails
//! if that session ends meanwhile, because other nodes may have changed the file by then. Capabilities go
//! before the op, so a failure between the two never leaves them on a file with a new owner or size.

use bramble_backend::ReadSet;
use raftstore::meta::{AttrChange, FILE_BYTES_MAX, FileKind, Ino, Inode, Op, Refusal};

use super::vfs::present;
use super::{FsError, Vfs};

impl Vfs {
    #[cfg(test)]
    pub async fn setattr(&self, ino: Ino, change: AttrChange) -> Result<Inode, FsError> {
        self.setattr_through(ino, None, change).await
    }

    /// Changes attributes, through an open file if `handle` names one. The kernel has checked permissions.
    pub async fn setattr_through(
        &self,
        ino: Ino,
        handle: Option<u64>,
        mut change: AttrChange,
    ) -> Result<Inode, FsError> {
        if change.size.is_some_and(|size| size > FILE_BYTES_MAX) {
            return Err(Refusal::TooLarge.into());
        }

        let session = self.call_session();
        // Make the kernel write back the pages that a mapping has changed, or their later write-back would
        // replace the new mtime. That is not possible in a truncation, during which the kernel holds
        // write-backs up.
        if change.mtime.is_some() && change.size.is_none() {
            self.collect_changed_pages(ino).await;
        }

        let changes_owner = change.uid.is_some() || change.gid.is_some();
        let mut earlier_size = 0;
        let mut cut_bytes = 0;
        if changes_owner || change.size.is_some() {
            self.refresh(ReadSet::whole(&[ino])).await?;
            let inode = present(&self.backend.reader(), ino)?;
            // ETXTBSY if another node runs the file. With a handle, the open has checked that already.
            if change.size.is_some() && handle.is_none() {
                self.check_not_running(&inode).await?;
            }
            // chown clears setuid and setgid on all files except directories, even if root calls it.
            change.kill_suid_sgid |= changes_owner && inode.kind != FileKind::Directory;
            earlier_size = inode.size;
            cut_bytes = change.size.map_or(0, |size| cut_bytes_max(&inode, size));
            // A truncation that frees space is allowed even when the journals, which hold the Raft log, are
            // nearly full.
            if cut_bytes == 0 {
                self.check_journal_space().await?;
            }
            self.drop_capability(&inode).await?;
        } else {
            self.check_journal_space().await?;
        }

        let inode = self
            .submit_in_for_inode(session, Op::SetAttr { ino, change })
            .await?;

        // statfs will wait for the freed space, and on a full cluster the file may regain its length, up to a
        // limit (`free_space.rs`).
        self.removals.note_truncation(ino, cut_bytes);
        self.repay_truncation(ino, earlier_size, cut_bytes);
        Ok(inode)
    }
}

/// The most that a truncation to `size` can free. A file can have holes, and allocated bytes after its end.
fn cut_bytes_max(inode: &Inode, size: u64) -> u64 {
    inode
        .size
        .max(inode.allocated_bytes)
        .saturating_sub(size)
        .min(inode.allocated_bytes)
}

//! Changing attributes, and statfs.

use bramble_backend::ReadSet;
use raftstore::meta::{
    AttrChange, FILE_BYTES_MAX, FileKind, Ino, Inode, NAME_BYTES_MAX, NO_PROJECT, Op, Project, Refusal,
};

use super::lock_table::Changer;
use super::vfs::present;
use super::{FileSystemSpace, FsError, Vfs};

/// Smallest unit in which statfs counts.
const BLOCK_BYTES: u32 = 4096;
const BLOCK_BYTES_MAX: u32 = 1 << 20;
/// Inodes that statfs reports in total. No table of inodes can fill up, and 32-bit programs get EOVERFLOW for
/// more than fit their fields.
const INODES_TOTAL: u64 = i32::MAX as u64;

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
        let fence = match change.size {
            Some(_) => self.fence(ino, Changer::through(handle))?,
            None => self.fence_now(),
        };
        let changes_owner = change.uid.is_some() || change.gid.is_some();
        if changes_owner || change.size.is_some() {
            self.refresh(ReadSet::whole(&[ino])).await?;
            let inode = present(&self.backend.reader(), ino)?;
            if change.size.is_some() && handle.is_none() {
                self.check_not_running(&inode).await?;
            }
            // chown clears setuid and setgid on all files except directories, even if root calls it.
            change.kill_suid_sgid |= changes_owner && inode.kind != FileKind::Directory;
            self.drop_capability(&inode).await?;
        }
        self.submit_fenced_for_inode(fence, Op::SetAttr { ino, change })
            .await
    }

    /// Below a directory with a quota, this reports the quota and its use instead of the whole filesystem.
    pub async fn statfs(&self, ino: Ino) -> Result<FileSystemSpace, FsError> {
        let space = self.cluster_space().await?;
        let reader = self.backend.reader();
        let mut usage = reader.usage()?;
        let (mut capacity, mut available) = (space.capacity_bytes, space.available_bytes);
        let mut inodes_free = INODES_TOTAL.saturating_sub(usage.inodes);
        let inode = reader.inode(ino)?.filter(|inode| inode.project != NO_PROJECT);
        let project = match inode {
            Some(inode) => reader.project(inode.project)?,
            None => None,
        };
        if let Some(Project {
            id,
            limits,
            usage: used,
            ..
        }) = project.filter(|project| project.limits.any())
        {
            let pending = self.backend.pending(id);
            if limits.bytes > 0 {
                let used = used.allocated_bytes.saturating_add(pending.allocated_bytes);
                capacity = limits.bytes;
                available = available.min(capacity.saturating_sub(used));
            }
            if limits.inodes > 0 {
                usage.inodes = used.inodes.saturating_add(pending.inodes);
                inodes_free = limits.inodes.saturating_sub(usage.inodes);
            }
        }
        // From 16 TiB on, only larger blocks keep their number within 32 bits.
        let mut block_bytes = BLOCK_BYTES;
        while capacity / u64::from(block_bytes) > u64::from(u32::MAX) && block_bytes < BLOCK_BYTES_MAX {
            block_bytes *= 2;
        }
        Ok(FileSystemSpace {
            block_bytes,
            blocks: capacity / u64::from(block_bytes),
            blocks_free: available.min(capacity) / u64::from(block_bytes),
            inodes: usage.inodes,
            inodes_free,
            name_bytes_max: u32::try_from(NAME_BYTES_MAX).unwrap_or(u32::MAX),
        })
    }
}

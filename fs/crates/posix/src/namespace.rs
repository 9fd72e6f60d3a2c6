//! Creating, linking, renaming and removing names.
//!
//! Each call *submits* one *op*, a change of the replicated metadata. The state machine that applies the op
//! checks the rules that depend on the tree, such as EEXIST and ENOTEMPTY, in the same atomic step. This file
//! checks only lengths and free space. A new name needs free space, and a rename only room in the journal,
//! which holds the Raft log. Removals check neither, so they work on a full cluster.
//!
//! So of two calls that race for a name, on whichever nodes, the later op sees the result of the earlier one,
//! and a crash never leaves half a rename. A call can return before its op has committed. Only an fsync makes
//! sure that the change is durable.

use raftstore::meta::{FileKind, Ino, Inode, NewInode, Op, Refusal, RenameMode, SYMLINK_BYTES_MAX};

use super::free_space::ENTRY_BYTES;
use super::vfs::check_name_length;
use super::{FsError, Vfs};

impl Vfs {
    /// Creates a file, directory, symlink, pipe, socket or device. EEXIST if the name is taken.
    pub async fn make(&self, parent: Ino, name: &[u8], new: NewInode) -> Result<Inode, FsError> {
        check_name_length(name)?;
        if new.kind == FileKind::Symlink {
            if new.target.is_empty() {
                return Err(Refusal::NotFound.into());
            }
            if new.target.len() > SYMLINK_BYTES_MAX {
                return Err(Refusal::NameTooLong.into());
            }
        }

        self.check_space(ENTRY_BYTES).await?;
        self.submit_for_inode(Op::Create {
            parent,
            name: name.to_vec().into(),
            new,
            exclusive: true,
            ino: None,
        })
        .await
    }

    pub async fn link(&self, ino: Ino, parent: Ino, name: &[u8]) -> Result<Inode, FsError> {
        check_name_length(name)?;
        self.check_space(ENTRY_BYTES).await?;
        let session = self.call_session();
        let name = name.to_vec().into();
        self.submit_in_for_inode(session, Op::Link { ino, parent, name })
            .await
    }

    /// Removes a name of anything except a directory.
    pub async fn unlink(&self, parent: Ino, name: &[u8]) -> Result<(), FsError> {
        check_name_length(name)?;
        let name = name.to_vec().into();
        self.submit_for_inode(Op::Unlink { parent, name }).await?;
        Ok(())
    }

    pub async fn rmdir(&self, parent: Ino, name: &[u8]) -> Result<(), FsError> {
        check_name_length(name)?;
        let name = name.to_vec().into();
        self.submit_for_nothing(Op::Rmdir { parent, name }).await
    }

    /// Renames a file, replaces another one, or swaps two names.
    pub async fn rename(
        &self,
        parent: Ino,
        name: &[u8],
        new_parent: Ino,
        new_name: &[u8],
        mode: RenameMode,
    ) -> Result<(), FsError> {
        check_name_length(name)?;
        check_name_length(new_name)?;

        // The rename fails if the node loses its session, and so its locks, while the check waits.
        let session = self.call_session();
        self.check_journal_space().await?;
        let op = Op::Rename {
            parent,
            name: name.to_vec().into(),
            new_parent,
            new_name: new_name.to_vec().into(),
            mode,
        };
        self.submit_in_for_nothing(session, op).await?;

        // For `bramble top`: later calls on the file count for the top directory of its new parent.
        if new_parent != parent
            && let Ok(Some(moved)) = self.backend.reader().lookup(new_parent, new_name)
        {
            self.load.trees.note_parent(moved.ino, moved.kind, new_parent);
        }
        Ok(())
    }
}

//! Extended attributes, including POSIX ACLs and file capabilities. This file checks their names and sizes,
//! and submits each change as one *op* on the replicated metadata. The kernel has checked the permissions.
//!
//! A read uses this node's copy of the metadata, once `has_xattrs` has made sure that it is current. This
//! file does not check whether an attribute exists before it changes one. The op decides that in the same
//! step as the change, so of two concurrent calls with `XATTR_CREATE`, only one succeeds.

use bytes::Bytes;
use raftstore::meta::{Ino, Inode, NAME_BYTES_MAX, Op, Refusal, XATTR_BYTES_MAX, XattrMode};

use super::free_space::ENTRY_BYTES;
use super::{Caller, FsError, Vfs};

/// File capabilities. They are removed when the file's contents or owner change.
const CAPABILITY: &[u8] = b"security.capability";

impl Vfs {
    /// Returns the value of an attribute. ENODATA if there is none.
    pub async fn get_xattr(&self, ino: Ino, name: &[u8]) -> Result<Bytes, FsError> {
        check_namespace(name)?;
        if !self.has_xattrs(ino).await? {
            return Err(Refusal::NoAttribute.into());
        }
        self.backend
            .reader()
            .xattr(ino, name)?
            .ok_or_else(|| Refusal::NoAttribute.into())
    }

    /// Returns all names, each followed by NUL. Only root sees `trusted.*`.
    pub async fn list_xattrs(&self, ino: Ino, caller: Caller) -> Result<Vec<u8>, FsError> {
        let mut list = Vec::new();
        if !self.has_xattrs(ino).await? {
            return Ok(list);
        }
        for name in self.backend.reader().xattr_names(ino)? {
            if caller.is_root() || !name.starts_with(b"trusted.") {
                list.extend_from_slice(&name);
                list.push(0);
            }
        }
        Ok(list)
    }

    /// Whether the inode has any extended attribute. Afterwards, this node's copy of them is current too.
    /// getattr gets a *lease*, the leader's permission to read the inode, and no other node may change an
    /// extended attribute before this node has returned it. That also holds if the lease is one for a whole
    /// range of inodes.
    async fn has_xattrs(&self, ino: Ino) -> Result<bool, FsError> {
        Ok(self.getattr(ino).await?.has_xattrs)
    }

    /// Creates or replaces an attribute, as `mode` allows. `kill_sgid` also clears the file's setgid bit.
    pub async fn set_xattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: Bytes,
        mode: XattrMode,
        kill_sgid: bool,
    ) -> Result<(), FsError> {
        check_namespace(name)?;
        if value.len() > XATTR_BYTES_MAX {
            return Err(Refusal::AttributeTooLarge.into());
        }

        self.check_space(ENTRY_BYTES.max(value.len() as u64)).await?;
        self.submit_for_nothing(Op::SetXattr {
            ino,
            name: name.to_vec().into(),
            value,
            mode,
            kill_sgid,
        })
        .await
    }

    /// Removes an attribute. ENODATA if there is none.
    pub async fn remove_xattr(&self, ino: Ino, name: &[u8]) -> Result<(), FsError> {
        check_namespace(name)?;
        let name = name.to_vec().into();
        self.submit_for_nothing(Op::RemoveXattr { ino, name }).await
    }

    /// Removes the file's capabilities. Each change of contents or owner must do this, so that a changed
    /// executable does not keep the privileges of the old one.
    pub(super) async fn drop_capability(&self, inode: &Inode) -> Result<(), FsError> {
        if !inode.has_xattrs || self.backend.reader().xattr(inode.ino, CAPABILITY)?.is_none() {
            return Ok(());
        }
        match self.remove_xattr(inode.ino, CAPABILITY).await {
            // Another call has removed them since the check above.
            Err(FsError::Refused(Refusal::NoAttribute)) => Ok(()),
            other => other,
        }
    }
}

/// EOPNOTSUPP unless attributes of this namespace are stored.
fn check_namespace(name: &[u8]) -> Result<(), FsError> {
    // Linux answers ERANGE for a name that is too long.
    if name.len() > NAME_BYTES_MAX {
        return Err(FsError::BufferTooSmall);
    }
    let prefixed = |prefix: &[u8]| name.starts_with(prefix) && name.len() > prefix.len();
    let known = prefixed(b"user.")
        || prefixed(b"trusted.")
        || prefixed(b"security.")
        || name == b"system.posix_acl_access"
        || name == b"system.posix_acl_default";
    if known {
        Ok(())
    } else {
        Err(Refusal::NotSupported.into())
    }
}

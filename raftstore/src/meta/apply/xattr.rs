//! Applies setxattr and removexattr, and keeps the two attributes that are POSIX ACLs in step with the mode.
//!
//! Each extended attribute is one row. The inode's flag `has_xattrs` says whether it has any, so most files
//! need no read. Every node stores all these rows, so their size is limited for each inode, and counts for
//! its volume or quota.
//!
//! A new access ACL sets the permission bits, and a chmod changes the ACL. An access ACL that says no more
//! than the mode is not stored. A new inode inherits the default ACL of its directory in place of the umask.
//! The proposing node has checked the permissions.
//!
//! The functions change the mode, the flag and the rows in any order, and may fail in between. No reader sees
//! that, because `apply` makes all changes of an operation visible at once, or rolls them all back.

use bytes::Bytes;

use crate::kv::prefix_range;
use crate::meta::types::*;
use crate::meta::{Refusal, Reply, XattrMode, keys, tables, value};

use super::acl::Acl;
use super::step::{Fail, Step, malformed, signed};

/// The ACL that decides who may access an inode.
const ACL_ACCESS: &[u8] = b"system.posix_acl_access";
/// The ACL that new inodes in a directory inherit.
const ACL_DEFAULT: &[u8] = b"system.posix_acl_default";
/// Longest name of an extended attribute, bytes.
const XATTR_NAME_BYTES_MAX: usize = 255;
/// Most bytes of all attribute values of an inode. Every node stores and sends them as metadata.
const XATTRS_BYTES_MAX: usize = XATTR_BYTES_MAX;

pub(super) fn set(
    step: &mut Step<'_, '_>,
    ino: Ino,
    name: &Bytes,
    value: &Bytes,
    mode: XattrMode,
    kill_sgid: bool,
) -> Result<Reply, Fail> {
    if name.is_empty() || name.contains(&0) {
        return Err(malformed("not a name of an extended attribute"));
    }
    if name.len() > XATTR_NAME_BYTES_MAX || value.len() > XATTR_BYTES_MAX {
        return Err(Refusal::AttributeTooLarge.into());
    }

    let inode = step.inode(ino)?;
    step.check_writable(&inode)?;
    let exists = inode.has_xattrs && tables::xattr(step.txn, ino, name)?.is_some();
    match (mode, exists) {
        (XattrMode::Create, true) => return Err(Refusal::Exists.into()),
        (XattrMode::Replace, false) => return Err(Refusal::NoAttribute.into()),
        _ => {}
    }

    match &name[..] {
        ACL_ACCESS => set_access_acl(step, &inode, value, kill_sgid)?,
        ACL_DEFAULT => set_default_acl(step, &inode, value)?,
        _ => step.put_xattr(ino, name, value)?,
    }
    step.attributes_changed(ino)?;
    Ok(Reply::Done)
}

pub(super) fn remove(step: &mut Step<'_, '_>, ino: Ino, name: &Bytes) -> Result<Reply, Fail> {
    let inode = step.inode(ino)?;
    step.check_writable(&inode)?;
    if inode.has_xattrs && tables::xattr(step.txn, ino, name)?.is_some() {
        step.remove_xattr(ino, name)?;
        step.attributes_changed(ino)?;
    } else if !matches!(&name[..], ACL_ACCESS | ACL_DEFAULT) {
        // Linux allows removing an ACL that does not exist.
        return Err(Refusal::NoAttribute.into());
    }
    Ok(Reply::Done)
}

fn decode_acl(inode: &Inode, value: &[u8]) -> Result<Option<Acl>, Fail> {
    if inode.kind == FileKind::Symlink {
        return Err(Refusal::NotSupported.into());
    }
    Ok(Acl::decode(value)?)
}

fn set_access_acl(step: &mut Step<'_, '_>, inode: &Inode, value: &[u8], kill_sgid: bool) -> Result<(), Fail> {
    let acl = decode_acl(inode, value)?;
    if let Some(acl) = &acl {
        // Setuid and the sticky bit stay, and setgid unless it is to be cleared.
        let kept = if kill_sgid { 0o5000 } else { 0o7000 };
        step.edit(inode.ino)?.mode = inode.mode & kept | acl.mode_bits();
    }
    step.put_acl(inode.ino, ACL_ACCESS, acl.filter(|acl| !acl.is_minimal()))
}

fn set_default_acl(step: &mut Step<'_, '_>, inode: &Inode, value: &[u8]) -> Result<(), Fail> {
    let acl = decode_acl(inode, value)?;
    if acl.is_some() && inode.kind != FileKind::Directory {
        return Err(Refusal::Invalid.into());
    }
    step.put_acl(inode.ino, ACL_DEFAULT, acl)
}

/// Applies the directory's default ACL to a new inode, or the umask if there is none.
pub(super) fn inherit_acls(
    step: &mut Step<'_, '_>,
    directory: &Inode,
    ino: Ino,
    umask: u32,
) -> Result<(), Fail> {
    let inode = step.inode(ino)?;
    if inode.kind == FileKind::Symlink {
        return Ok(());
    }
    let Some(default) = step.acl(directory, ACL_DEFAULT)? else {
        step.edit(ino)?.mode &= !(umask & 0o777);
        return Ok(());
    };

    let access = default.inherited(inode.mode);
    step.edit(ino)?.mode = inode.mode & 0o7000 | access.mode_bits();
    step.put_acl(ino, ACL_ACCESS, Some(access).filter(|acl| !acl.is_minimal()))?;
    if inode.kind == FileKind::Directory {
        step.put_acl(ino, ACL_DEFAULT, Some(default))?;
    }
    Ok(())
}

/// Updates the access ACL after a chmod.
pub(super) fn mode_changed(step: &mut Step<'_, '_>, ino: Ino) -> Result<(), Fail> {
    let inode = step.inode(ino)?;
    if let Some(mut acl) = step.acl(&inode, ACL_ACCESS)? {
        acl.chmod(inode.mode);
        step.put_acl(ino, ACL_ACCESS, Some(acl))?;
    }
    Ok(())
}

impl Step<'_, '_> {
    fn acl(&self, inode: &Inode, name: &[u8]) -> Result<Option<Acl>, Fail> {
        if !inode.has_xattrs {
            return Ok(None);
        }
        let coded = tables::xattr(self.txn, inode.ino, name)?;
        Ok(coded.map(|coded| Acl::decode(&coded)).transpose()?.flatten())
    }

    fn put_acl(&mut self, ino: Ino, name: &[u8], acl: Option<Acl>) -> Result<(), Fail> {
        match acl {
            Some(acl) => self.put_xattr(ino, name, &acl.encode()),
            None => self.remove_xattr(ino, name),
        }
    }

    fn put_xattr(&mut self, ino: Ino, name: &[u8], value: &Bytes) -> Result<(), Fail> {
        let key = keys::xattr(ino, name);
        let coded = value::encode(value)?;
        let old = self.txn.get(&key)?;
        if old.as_ref().is_none_or(|old| old.len() < coded.len()) {
            self.check_xattr_capacity(ino, name, value)?;
        }

        let old_bytes = old.map_or(0, |old| tables::xattr_row_bytes(&key, &old));
        let new_bytes = tables::xattr_row_bytes(&key, &coded);
        self.txn.put(key.into(), coded);
        let inode = self.edit(ino)?;
        inode.has_xattrs = true;
        let inode = inode.clone();
        self.charge_metadata(&inode, signed(new_bytes) - signed(old_bytes))
    }

    /// ENOSPC if an inode has no capacity for a new or a longer attribute.
    ///
    /// The names must fit into one answer of listxattr. The limit on the sum of the values does not apply
    /// when a node commits a change that it has checked and acknowledged already (`enforces_limits` is
    /// false). Attributes that are older than this limit can still be read, shortened and removed.
    fn check_xattr_capacity(&self, ino: Ino, name: &[u8], value: &Bytes) -> Result<(), Fail> {
        let limits_values = self.context.enforces_limits && self.context.has_entry_limits();
        let mut list_bytes = name.len() + 1;
        let mut value_bytes = value.len();
        let prefix = keys::xattr(ino, b"");
        for pair in self.txn.scan(prefix_range(&prefix), false) {
            let (key, coded) = pair?;
            if key[prefix.len()..] == *name {
                continue;
            }
            list_bytes += key.len() - prefix.len() + 1;
            if limits_values {
                value_bytes += value::decode::<Bytes>("an extended attribute", &coded)?.len();
            }
            if list_bytes > XATTR_LIST_BYTES_MAX || value_bytes > XATTRS_BYTES_MAX {
                return Err(Refusal::NoSpace.into());
            }
        }
        Ok(())
    }

    /// Removes an attribute if it exists.
    fn remove_xattr(&mut self, ino: Ino, name: &[u8]) -> Result<(), Fail> {
        let inode = self.inode(ino)?;
        let key = keys::xattr(ino, name);
        if let Some(old) = self.txn.get(&key)?
            && inode.has_xattrs
        {
            self.charge_metadata(&inode, -signed(tables::xattr_row_bytes(&key, &old)))?;
            self.txn.delete(key.into());
            self.edit(ino)?.has_xattrs = tables::any(self.txn, &keys::xattr(ino, b""))?;
        }
        Ok(())
    }
}

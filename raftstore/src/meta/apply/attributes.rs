//! Applies `Op::SetAttr`: chmod, chown, truncate and utimensat.
//!
//! The proposing node has checked the permissions. If the operation is refused halfway, `apply` rolls all its
//! changes back. A truncation can free more extents than one log entry may. It then answers `Partial` before
//! it sets any other requested attribute, and the node proposes the same operation again. That is safe,
//! because the requested size is absolute and the truncation works backwards from the end: each log entry
//! leaves a valid, shorter file, from which the next one continues.

use crate::clock::Timestamp;
use crate::meta::types::*;
use crate::meta::{AttrChange, Event, Refusal, Reply, SetTime};

use super::step::{Fail, Step, check_time};
use super::xattr;

pub(super) fn set(step: &mut Step<'_, '_>, ino: Ino, change: &AttrChange) -> Result<Reply, Fail> {
    let inode = step.inode(ino)?;
    if *change == AttrChange::default() {
        return Ok(Reply::Inode(inode));
    }

    step.check_writable(&inode)?;
    if let Some(size) = change.size {
        step.file(ino)?;
        let reached = step.resize(ino, size)?;
        if reached > size {
            return Ok(Reply::Partial { reached });
        }
    }

    step.attributes_changed(ino)?;
    if let Some(uid) = change.uid {
        step.edit(ino)?.uid = uid;
    }

    if let Some(gid) = change.gid {
        step.edit(ino)?.gid = gid;
    }

    if let Some(mode) = change.mode {
        if inode.kind == FileKind::Symlink {
            return Err(Refusal::NotSupported.into());
        }
        step.edit(ino)?.mode = mode & 0o7777;
        xattr::mode_changed(step, ino)?;
    }

    if change.kill_suid_sgid {
        step.kill_suid_sgid(ino)?;
    }

    if let Some(atime) = change.atime {
        let time = resolve(step, atime)?;
        step.edit(ino)?.atime = time;
    }

    // With a new size, `Now` is skipped: the truncation has already set mtime to the current time, and has
    // made sure that the value differs from earlier ones.
    if let Some(mtime) = change
        .mtime
        .filter(|mtime| change.size.is_none() || *mtime != SetTime::Now)
    {
        let time = resolve(step, mtime)?;
        step.edit(ino)?.mtime = time;
        if mtime == SetTime::Now && inode.kind == FileKind::Regular {
            let by = step.context.session;
            step.events.push(Event::Touched { ino, by });
        }
    }
    Ok(Reply::Inode(step.inode(ino)?))
}

/// The time to store. `Now` is the proposer's clock in the log entry, so that all nodes store the same.
fn resolve(step: &Step<'_, '_>, time: SetTime) -> Result<Timestamp, Fail> {
    match time {
        SetTime::Now => Ok(step.time()),
        SetTime::At(time) => check_time(time).map(|()| time),
    }
}

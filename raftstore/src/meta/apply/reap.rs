//! Frees unlinked inodes.

use crate::kv::prefix_range;
use crate::meta::levels::PARTLY_FREED_LEVEL;
use crate::meta::types::*;
use crate::meta::{Reply, keys, tables};

use super::step::{Fail, Step, VALUE_BYTES_PER_EXTENT, signed};

/// Frees inodes until the budget is used up. The others stay orphans, and the next log entry can free them.
pub(super) fn reap(step: &mut Step<'_, '_>, inodes: &[Ino]) -> Result<Reply, Fail> {
    step.budget = step.budget.min(step.context.budget());
    // Removed files rarely have locks, and one scan for all costs less than one for each.
    let may_have_locks = tables::has_locks_between(step.txn, inodes)?;
    for ino in inodes {
        if !step.has_budget() {
            break;
        }
        if !tables::is_orphan(step.txn, *ino)? {
            continue;
        }
        // A large file takes several entries. It must not get a name with a part of its bytes.
        if step.find(*ino)?.is_some_and(|inode| inode.awaits_name()) {
            step.edit(*ino)?.next_cookie = FIRST_COOKIE;
        }
        if step.free_extents(*ino)? && step.free_xattrs(*ino)? {
            if may_have_locks {
                step.drop_locks(*ino, None)?;
            }
            step.txn.delete(keys::orphan(*ino).into());
            step.remove_inode(*ino)?;
        } else if step.context.level >= PARTLY_FREED_LEVEL {
            // Otherwise an application would read zeros in place of the freed bytes.
            step.edit(*ino)?.next_cookie = PARTLY_FREED_COOKIE;
        }
    }
    Ok(Reply::Done)
}

impl Step<'_, '_> {
    /// Deletes an inode's attributes until the budget is used up. Returns whether all are deleted.
    fn free_xattrs(&mut self, ino: Ino) -> Result<bool, Fail> {
        let inode = self.inode(ino)?;
        if !inode.has_xattrs {
            return Ok(true);
        }
        let (mut found, mut cost, mut all) = (Vec::new(), 0, true);
        let mut bytes = 0;
        for pair in self.txn.scan(prefix_range(&keys::xattr(ino, b"")), false) {
            if self.context.is_limited() && cost >= self.budget {
                all = false;
                break;
            }
            let (key, value) = pair?;
            cost += 1 + value.len() / VALUE_BYTES_PER_EXTENT;
            bytes += tables::xattr_row_bytes(&key, &value);
            found.push(key);
        }
        self.charge_metadata(&inode, -signed(bytes))?;
        self.spend_if_limited(cost);
        for key in found {
            self.txn.delete(key);
        }
        Ok(all)
    }

    /// Deletes all keys that start with `prefix`. Only for tables whose size is limited.
    pub(super) fn delete_all(&mut self, prefix: &[u8]) -> Result<(), Fail> {
        let keys: Result<Vec<_>, _> = self
            .txn
            .scan(prefix_range(prefix), false)
            .map(|pair| Ok(pair?.0))
            .collect();
        for key in keys.map_err(Fail::Kv)? {
            self.txn.delete(key);
        }
        Ok(())
    }
}

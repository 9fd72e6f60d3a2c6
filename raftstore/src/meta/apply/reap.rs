//! Frees orphans: inodes that have lost their last name.
//!
//! An unlinked file must stay while any node has it open, and the replicated state does not know open files.
//! So the leader asks the nodes, and proposes `Op::Reap` for the orphans that none has open. A node opens no
//! orphan that it has called unused, so its answer stays true until the operation commits. The operation
//! deletes their extents, extended attributes, locks and finally the inode. Chunks that lose their last
//! reference become garbage.
//!
//! One log entry has a *budget* of rows, so a large file takes several. In between, it stays an orphan with a
//! part of its bytes. No application may use it then. So `reap` takes away its right to get a name, and marks
//! it as partly freed. Both are values of `next_cookie`, a field that only directories need otherwise.

use crate::kv::prefix_range;
use crate::meta::levels::PARTLY_FREED_LEVEL;
use crate::meta::types::*;
use crate::meta::{Reply, keys, tables};

use super::step::{Fail, Step, VALUE_BYTES_PER_EXTENT, signed};

/// Frees inodes until the budget is used up. The others stay orphans, and the next log entry can free them.
pub(super) fn reap(step: &mut Step<'_, '_>, inodes: &[Ino]) -> Result<Reply, Fail> {
    // This operation had a budget even in the first release (feature level 0), whose entries a node may still
    // replay. The others had none there.
    step.budget = step.budget.min(step.context.budget());
    // Removed files rarely have locks, and one scan for all costs less than one for each.
    let may_have_locks = tables::has_locks_between(step.txn, inodes)?;
    for ino in inodes {
        if !step.has_budget() {
            break;
        }
        // The leader's list may be stale: an earlier log entry may have freed the inode, or given a file from
        // O_TMPFILE its name. So a late or repeated operation frees only what is still an orphan.
        if !tables::is_orphan(step.txn, *ino)? {
            continue;
        }
        // A file from O_TMPFILE could still be linked. Clear that mark, or it might get a name with only a
        // part of its bytes.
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
            // The leader does not wait for a node that has long been silent, which may still have the file
            // open. With this mark, its application gets ESTALE, and not zeros in place of the freed bytes.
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

        let mut found = Vec::new();
        let mut cost = 0;
        let mut is_complete = true;
        let mut bytes = 0;
        for pair in self.txn.scan(prefix_range(&keys::xattr(ino, b"")), false) {
            if self.context.has_entry_limits() && cost >= self.budget {
                is_complete = false;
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
        Ok(is_complete)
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

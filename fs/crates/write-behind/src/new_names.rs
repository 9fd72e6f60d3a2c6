//! Keeps renames and links from publishing a file that has lost bytes.
//!
//! A program that does not call fsync does not know of the loss, and would destroy the only good version.

use bramble_backend::BackendError;
use raftstore::kv::KvError;
use raftstore::meta::Op;

use super::pending::files_named_by;
use super::state::{Attempt, WriteBehindState};

impl WriteBehindState {
    /// Checks the files that get a name through `op`. `None` if this node can acknowledge the change.
    pub(super) fn check_new_names(&self, op: &Op) -> Result<Option<Attempt>, BackendError> {
        let gives_name = matches!(op, Op::Rename { .. } | Op::Link { .. });
        if !gives_name || !(self.is_storing_refused || self.losses.has_incomplete()) {
            return Ok(None);
        }
        for ino in files_named_by(op, self.reader_ref())? {
            if let Some(inode) = self.reader_ref().inode(ino)?
                && self.losses.refuses_name(&inode, self.is_rotation(op)?)
            {
                return Err(BackendError::Incomplete);
            }
            // Once the name is acknowledged, the journal must take the bytes if no device does. It has little room.
            if self.is_storing_refused && self.pending.dirty_bytes_of(ino) > self.options.inline_bytes_max {
                return Ok(Some(Attempt::Flush([ino].into())));
            }
        }
        Ok(None)
    }

    /// Whether `op` is a rename to a free name, as in the rotation of a log.
    fn is_rotation(&self, op: &Op) -> Result<bool, KvError> {
        Ok(match op {
            Op::Rename {
                new_parent, new_name, ..
            } => self.reader_ref().lookup(*new_parent, new_name)?.is_none(),
            _ => false,
        })
    }
}

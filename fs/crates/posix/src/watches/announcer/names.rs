//! Announces to inotify watchers that another node has created, removed or renamed a name.
//!
//! The events of this node's applications come at once, and those of other nodes late. So a local call can
//! have *overtaken* the change: for example, another node removes `a`, and a local application creates `a`
//! again before the removal is announced. A late IN_DELETE would make a watcher believe that `a` is gone. The
//! announcer therefore leaves out the part of a change that a local call has overtaken. If it notices that
//! only after the event, or cannot make the event, it announces the name's present state. So the last event
//! of a name agrees with the directory.
//!
//! The announcer recognises a local call by elimination: the metadata differs from what the change has left,
//! and no later change of another node explains that. So it must know all such changes that the metadata
//! shows, and `comes_later` waits until a log entry that is just being applied has reached the queue.

use libc::{IN_ATTRIB, IN_CLOSE_WRITE};
use raftstore::kv::KvError;
use raftstore::meta::{Dirent, FileKind, SessionId};

use super::{Announcer, any_change};
use crate::watches::EntryPath;
use crate::watches::changes::{CommittedChange, NameChange};

impl Announcer {
    /// Announces one change. `by` is the session of the node that has made it. Events that are *owed* here
    /// are only noted. The announcer makes them later, when it finds them due. `later` is the rest of the
    /// present batch.
    pub(super) fn announce_name(
        &mut self,
        mut name: NameChange,
        by: SessionId,
        later: &[CommittedChange],
    ) -> Result<(), KvError> {
        // A new file is owed IN_CLOSE_WRITE, even if nothing is written to it.
        if name.from.is_none() && name.entry.kind == FileKind::Regular {
            self.owe(name.entry.ino, IN_CLOSE_WRITE, by);
        }

        // Leave the old name out if a local application has made it again. The exception is a watched
        // directory: a recursive watcher must see it leave, or it keeps the old path for that directory's
        // events.
        if !(name.entry.kind == FileKind::Directory && self.maker.index.is_watched(name.entry.ino))
            && self.local_entry(name.from.as_ref(), later)?.is_some()
        {
            name.from = None;
        }

        // Leave the new name out if a local application has removed it since.
        if let Some(to) = name
            .to
            .as_ref()
            .filter(|to| self.maker.index.is_watched(to.parent))
            && self.maker.entry_at(to)?.is_none()
            && !self.comes_later(later, |other| other.from == name.to)
        {
            name.to = None;
        }

        let mut missed = self.maker.name_change(name.clone())?;

        // If the event has taken away a name that a local application has made, announce that name again.
        if let Some(entry) = self.local_entry(name.from.as_ref(), later)? {
            missed.extend(name.from.clone());
            self.maker.name_change(NameChange {
                entry,
                from: None,
                to: name.from.clone(),
            })?;
        }

        // A local application has put another inode at the target of the rename.
        if let (Some(_), Some(to)) = (name.from, name.to)
            && !self.maker.is_at(name.entry.ino, &to)?
            && self.local_entry(Some(&to), later)?.is_some()
        {
            missed.push(to);
        }

        // For each name whose last event may be wrong or missing, owe events to its present inode, or to its
        // directory if the name is gone.
        for path in missed {
            match self.maker.entry_at(&path)? {
                Some(entry) => self.owe(entry.ino, any_change(entry.kind), SessionId::SYSTEM),
                None => self.owe(path.parent, IN_ATTRIB, by),
            }
        }
        Ok(())
    }

    /// The entry that a local application has made at a watched name: the present one, if no later change of
    /// another node explains it.
    fn local_entry(
        &self,
        path: Option<&EntryPath>,
        later: &[CommittedChange],
    ) -> Result<Option<Dirent>, KvError> {
        let Some(watched) = path.filter(|path| self.maker.index.is_watched(path.parent)) else {
            return Ok(None);
        };
        let Some(entry) = self.maker.entry_at(watched)? else {
            return Ok(None);
        };

        let is_from_other_node = self.comes_later(later, |other| other.to.as_ref() == path);
        Ok((!is_from_other_node).then_some(entry))
    }

    /// Whether such a change of another node follows. `later` is the rest of the present batch.
    fn comes_later(&self, later: &[CommittedChange], is_such: impl Fn(&NameChange) -> bool) -> bool {
        let own = self.vfs.backend.session();
        let queue = self.changes.settled();
        let changes = later
            .iter()
            .chain(&self.new_directories.held)
            .chain(&queue.changes);
        changes
            .filter(|change| change.by != own)
            .filter_map(CommittedChange::name)
            .any(is_such)
    }
}

//! Announces a change of names. Its event is late, so calls of this node's applications can have overtaken it.

use libc::{IN_ATTRIB, IN_CLOSE_WRITE};
use raftstore::kv::KvError;
use raftstore::meta::{Dirent, FileKind, SessionId};

use super::{Announcer, any_change};
use crate::watches::EntryPath;
use crate::watches::changes::{CommittedChange, NameChange};

impl Announcer {
    pub(super) fn announce_name(
        &mut self,
        mut name: NameChange,
        by: SessionId,
        later: &[CommittedChange],
    ) -> Result<(), KvError> {
        if name.from.is_none() && name.entry.kind == FileKind::Regular {
            self.owe(name.entry.ino, IN_CLOSE_WRITE, by);
        }
        // If an application on this node has changed a name since, its event must stay the last one. But a recursive watcher
        // must see a directory leave, or it keeps the old path for that directory's events.
        if !(name.entry.kind == FileKind::Directory && self.maker.index.is_watched(name.entry.ino))
            && self.own_entry(name.from.as_ref(), later)?.is_some()
        {
            name.from = None;
        }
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
        // The event has contradicted the names that this node's applications have made.
        if let Some(entry) = self.own_entry(name.from.as_ref(), later)? {
            missed.extend(name.from.clone());
            self.maker.name_change(NameChange {
                entry,
                from: None,
                to: name.from.clone(),
            })?;
        }
        if let (Some(_), Some(to)) = (name.from, name.to)
            && !self.maker.is_at(name.entry.ino, &to)?
            && self.own_entry(Some(&to), later)?.is_some()
        {
            missed.push(to);
        }
        for path in missed {
            match self.maker.entry_at(&path)? {
                Some(entry) => self.owe(entry.ino, any_change(entry.kind), SessionId::SYSTEM),
                None => self.owe(path.parent, IN_ATTRIB, by),
            }
        }
        Ok(())
    }

    /// The present entry at a watched name, if no later change of another node explains it.
    fn own_entry(
        &self,
        path: Option<&EntryPath>,
        later: &[CommittedChange],
    ) -> Result<Option<Dirent>, KvError> {
        let Some(watched) = path.filter(|path| self.maker.index.is_watched(path.parent)) else {
            return Ok(None);
        };
        let entry = self.maker.entry_at(watched)?;
        Ok(entry.filter(|_| !self.comes_later(later, |other| other.to.as_ref() == path)))
    }

    /// Whether such a change of another node follows. `later` is the rest of the present batch.
    fn comes_later(&self, later: &[CommittedChange], is_such: impl Fn(&NameChange) -> bool) -> bool {
        let (own, queue) = (self.vfs.backend.session(), self.changes.settled());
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

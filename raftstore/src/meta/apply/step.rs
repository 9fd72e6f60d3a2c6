//! [`Step`]: the working state of one operation while `apply` runs it.
//!
//! An operation touches the same inodes and counts many times. A rename, for example, changes two directories
//! and up to two inodes. So a `Step` loads each inode once, lets the operation edit it in memory, and sums up
//! the changes of all counts. [`Step::finish`] then writes each of these rows once, derives the events, and
//! checks the quotas. Names, extents, extended attributes and locks go to the transaction at once. If the
//! operation fails at any point, the caller rolls the transaction back and drops the `Step`.
//!
//! Besides the inodes, `finish` writes the use of each *project* (a directory tree whose use is counted, such
//! as a volume), the references that keep chunks alive, and *saved rows*: the old versions of changed rows,
//! which snapshots go on showing.
//!
//! The other files of `apply` add their methods to `Step`. It gives them three more things:
//!
//! - The [`Context`], with the data of the log entry and the rules that hold for it.
//! - A *budget*. The node applies nothing else meanwhile, so an operation may change only so many extents or
//!   locks. When the budget is used up, it stops in a consistent state, and a later entry continues. The
//!   budget counts changes and not time, so all nodes stop at the same point.
//! - File times. They come from the proposer's clock, and the clocks of the nodes differ. So each change sets
//!   a time that is later than the stored one, unless that one is far in the future.

use std::collections::BTreeMap;

use crate::clock::Timestamp;
use crate::kv::KvError;
use crate::meta::history::{self, LIVE_INO_MAX};
use crate::meta::keys::{self, Counter};
use crate::meta::levels::*;
use crate::meta::types::*;
use crate::meta::volume_tables::Recount;
use crate::meta::{Event, FileState, MetaError, ProjectId, Proposal, Refusal, Savepoint, Txn, tables, value};

use super::projects::Projects;
use super::refs::RefChanges;
use super::saved_rows::RowInode;

/// Why an operation failed.
#[derive(Debug)]
pub(super) enum Fail {
    /// The operation is refused, and its changes are undone.
    Refused(MetaError),
    /// The engine failed.
    Kv(KvError),
}

impl From<KvError> for Fail {
    fn from(error: KvError) -> Self {
        Self::Kv(error)
    }
}

impl From<MetaError> for Fail {
    fn from(error: MetaError) -> Self {
        Self::Refused(error)
    }
}

impl From<Refusal> for Fail {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal.into())
    }
}

/// Refuses an invalid proposal: a defect of the proposer.
///
/// The text is part of the stored answer. Changing it needs a new feature level: see [`MetaError`].
pub(super) fn malformed(what: &str) -> Fail {
    MetaError::Malformed(what.into()).into()
}

/// Refuses a change that contradicts the state. The committed state is the same on all nodes, so all of them
/// refuse it. A row that cannot be read or decoded is damage of one node's files instead ([`KvError`]).
///
/// As in [`malformed`], the text is part of the stored answer.
pub(super) fn unfit(what: String) -> Fail {
    MetaError::Unfit(what).into()
}

/// Refuses a timestamp with too many nanoseconds.
pub(super) fn check_time(time: Timestamp) -> Result<(), Fail> {
    if time.nsec > 999_999_999 {
        return Err(malformed("a time has too many nanoseconds"));
    }
    Ok(())
}

/// Most extents that one operation frees or replaces, and most locks that it releases. The rest needs another
/// log entry, because a node does nothing else while it applies one.
const BUDGET: usize = 4_096;
// Each repeat of a flush has at least half of the budget for new work.
const _: () = assert!(2 * crate::meta::PROPOSED_PIECES_MAX <= BUDGET);
/// The budget below feature level 2. It made fsync calls of other files wait for more than a second.
const OLD_BUDGET: usize = 16_384;
/// Bytes of a value, such as an extended attribute, that cost as much of the budget as one extent.
pub(super) const VALUE_BYTES_PER_EXTENT: usize = 256;

/// What an operation must know about its log entry, and which rules hold for it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Context {
    pub(super) log_index: u64,
    pub(super) session: SessionId,
    /// The proposer's wall clock when it made the change.
    pub(super) time: Timestamp,
    /// The bytes of file data that travel in the log entry.
    pub(super) payload_len: u64,
    /// The operation is not in the log yet: it runs on a node's [`crate::meta::Overlay`]. It changes only
    /// inodes, names, extended attributes and locks, and no extents, chunk references, counts of space or
    /// saved rows. The entry that gave the node its numbers for new inodes may not be applied yet.
    pub(super) speculative: bool,
    /// Refuse the operation if it exceeds a quota, the greatest depth of directories or a similar limit. It
    /// starts as false only for the cluster's own proposals. `batch.rs` and `flush.rs` clear it for changes
    /// that a node has acknowledged already: the node has checked these limits before, and a refusal would
    /// now lose the change. Restores, and operations that only count existing files for a project, clear it
    /// too.
    pub(super) enforces_limits: bool,
    /// The cluster's feature level. It selects the rules of the release that all nodes ran when the entry was
    /// written (`levels.rs`).
    pub(super) level: u32,
}

impl Context {
    pub(super) fn new(txn: &Txn<'_>, log_index: u64, proposal: &Proposal) -> Result<Self, KvError> {
        Ok(Self {
            log_index,
            session: proposal.session,
            time: proposal.time,
            payload_len: proposal.payload.len() as u64,
            speculative: false,
            enforces_limits: proposal.session != SessionId::SYSTEM,
            level: tables::feature_level(txn)?,
        })
    }

    /// Whether the work of a log entry is limited. That is false only while a node replays entries of the
    /// first release, at feature level 0.
    pub(super) fn has_entry_limits(&self) -> bool {
        self.level >= ENTRY_LIMITS_LEVEL
    }

    /// Extents and locks that an operation may change if another log entry can continue it.
    pub(super) fn budget(&self) -> usize {
        if self.level >= SMALL_BUDGET_LEVEL {
            BUDGET
        } else {
            OLD_BUDGET
        }
    }
}

/// The part of an inode that the operation has changed. Decides which times move and which event is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ChangedPart {
    /// The inode was only read.
    None,
    /// Fields whose change moves no time and sends no event.
    Silent,
    /// The mode, the owner, the links, extended attributes or the like: ctime moves.
    Attributes,
    /// Contents: mtime and ctime move.
    Contents,
}

struct LoadedInode {
    inode: Inode,
    /// The greatest change so far. So each time moves at most once in an operation.
    changed: ChangedPart,
    /// The inode had no name when the operation began. Snapshots since the loss of its name do not show it,
    /// so its rows are not saved for them.
    was_orphan: bool,
}

impl LoadedInode {
    /// What `saved_rows.rs` needs to find the snapshots that show this inode's rows.
    fn as_row_inode(&self) -> RowInode {
        RowInode::of(&self.inode, self.was_orphan)
    }
}

/// The state as one operation sees and changes it. [`Step::finish`] writes changed inodes, reference counts
/// and totals once at the end. All other changes go to the transaction at once.
///
/// So an operation must read an inode that it may have changed with [`Step::find`], not from the transaction.
/// And an operation that changes a name, an extended attribute or an extent must load the inode that this row
/// belongs to, because `finish` saves old rows for snapshots only for the inodes that it knows.
pub(super) struct Step<'a, 'b> {
    pub(super) txn: &'a mut Txn<'b>,
    pub(super) context: Context,
    pub(super) events: Vec<Event>,
    /// Changes of the bytes that files use of chunks.
    pub(super) refs: RefChanges,
    /// Changes of the records and the use of projects: volumes, and directories with quotas.
    pub(super) projects: Projects,
    /// The projects whose rows are still being counted in the background, once the operation has read that
    /// list.
    pub(super) recounts: Option<Vec<Recount>>,
    /// Extents and locks that the operation may still change.
    pub(super) budget: usize,
    /// The state of the transaction before the operation.
    pub(super) start: Savepoint,
    /// The operation gives bytes a new location, and changes nothing that an application can see. `merge.rs`
    /// sets this, and `saved_rows.rs` then saves no old rows.
    pub(super) only_moves_bytes: bool,
    /// Changes of the size of each snapshot's saved rows.
    pub(super) saved_bytes: BTreeMap<ProjectId, i64>,
    /// Changes of the bytes that each file has allocated with fallocate and not written yet, for which the
    /// nodes keep space free.
    pub(super) reserved_bytes: BTreeMap<Ino, i64>,
    /// The inodes that the operation has read, changed or created.
    inodes: BTreeMap<Ino, LoadedInode>,
    /// The inodes that it has deleted. Snapshots may still need their rows.
    removed: BTreeMap<Ino, RowInode>,
    /// Changes of the cluster's totals.
    inodes_delta: i64,
    allocated_delta: i64,
}

impl<'a, 'b> Step<'a, 'b> {
    pub(super) fn new(txn: &'a mut Txn<'b>, context: Context) -> Result<Self, Fail> {
        check_time(context.time)?;
        Ok(Self {
            start: txn.savepoint(),
            only_moves_bytes: false,
            saved_bytes: BTreeMap::new(),
            reserved_bytes: BTreeMap::new(),
            removed: BTreeMap::new(),
            txn,
            context,
            events: Vec::new(),
            refs: RefChanges::default(),
            projects: Projects::default(),
            recounts: None,
            budget: if context.has_entry_limits() {
                context.budget()
            } else {
                usize::MAX
            },
            inodes: BTreeMap::new(),
            inodes_delta: 0,
            allocated_delta: 0,
        })
    }

    pub(super) fn time(&self) -> Timestamp {
        self.context.time
    }

    /// Counts extents or locks that the operation has changed.
    pub(super) fn spend(&mut self, changes: usize) {
        self.budget = self.budget.saturating_sub(changes);
    }

    /// Counts the bytes of a value that the operation has read or written.
    pub(super) fn spend_for_value(&mut self, bytes: usize) {
        self.spend(bytes / VALUE_BYTES_PER_EXTENT);
    }

    /// As [`Step::spend`], for locks and extended attributes. At feature level 0, the freeing of orphans had
    /// a budget, but only extents counted for it. A replay of such an entry must stop at the same point.
    pub(super) fn spend_if_limited(&mut self, changes: usize) {
        if self.context.has_entry_limits() {
            self.spend(changes);
        }
    }

    /// Whether the operation may change more extents or locks.
    pub(super) fn has_budget(&self) -> bool {
        self.budget > 0
    }

    fn load(&mut self, ino: Ino) -> Result<Option<&mut LoadedInode>, KvError> {
        if !self.inodes.contains_key(&ino) {
            let Some(inode) = tables::inode(self.txn, ino)? else {
                return Ok(None);
            };
            self.inodes.insert(
                ino,
                LoadedInode {
                    was_orphan: inode.nlink == 0,
                    inode,
                    changed: ChangedPart::None,
                },
            );
        }
        Ok(self.inodes.get_mut(&ino))
    }

    /// The inode, including changes of this operation.
    pub(super) fn find(&mut self, ino: Ino) -> Result<Option<Inode>, KvError> {
        Ok(self.load(ino)?.map(|loaded| loaded.inode.clone()))
    }

    /// As [`Step::find`], for an inode that the caller has open: ESTALE if it is gone.
    pub(super) fn inode(&mut self, ino: Ino) -> Result<Inode, Fail> {
        self.find(ino)?.ok_or_else(|| Refusal::Stale.into())
    }

    /// As [`Step::inode`], for a regular file.
    pub(super) fn file(&mut self, ino: Ino) -> Result<Inode, Fail> {
        let inode = self.inode(ino)?;
        match inode.kind {
            FileKind::Regular => Ok(inode),
            FileKind::Directory => Err(Refusal::IsDirectory.into()),
            _ => Err(Refusal::Invalid.into()),
        }
    }

    /// As [`Step::find`], for the directory of a name: ENOENT if it is gone or removed.
    pub(super) fn directory(&mut self, ino: Ino) -> Result<Inode, Fail> {
        match self.find(ino)? {
            None => Err(Refusal::NotFound.into()),
            Some(inode) if inode.kind != FileKind::Directory => Err(Refusal::NotDirectory.into()),
            Some(inode) if inode.nlink == 0 => Err(Refusal::NotFound.into()),
            Some(inode) => Ok(inode),
        }
    }

    /// Returns the inode for changes that move none of its times.
    pub(super) fn edit(&mut self, ino: Ino) -> Result<&mut Inode, Fail> {
        let loaded = self.load(ino)?.ok_or(Refusal::Stale)?;
        loaded.changed = loaded.changed.max(ChangedPart::Silent);
        Ok(&mut loaded.inode)
    }

    /// Marks the inode as changed in anything but its contents: moves ctime.
    pub(super) fn attributes_changed(&mut self, ino: Ino) -> Result<(), Fail> {
        let time = self.time();
        let level = self.context.level;
        let loaded = self.load(ino)?.ok_or(Refusal::Stale)?;
        if loaded.changed < ChangedPart::Attributes {
            loaded.changed = ChangedPart::Attributes;
            loaded.inode.ctime = strictly_later(level, loaded.inode.ctime, time);
        }
        Ok(())
    }

    /// Marks the contents as changed: moves mtime and ctime, and raises `data_version`, the count of such
    /// changes.
    pub(super) fn contents_changed(&mut self, ino: Ino) -> Result<(), Fail> {
        self.attributes_changed(ino)?;
        let time = self.time();
        let level = self.context.level;
        let loaded = self.load(ino)?.ok_or(Refusal::Stale)?;
        if loaded.changed < ChangedPart::Contents {
            loaded.changed = ChangedPart::Contents;
            let inode = &mut loaded.inode;
            // `contents_time` is the mtime that the last change of contents has set. Unlike mtime itself, no
            // application can set it back, so successive contents get different mtimes.
            let mut mtime = strictly_later(level, inode.contents_time, time);
            // utimensat may have set exactly this time, and a change of the contents must change mtime.
            if mtime == inode.mtime {
                mtime = mtime.successor();
            }
            inode.mtime = mtime;
            inode.contents_time = mtime;
            inode.data_version = inode.data_version.wrapping_add(1);
        }
        Ok(())
    }

    /// For a *flush*, which commits writes that a node has acknowledged from its memory. `state` has the
    /// size, mode and times that applications on that node have seen since, so the inode takes these and
    /// computes no new ones.
    pub(super) fn contents_flushed(&mut self, ino: Ino, state: &FileState) -> Result<(), Fail> {
        let level = self.context.level;
        let loaded = self.load(ino)?.ok_or(Refusal::Stale)?;
        loaded.changed = ChangedPart::Contents;
        let inode = &mut loaded.inode;
        inode.size = state.size;
        inode.mode = state.mode;
        inode.mtime = state.mtime;
        inode.ctime = later_of(level, inode.ctime, state.ctime);
        inode.contents_time = later_of(level, inode.contents_time, state.contents_time);
        inode.data_version = state.data_version;
        Ok(())
    }

    /// Clears setuid, and setgid if the file is group-executable. Directories do not change.
    pub(super) fn kill_suid_sgid(&mut self, ino: Ino) -> Result<(), Fail> {
        let inode = self.inode(ino)?;
        let killed = if inode.mode & 0o010 == 0 { 0o4000 } else { 0o6000 };
        if inode.kind != FileKind::Directory && inode.mode & killed != 0 {
            self.edit(ino)?.mode &= !killed;
            self.attributes_changed(ino)?;
        }
        Ok(())
    }

    /// Takes `count` numbers from a counter that starts at `first`. Returns the lowest of them.
    pub(super) fn take_numbers(&mut self, counter: Counter, first: u64, count: u32) -> Result<u64, Fail> {
        let number = tables::counter(self.txn, counter)?.unwrap_or(first);
        let next = add("a counter", number, i64::from(count))?;
        // The bits above `LIVE_INO_MAX` identify a snapshot.
        if counter == Counter::NextIno && self.context.level >= SAVED_ROWS_LEVEL && next > LIVE_INO_MAX {
            return Err(unfit("there are no more inode numbers".into()));
        }
        self.txn.put(keys::counter(counter).into(), value::encode(&next)?);
        Ok(number)
    }

    /// Adds an inode. Its times must be set already.
    pub(super) fn add_inode(&mut self, inode: Inode) {
        self.count_usage(inode.project, 1, 0);
        self.inodes.insert(
            inode.ino,
            LoadedInode {
                inode,
                changed: ChangedPart::Silent,
                was_orphan: false,
            },
        );
    }

    /// Removes an inode's record, and refunds it and its symlink target to its project. Its extents must be
    /// freed already.
    pub(super) fn remove_inode(&mut self, ino: Ino) -> Result<(), Fail> {
        if let Some(inode) = self.find(ino)? {
            self.count_usage(inode.project, -1, 0);
            self.charge_metadata(&inode, -signed(inode.target.len()))?;
        }
        if let Some(loaded) = self.inodes.remove(&ino) {
            self.removed.insert(ino, loaded.as_row_inode());
        }
        self.txn.delete(keys::inode(ino).into());
        Ok(())
    }

    /// Adds inodes and bytes to the use of the cluster and of a project. Negative numbers subtract.
    pub(super) fn count_usage(&mut self, project: ProjectId, inodes: i64, bytes: i64) {
        self.inodes_delta = self.inodes_delta.saturating_add(inodes);
        self.allocated_delta = self.allocated_delta.saturating_add(bytes);
        self.projects.charge(project, inodes, bytes);
    }

    /// Adds bytes to an inode's allocated ones, and to the totals.
    pub(super) fn add_allocated(&mut self, ino: Ino, bytes: i64) -> Result<(), Fail> {
        let inode = self.edit(ino)?;
        inode.allocated_bytes = add("an inode's allocated bytes", inode.allocated_bytes, bytes)?;
        let project = inode.project;
        self.count_usage(project, 0, bytes);
        Ok(())
    }

    /// Writes the collected changes, and returns the events of the operation.
    ///
    /// The order follows what each step needs. The inodes come first, because `save_replaced_rows` finds the
    /// changed rows in the transaction. That call in turn changes the sizes of snapshots and the chunk
    /// references, so those follow it. The quota may still refuse the operation near the end, since the
    /// caller then rolls everything back.
    pub(super) fn finish(mut self) -> Result<Vec<Event>, Fail> {
        let by = self.context.session;
        // `row_inodes` gets every inode whose rows may have changed, to save their old versions for
        // snapshots.
        let mut row_inodes = std::mem::take(&mut self.removed);
        for (ino, loaded) in std::mem::take(&mut self.inodes) {
            if !self.context.speculative {
                row_inodes.insert(ino, loaded.as_row_inode());
            }
            if loaded.changed == ChangedPart::None {
                continue;
            }
            // This inode number contains that of a snapshot, which only shows its volume's rows and has none
            // to write. Most operations have refused it already, but a flush does not check whether its file
            // is read-only.
            if history::split_ino(ino).is_some() {
                return Err(Refusal::ReadOnly.into());
            }
            self.txn
                .put(keys::inode(ino).into(), value::encode_inode(&loaded.inode)?);
            match loaded.changed {
                ChangedPart::Contents if loaded.inode.kind == FileKind::Regular => {
                    self.events.push(Event::Data { ino, by });
                }
                ChangedPart::Contents | ChangedPart::Attributes => self.events.push(Event::Attr { ino, by }),
                ChangedPart::None | ChangedPart::Silent => {}
            }
        }

        // For a `speculative` operation, these three calls and `refs.commit` find nothing to write: no extent
        // has changed, and `row_inodes` is empty.
        self.save_replaced_rows(&row_inodes)?;
        self.put_saved_bytes()?;
        self.put_reservations()?;

        let totals_change = self.inodes_delta != 0 || self.allocated_delta != 0;
        if totals_change && !self.context.speculative {
            let mut usage = tables::usage(self.txn)?;
            usage.inodes = add_to_total("inodes", usage.inodes, self.inodes_delta);
            usage.allocated_bytes =
                add_to_total("allocated bytes", usage.allocated_bytes, self.allocated_delta);
            self.txn
                .put(keys::counter(Counter::Usage).into(), value::encode(&usage)?);
        }

        if !self.context.speculative {
            self.projects.finish(self.txn, self.context.enforces_limits)?;
        }

        // This comes last, because the saved rows refer to chunks, too.
        self.refs.commit(self.txn, &mut self.events)?;
        Ok(self.events)
    }
}

/// Converts a length to a signed change of a count.
pub(super) fn signed(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// A stored time that is more than a day later than the time of a new change counts as wrong. Otherwise one
/// write from a node with a clock far ahead would keep the file's times in the future.
const AHEAD_MAX_S: i64 = 24 * 60 * 60;

/// The later one of a stored time and the time of a change. Ignores a stored time from a wrong clock.
fn later_of(level: u32, stored: Timestamp, change: Timestamp) -> Timestamp {
    let is_wrong = stored.sec.saturating_sub(change.sec) > AHEAD_MAX_S;
    if level >= WRONG_TIMES_LEVEL && is_wrong {
        return change;
    }
    stored.max(change)
}

/// The time of a change, but at least a nanosecond after the stored one, so that successive changes have
/// different times. As in [`later_of`], a stored time from a wrong clock does not count.
fn strictly_later(level: u32, stored: Timestamp, change: Timestamp) -> Timestamp {
    later_of(level, stored.successor(), change)
}

/// Adds to a count that must be exact, such as one that keeps a chunk alive. Refuses the change if the count
/// would leave its range.
pub(super) fn add(what: &str, count: u64, delta: i64) -> Result<u64, Fail> {
    let sum = count.checked_add_signed(delta);
    sum.ok_or_else(|| unfit(format!("{what} is {count} and was to change by {delta}")))
}

/// Adds to a total that is only shown and compared with limits. If the total would leave its range, it stops
/// at the end of the range: a wrong total must not prevent the removal of files.
pub(super) fn add_to_total(what: &str, count: u64, delta: i64) -> u64 {
    count.checked_add_signed(delta).unwrap_or_else(|| {
        tracing::warn!(what, count, delta, "a total has left its range");
        count.saturating_add_signed(delta)
    })
}

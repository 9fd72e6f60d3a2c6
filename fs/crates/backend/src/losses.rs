//! Makes fsync report the changes that this node has acknowledged and then lost.
//!
//! A node acknowledges a change before it commits. If the change then never commits, because the node loses
//! its session with the cluster or the cluster refuses the change, the call has long returned. Each
//! application that has the file open must still learn of the loss, whichever of them calls fsync first.
//!
//! The method is that of Linux's `errseq_t`. Losses are numbered, and the table keeps the newest loss of each
//! *subject*. Each open file has a [`LossMark`]: the number up to which it need not report losses. An fsync
//! fails if a loss that concerns it is newer than its mark, and then advances the mark. `write-behind` adds
//! the losses. The POSIX layer keeps the marks, and asks at each open, fsync and close.
//!
//! The subjects are:
//!
//! - `Inode`: the changes of one inode. For a lost name, the caller passes its directory.
//! - `Names`: a name or an attribute of any inode. An fsync of any file also commits all names and attributes
//!   of the node, so this concerns every file that is open.
//! - `Anything`: any change at all. It concerns an fsync of the mount's root, which covers all files
//!   ([`SyncWhat::Everything`]).
//! - `Others`: stands for each inode without an entry, once the table has been full.
//!
//! # Invariants
//!
//! - After a loss that concerns an open file, its next fsync fails. It fails once, however many losses there
//!   have been since the last one.
//! - A loss of an inode that no fsync has reported is also reported through files that are opened later.
//! - The table is bounded. When it is full, the entries of inodes merge into `Others`. Then an fsync of an
//!   unharmed file may fail, too. So that this can end, there is one exception to the rule above: a failed
//!   fsync of the root counts as the report for all merged inodes, and files that are opened later do not
//!   fail for them.
//! - Each change of the table goes to the *mount log*, memory that outlives the daemon. So after a restart of
//!   the daemon, the next one goes on reporting. A reboot ends the table, together with the applications.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raftstore::meta::{Ino, MetaError, Refusal};

use super::{BackendError, SyncWhat};
use crate::mount_log::{KeptLoss, KeptLosses, LossRecord, LossSubject, MountLog};

/// Inodes whose losses are recorded one by one. Such a full table takes about 3 MiB.
const INODES_MAX: usize = 65_536;
/// The table's entries that belong to no single inode: `Anything`, `Names` and `Others`.
const COMMON_SUBJECTS: usize = 3;

/// Number of a loss. An open file with this mark has reported this loss and all earlier ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LossMark(pub u64);

#[derive(Debug, Clone)]
struct Loss {
    number: u64,
    cause: Arc<BackendError>,
    /// Whether an fsync has failed because of this loss. Then files that are opened later need not report it.
    is_reported: bool,
}

#[derive(Debug, Default)]
struct LossTable {
    /// Gets each change of this table, for the next daemon.
    log: Arc<MountLog>,
    /// Number of the newest loss, or 0 if there was none.
    newest: u64,
    losses: BTreeMap<LossSubject, Loss>,
}

/// The lost changes of one node.
#[derive(Debug, Default)]
pub struct Losses(Mutex<LossTable>);

impl Losses {
    #[must_use]
    pub fn new(log: Arc<MountLog>) -> Self {
        Self(Mutex::new(LossTable {
            log,
            ..LossTable::default()
        }))
    }

    /// Continues with the losses of an earlier daemon. Must be called before this one records any.
    pub fn take_over(&self, earlier: &KeptLosses) {
        let mut table = self.lock();
        for (subject, kept) in &earlier.losses {
            let loss = Loss {
                number: kept.number,
                cause: Arc::new(kept.cause.clone().into()),
                is_reported: kept.is_reported,
            };
            table.newest = table.newest.max(loss.number);
            table.set(*subject, loss);
        }
    }

    /// Records that changes of these inodes are lost. `names` says whether changes of names or attributes are
    /// among them: then every file that is open on this node reports the loss.
    pub fn add(&self, inodes: impl IntoIterator<Item = Ino>, names: bool, cause: BackendError) {
        let mut table = self.lock();
        table.newest += 1;
        let loss = Loss {
            number: table.newest,
            cause: Arc::new(cause),
            is_reported: false,
        };

        table.set(LossSubject::Anything, loss.clone());
        if names {
            table.set(LossSubject::Names, loss.clone());
        }

        for subject in inodes.into_iter().map(LossSubject::Inode) {
            if table.losses.len() >= INODES_MAX + COMMON_SUBJECTS && !table.losses.contains_key(&subject) {
                table.free_up_capacity();
            }
            table.set(subject, loss.clone());
        }
    }

    /// The first mark of a newly opened file. It skips all earlier losses, unless the inode has a loss that
    /// no fsync has reported yet: then it skips none. For the mount's root, `what` is `Everything`, and any
    /// unreported loss counts.
    #[must_use]
    pub fn mark_for_open(&self, what: SyncWhat) -> LossMark {
        let table = self.lock();
        let own = match what {
            SyncWhat::Inode(ino) => table.of_inode(ino),
            SyncWhat::Everything => table.losses.get(&LossSubject::Anything),
        };

        if own.is_none_or(|loss| loss.is_reported) {
            LossMark(table.newest)
        } else {
            LossMark::default()
        }
    }

    /// The mark that skips all losses so far.
    #[must_use]
    pub fn newest(&self) -> LossMark {
        LossMark(self.lock().newest)
    }

    /// For close: the cause of the inode's newest loss, if it is newer than `since`. The loss still counts as
    /// unreported, because applications ignore the result of close.
    #[must_use]
    pub fn of_inode(&self, ino: Ino, since: LossMark) -> Option<BackendError> {
        let table = self.lock();
        let loss = table.of_inode(ino).filter(|loss| loss.number > since.0);
        loss.map(|loss| BackendError::clone(&loss.cause))
    }

    /// Reports to an fsync why changes that `what` covers were lost after `since`. Returns the new mark of
    /// the open file, and the error with which the fsync must fail.
    #[must_use]
    pub fn report(&self, what: SyncWhat, since: LossMark) -> (LossMark, Option<BackendError>) {
        let mut table = self.lock();
        let lost = table.concerning(what).filter(|loss| loss.number > since.0);
        let newest = lost.max_by_key(|loss| loss.number);
        let cause = newest.map(|loss| BackendError::clone(&loss.cause));

        if cause.is_some() {
            table.set_reported(what);
        }
        (LossMark(table.newest), cause)
    }

    fn lock(&self) -> MutexGuard<'_, LossTable> {
        self.0.lock()
    }
}

impl LossTable {
    /// Sets the newest loss of `subject`, in the mount log and in this table.
    fn set(&mut self, subject: LossSubject, loss: Loss) {
        let kept = KeptLoss {
            number: loss.number,
            cause: match &*loss.cause {
                BackendError::Meta(error) => error.clone(),
                BackendError::NoSpace => MetaError::Refused(Refusal::NoSpace),
                // The mount log stores only a `MetaError`. fsync reports EIO for this one, as for the
                // original.
                other => MetaError::Malformed(other.to_string()),
            },
            is_reported: loss.is_reported,
        };

        self.log.loss(LossRecord::Loss(subject, Some(kept)));
        self.losses.insert(subject, loss);
    }

    /// The table's entry for an inode. An inode without an entry may have been merged into `Others`.
    fn of_inode(&self, ino: Ino) -> Option<&Loss> {
        let own = self.losses.get(&LossSubject::Inode(ino));
        own.or_else(|| self.losses.get(&LossSubject::Others))
    }

    /// The losses that an fsync of `what` must report.
    fn concerning(&self, what: SyncWhat) -> impl Iterator<Item = &Loss> {
        let (first, second) = match what {
            SyncWhat::Inode(ino) => (LossSubject::Names, self.of_inode(ino)),
            SyncWhat::Everything => (LossSubject::Anything, None),
        };
        self.losses.get(&first).into_iter().chain(second)
    }

    /// Notes that an fsync of `what` has failed, so that files which are opened later skip these losses.
    fn set_reported(&mut self, what: SyncWhat) {
        let subjects: &[LossSubject] = match what {
            // Not `Others`: the fsync of one inode tells nothing to applications that use another inode.
            SyncWhat::Inode(ino) => &[LossSubject::Names, LossSubject::Inode(ino)],
            SyncWhat::Everything => &[LossSubject::Names, LossSubject::Anything, LossSubject::Others],
        };
        for subject in subjects {
            if let Some(mut loss) = self.losses.get(subject).filter(|loss| !loss.is_reported).cloned() {
                loss.is_reported = true;
                self.set(*subject, loss);
            }
        }
    }

    /// Shrinks a full table: merges the entries of inodes into the one entry `Others`, which then stands for
    /// each inode without an entry. It merges only the reported losses if that frees at least half of the
    /// table, and all of them otherwise.
    fn free_up_capacity(&mut self) {
        // The subjects of inodes sort after the three common ones, so this takes exactly the inodes.
        let inodes = self.losses.split_off(&LossSubject::Inode(0));
        let merges_all = inodes.values().filter(|loss| loss.is_reported).count() < inodes.len() / 2;
        let (merged, kept): (Vec<_>, Vec<_>) = inodes
            .into_iter()
            .partition(|(_, loss)| merges_all || loss.is_reported);
        self.losses.extend(kept);

        // `Others` gets the newest number, and is unreported if any of its parts is. So each fsync that would
        // have failed for a merged entry fails for `Others`.
        let losses = merged
            .iter()
            .map(|(_, loss)| loss)
            .chain(self.losses.get(&LossSubject::Others));
        let is_reported = losses.clone().all(|loss| loss.is_reported);
        if let Some(newest) = losses.max_by_key(|loss| loss.number).cloned() {
            self.set(
                LossSubject::Others,
                Loss {
                    is_reported,
                    ..newest
                },
            );
        }

        // The mount log has `Others` by now. So a crash among these removals hides no loss from the next
        // daemon.
        for (subject, _) in merged {
            self.log.loss(LossRecord::Loss(subject, None));
        }

        if merges_all {
            tracing::error!(
                "too many files have lost changes to record each one: the first fsync of every newly opened \
                 file will fail until a program syncs the root directory of the mount"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: SyncWhat = SyncWhat::Inode(7);
    const ANOTHER: SyncWhat = SyncWhat::Inode(8);

    fn full() -> BackendError {
        BackendError::NoSpace
    }

    /// Calls fsync through an open file. Returns whether it failed.
    fn fails(losses: &Losses, what: SyncWhat, mark: &mut LossMark) -> bool {
        let (upto, error) = losses.report(what, *mark);
        *mark = upto;
        error.is_some()
    }

    #[test]
    fn each_open_file_reports_a_loss_once() {
        let losses = Losses::default();
        let [mut one, mut two, mut another] = [FILE, FILE, ANOTHER].map(|what| losses.mark_for_open(what));
        losses.add([7], false, full());
        assert!(losses.of_inode(7, one).is_some() && losses.of_inode(8, another).is_none());
        // Opened after the loss, which no fsync has reported yet.
        let mut late = losses.mark_for_open(FILE);
        for mark in [&mut one, &mut two, &mut late] {
            assert!(fails(&losses, FILE, mark));
            assert!(!fails(&losses, FILE, mark));
        }
        assert!(!fails(&losses, ANOTHER, &mut another));
        let mut later = losses.mark_for_open(FILE);
        assert!(!fails(&losses, FILE, &mut later));
        assert!(losses.of_inode(7, later).is_none());
        losses.add([7], false, full());
        assert!(fails(&losses, FILE, &mut later) && fails(&losses, FILE, &mut one));
    }

    #[test]
    fn lost_names_concern_every_file_and_the_root_directory_is_told_everything() {
        let losses = Losses::default();
        let mut root = losses.mark_for_open(SyncWhat::Everything);
        let mut another = losses.mark_for_open(ANOTHER);
        losses.add([7], true, full());
        assert!(
            !fails(&losses, ANOTHER, &mut losses.mark_for_open(ANOTHER)),
            "opened after the loss"
        );
        assert!(fails(&losses, ANOTHER, &mut another));
        // Close reports only losses of the file itself.
        assert!(losses.of_inode(8, LossMark::default()).is_none());
        assert!(fails(&losses, SyncWhat::Everything, &mut root));
        losses.add([9], false, full());
        assert!(!fails(&losses, ANOTHER, &mut another));
        assert!(fails(&losses, SyncWhat::Everything, &mut root));
        // No fsync of this file has reported the loss yet.
        let mut file = losses.mark_for_open(FILE);
        assert!(fails(&losses, FILE, &mut file));
    }

    #[test]
    fn a_full_table_reports_too_much_and_never_too_little() {
        let losses = Losses::default();
        let inodes_max = INODES_MAX as u64;
        losses.add(1..=inodes_max, false, full());
        let mut mark = losses.mark_for_open(FILE);
        assert!(fails(&losses, FILE, &mut mark));
        losses.add(inodes_max + 1..=inodes_max + 3, false, full());
        assert!(losses.lock().losses.len() <= INODES_MAX);
        for ino in [1, 100, inodes_max, inodes_max + 1, inodes_max + 3] {
            let what = SyncWhat::Inode(ino);
            let mut mark = losses.mark_for_open(what);
            assert!(fails(&losses, what, &mut mark), "{ino}");
            assert!(!fails(&losses, what, &mut mark), "{ino}");
        }
        let mut root = losses.mark_for_open(SyncWhat::Everything);
        assert!(fails(&losses, SyncWhat::Everything, &mut root));
        let mut mark = losses.mark_for_open(ANOTHER);
        assert!(!fails(&losses, ANOTHER, &mut mark));
    }
}

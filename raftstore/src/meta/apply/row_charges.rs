//! Charges projects for the rows of their names and extents.
//!
//! A *project* is a directory tree whose use is counted and limited, such as a volume. Every node stores all
//! metadata, so empty files and tiny extents must count for the quota, too. Each name and each extent is
//! therefore charged as a number of bytes, about the size of its rows.
//!
//! A directory that becomes a project can have more extents than one log entry may read. So its files are
//! only listed ([`Table::UncountedFile`]), each with the offset up to which it is counted, and the leader
//! counts their extents in the background: a [`Recount`]. The names are charged while the inodes join the
//! project. A recount from before feature level 8 has no list, and reads the whole tables of names and
//! extents in the order of their keys.
//!
//! Applications go on meanwhile. An operation charges or refunds only rows that the recount has passed, and
//! the recount charges what it finds when it gets there. Each step of the recount stores its position in the
//! same log entry as its charges. So each row counts exactly once, even if the leader changes or proposes a
//! step twice. Nothing is charged while a node runs an operation before its commit (`speculative`), because
//! the log entry runs it again.

use std::ops::{Bound, Range};

use crate::kv::{Pair, prefix_range};
use crate::meta::keys::{self, Counter, Table};
use crate::meta::volume_tables::Recount;
use crate::meta::*;

use super::step::{Fail, Step, signed};

/// Most unfinished recounts.
const RECOUNTS_MAX: usize = VOLUMES_MAX;

/// The charge for the row of a name or an extent.
fn row_bytes(key: &[u8]) -> i64 {
    signed(name_in(key).map_or(EXTENT_CHARGE_BYTES, name_charge_bytes))
}

/// The name in the key of a directory entry. `None` for the key of an extent.
fn name_in(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(&[Table::EntryByName as u8])?
        .get(size_of::<Ino>()..)
}

impl Step<'_, '_> {
    /// The unfinished recounts. An operation reads them once.
    pub(super) fn recounts(&mut self) -> Result<&[Recount], Fail> {
        if self.recounts.is_none() {
            self.recounts = Some(volume_tables::recounts(self.txn)?);
        }
        Ok(self.recounts.as_deref().unwrap_or_default())
    }

    /// As [`Step::charge_row`], for an entry of `directory`. If the directory is still becoming a project (an
    /// adoption), and that walk has not reached the entry, the walk will charge it.
    pub(super) fn charge_name(
        &mut self,
        directory: Ino,
        name: &[u8],
        cookie: u64,
        rows: i64,
    ) -> Result<(), Fail> {
        let project = self.edit(directory)?.project;
        if self.context.speculative
            || (self.is_adopting(project)?
                && volume_tables::awaits_adoption(self.txn, project, directory, cookie)?)
        {
            return Ok(());
        }
        self.charge_row(project, &keys::entry_by_name(directory, name), rows)
    }

    /// Charges `project` for the row of a name or an extent. `rows` is 1 for a new row, and -1 for a deleted
    /// one.
    pub(super) fn charge_row(&mut self, project: ProjectId, key: &[u8], rows: i64) -> Result<(), Fail> {
        if project == NO_PROJECT || self.context.speculative || self.context.level < CHARGED_ROWS_LEVEL {
            return Ok(());
        }

        // Loads the list. It is then borrowed as a field, so that the transaction can be borrowed beside it.
        self.recounts()?;
        let recounts = self.recounts.as_deref().unwrap_or_default();
        if !volume_tables::awaits_recount(self.txn, recounts, project, key)? {
            let names = name_in(key).map_or(0, |_| rows);
            self.projects.charge_rows(project, names, rows * row_bytes(key));
        }
        Ok(())
    }

    /// Begins a recount of projects that were never charged for their rows.
    pub(super) fn begin_recount(&mut self, projects: Range<ProjectId>) -> Result<(), Fail> {
        let mut recounts = volume_tables::recounts(self.txn)?;
        if recounts.len() >= RECOUNTS_MAX {
            return Err(Refusal::Busy.into());
        }
        let next_key = if self.context.level >= BOUNDED_WALKS_LEVEL {
            keys::uncounted_file(projects.start, 0)
        } else {
            keys::table(Table::EntryByName)
        };
        recounts.push(Recount { projects, next_key });
        self.put_recounts(recounts)
    }

    /// Lists a file whose project has not paid for the extents that end after `counted`.
    pub(super) fn put_uncounted(&mut self, project: ProjectId, ino: Ino, counted: u64) -> Result<(), Fail> {
        self.txn.put(
            keys::uncounted_file(project, ino).into(),
            value::encode(&counted)?,
        );
        Ok(())
    }

    pub(super) fn put_recounts(&mut self, recounts: Vec<Recount>) -> Result<(), Fail> {
        let key = keys::counter(Counter::Recounts).into();
        if recounts.is_empty() {
            self.txn.delete(key);
        } else {
            self.txn.put(key, value::encode(&recounts)?);
        }
        self.recounts = Some(recounts);
        Ok(())
    }
}

/// Begins the recount of all projects, when the cluster reaches [`CHARGED_ROWS_LEVEL`].
pub(super) fn recount_all(step: &mut Step<'_, '_>) -> Result<(), Fail> {
    match tables::counter(step.txn, Counter::NextProject)? {
        Some(next) => step.begin_recount(1..ProjectId::try_from(next).unwrap_or(ProjectId::MAX)),
        None => Ok(()),
    }
}

/// Continues the oldest recount for up to `rows_max` rows. Skips those of running adoptions, whose lists
/// still grow.
pub(super) fn recount(step: &mut Step<'_, '_>, rows_max: u32) -> Result<Reply, Fail> {
    let mut recounts = volume_tables::recounts(step.txn)?;
    let Some((at, recount)) = recounts
        .iter_mut()
        .enumerate()
        .find(|(_, recount)| !recount.is_adoption())
    else {
        return Ok(Reply::Done);
    };

    // The rows exist already, even if they exceed a limit.
    step.context.enforces_limits = false;
    let rows_max = usize::try_from(rows_max.min(RECOUNT_ROWS_MAX)).unwrap_or(0);
    let next_key = if recount.has_list() {
        count_listed_files(step, recount, rows_max)?
    } else {
        count_tables(step, recount, rows_max)?
    };
    match next_key {
        Some(key) => recount.next_key = key,
        None => drop(recounts.remove(at)),
    }
    step.put_recounts(recounts)?;
    Ok(Reply::Done)
}

/// Charges the extents of the listed files, and takes each complete file from the list. Returns the key at
/// which to continue, or `None` at the end.
fn count_listed_files(
    step: &mut Step<'_, '_>,
    recount: &Recount,
    mut rows_left: usize,
) -> Result<Option<Vec<u8>>, Fail> {
    let project = recount.projects.start;
    let list = keys::of_project(Table::UncountedFile, project);
    let range = (Bound::Included(recount.next_key.clone()), prefix_range(&list).1);
    // Each file costs at least one row. So with one more file than `rows_left`, the loop can only reach its
    // end if the list has ended.
    let files: Vec<Pair> = step
        .txn
        .scan(range, false)
        .take(rows_left + 1)
        .collect::<Result<_, _>>()?;
    for (key, coded) in files {
        let ino = tables::number("an uncounted file", &key, list.len())?;
        let counted = value::decode("an uncounted file", &coded)?;
        // These are the extents that end after `counted`. Operations use the same test (`awaits_recount`), so
        // an extent that a write has since put across that offset is charged only here.
        let extents = tables::extents(step.txn, ino, counted, u64::MAX, rows_left)?;
        step.projects
            .charge_rows(project, 0, signed(extents.len() * EXTENT_CHARGE_BYTES));
        if extents.len() == rows_left {
            step.put_uncounted(project, ino, extents.last().map_or(counted, Extent::end))?;
            return Ok(Some(key.to_vec()));
        }
        rows_left -= extents.len() + 1;
        step.txn.delete(key);
    }
    Ok(None)
}

/// For a recount without a list: charges the next rows of the table of names, and then those of the table of
/// extents. Returns the key at which to continue, or `None` at the end.
fn count_tables(
    step: &mut Step<'_, '_>,
    recount: &Recount,
    rows_max: usize,
) -> Result<Option<Vec<u8>>, Fail> {
    let extents = keys::table(Table::Extent);
    let is_at_names = recount.next_key < extents;
    let table = if is_at_names {
        Table::EntryByName
    } else {
        Table::Extent
    };
    let (_, end) = prefix_range(&keys::table(table));
    let scan = step
        .txn
        .scan((Bound::Included(recount.next_key.clone()), end), false);
    // The additional row is the one at which the next log entry continues.
    let rows: Vec<Pair> = scan.take(rows_max + 1).collect::<Result<_, _>>()?;
    for (key, _) in rows.iter().take(rows_max) {
        let inode = step.find(tables::number("a name or an extent", key, 1)?)?;
        if let Some(inode) = inode.filter(|inode| recount.projects.contains(&inode.project)) {
            step.projects.charge_rows(inode.project, 0, row_bytes(key));
        }
    }
    let next_key = rows.get(rows_max).map(|(key, _)| key.to_vec());
    Ok(next_key.or(is_at_names.then_some(extents)))
}

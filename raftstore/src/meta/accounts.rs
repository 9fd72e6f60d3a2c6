//! Checks the accounts of space against the rows that they count. Only tests and the simulation run this.
//!
//! `df` and quotas cannot walk the tree, so `apply` keeps running totals: for each file, for each *project*
//! (a volume or a directory with a quota) and for the cluster. A forgotten update would stay unnoticed and
//! add up. So after changes of the store, this module reads all inodes, extents, names and extended
//! attributes, sums them up again, and compares. [`SpaceAccounts`] lists the rules.
//!
//! Besides file data, a project is *charged* for its names, extents, extended attributes and symlink targets.
//! A *reservation* counts the bytes that a file has allocated and not written.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::keys::{self, Counter, Table};
use super::tables::{number, prefixed};
use super::volume_tables::Recount;
use super::*;
use crate::invariants::{BrokenInvariant, Invariants, require};
use crate::kv::{KvError, Read};

const FILES: &str = "A file's allocated bytes are the sum of its extents.";
const CLUSTER: &str = "The cluster's use is the sum of all inodes.";
const PROJECTS: &str = "A project's use is the sum of its inodes and of the charges for their rows.";
const RESERVATIONS: &str = "A file outside of snapshots reserves exactly its unwritten bytes.";
const RESERVED: &str = "The cluster's reserved bytes are the sum of all reservations.";

/// The counts of the replicated state on which `df` and quotas rest.
///
/// # Invariants
/// - A file's allocated bytes are the sum of its extents.
/// - The cluster's use is the sum of all inodes.
/// - A project's use is the sum of its inodes and of the charges for their rows.
/// - A file outside of snapshots reserves exactly its unwritten bytes.
/// - The cluster's reserved bytes are the sum of all reservations.
///
/// Rows that are older than their project, or than the feature level that counts them, are added to the
/// accounts in the background: by a row scan, a recount or an adoption. These are passes of the leader that
/// take many log entries, and store their position. Such a row counts only once its pass has gone by.
pub(super) struct SpaceAccounts {
    kv: Arc<dyn Read>,
    /// The rows that the last check has read. The engine does not count its rows.
    rows: Cell<usize>,
}

impl SpaceAccounts {
    /// `kv` must not change during a check.
    pub(super) fn new(kv: Arc<dyn Read>) -> Self {
        let rows = Cell::new(0);
        Self { kv, rows }
    }
}

impl Invariants for SpaceAccounts {
    fn check(&self) -> Result<(), BrokenInvariant> {
        // The store reports a failed engine or a damaged row by itself.
        let Ok(tally) = SpaceTally::read(&*self.kv) else {
            return Ok(());
        };

        self.rows.set(tally.rows);
        tally.check()
    }

    fn parts(&self) -> usize {
        self.rows.get()
    }
}

/// The stored counts of an inode (`allocated_bytes` and `reserved_bytes`), beside the sums of its rows.
#[derive(Debug, Default)]
struct InodeTally {
    project: ProjectId,
    allocated_bytes: u64,
    reserved_bytes: u64,
    extent_bytes: u64,
    unwritten_bytes: u64,
    /// Its link target and extended attributes.
    attribute_bytes: u64,
    /// The charges for its extents, or for the names in it.
    row_bytes: u64,
}

/// The stored accounts, and the sums of the rows that they count.
pub(super) struct SpaceTally {
    inodes: BTreeMap<Ino, InodeTally>,
    projects: BTreeMap<ProjectId, Project>,
    usage: Usage,
    reserved_bytes: u64,
    /// The sum of all reservations, also of those whose file is gone.
    reservation_bytes: u64,
    /// A reservation whose file is gone.
    stray_reservation: Option<Ino>,
    /// Inodes from this number on are charged for their extended attributes and symlink targets.
    first_charged: Option<Ino>,
    rows: usize,
}

impl SpaceTally {
    pub(super) fn read(kv: &dyn Read) -> Result<Self, KvError> {
        let projects = volume_tables::projects(kv)?;
        let mut tally = Self {
            inodes: BTreeMap::new(),
            rows: projects.len(),
            projects: projects
                .into_iter()
                .map(|project| (project.id, project))
                .collect(),
            usage: tables::usage(kv)?,
            reserved_bytes: tables::reserved_bytes(kv)?,
            reservation_bytes: 0,
            stray_reservation: None,
            first_charged: tables::counter(kv, Counter::FirstCharged)?,
        };
        let level = tables::feature_level(kv)?;
        let recounts = volume_tables::recounts(kv)?;

        tally.read_inodes(kv)?;
        tally.read_extents(kv, level, &recounts)?;
        tally.read_reservations(kv)?;
        if !tally.projects.is_empty() {
            tally.read_attributes(kv)?;
        }

        if !tally.projects.is_empty() && level >= CHARGED_ROWS_LEVEL {
            tally.read_names(kv, &recounts)?;
        }
        Ok(tally)
    }

    /// The tally of the inode with which a row's key begins.
    fn tally_of(&mut self, key: &[u8]) -> Result<Option<&mut InodeTally>, KvError> {
        self.rows += 1;
        Ok(self.inodes.get_mut(&number("a row of an inode", key, 1)?))
    }

    fn read_inodes(&mut self, kv: &dyn Read) -> Result<(), KvError> {
        for pair in prefixed(kv, &keys::table(Table::Inode)) {
            let inode = value::decode_inode(&pair?.1)?;
            let tally = InodeTally {
                project: inode.project,
                allocated_bytes: inode.allocated_bytes,
                attribute_bytes: inode.target.len() as u64,
                ..InodeTally::default()
            };
            self.inodes.insert(inode.ino, tally);
            self.rows += 1;
        }
        Ok(())
    }

    fn read_extents(&mut self, kv: &dyn Read, level: u32, recounts: &[Recount]) -> Result<(), KvError> {
        let scan = history::row_scan(kv, history::RESERVATIONS_SCAN)?;
        for pair in prefixed(kv, &keys::table(Table::Extent)) {
            let (key, coded) = pair?;
            let extent: tables::ExtentValue = value::decode("an extent", &coded)?;
            let Some(file) = self.tally_of(&key)? else {
                continue;
            };
            file.extent_bytes = file.extent_bytes.saturating_add(extent.len);

            // After an upgrade, a scan is still adding old extents to the reservations.
            let is_scanned = scan.as_ref().is_none_or(|scan| key < scan.next_key);
            if extent.source == Source::Zero && level >= RESERVATIONS_LEVEL && is_scanned {
                file.unwritten_bytes = file.unwritten_bytes.saturating_add(extent.len);
            }

            if level >= CHARGED_ROWS_LEVEL
                && !volume_tables::awaits_recount(kv, recounts, file.project, &key)?
            {
                file.row_bytes += EXTENT_CHARGE_BYTES as u64;
            }
        }
        Ok(())
    }

    fn read_reservations(&mut self, kv: &dyn Read) -> Result<(), KvError> {
        for pair in prefixed(kv, &keys::table(Table::Reservation)) {
            let (key, coded) = pair?;
            let bytes: u64 = value::decode("a reservation", &coded)?;
            self.reservation_bytes = self.reservation_bytes.saturating_add(bytes);
            match self.tally_of(&key)? {
                Some(file) => file.reserved_bytes = bytes,
                None => self.stray_reservation = keys::u64_at(&key, 1),
            }
        }
        Ok(())
    }

    fn read_attributes(&mut self, kv: &dyn Read) -> Result<(), KvError> {
        for pair in prefixed(kv, &keys::table(Table::Xattr)) {
            let (key, coded) = pair?;
            if let Some(inode) = self.tally_of(&key)? {
                inode.attribute_bytes += tables::xattr_row_bytes(&key, &coded) as u64;
            }
        }
        Ok(())
    }

    fn read_names(&mut self, kv: &dyn Read, recounts: &[Recount]) -> Result<(), KvError> {
        // In an adoption, a large directory is becoming a project. A name counts once that walk has read it.
        let is_adopting = tables::any(kv, &keys::table(Table::UnreadDirectory))?;
        for pair in prefixed(kv, &keys::table(Table::EntryByName)) {
            let (key, coded) = pair?;
            let Some(directory) = self.tally_of(&key)? else {
                continue;
            };

            if is_adopting {
                let entry: Dirent = value::decode("an entry", &coded)?;
                let ino = number("an entry", &key, 1)?;
                if volume_tables::awaits_adoption(kv, directory.project, ino, entry.cookie)? {
                    continue;
                }
            }

            if !volume_tables::awaits_recount(kv, recounts, directory.project, &key)? {
                // The name follows the table's byte and the directory's number.
                directory.row_bytes += name_charge_bytes(&key[9..]) as u64;
            }
        }
        Ok(())
    }

    /// The charges for names and extents that the use of a project must contain.
    #[cfg(test)]
    pub(super) fn row_bytes_of(&self, project: ProjectId) -> u64 {
        let inodes = self.inodes.values().filter(|inode| inode.project == project);
        inodes.map(|inode| inode.row_bytes).sum()
    }

    pub(super) fn check(&self) -> Result<(), BrokenInvariant> {
        self.check_files()?;
        self.check_projects()?;
        self.check_reservations()
    }

    fn check_files(&self) -> Result<(), BrokenInvariant> {
        let mut sum = Usage::default();
        for (ino, inode) in &self.inodes {
            require(inode.allocated_bytes == inode.extent_bytes, FILES, (ino, inode))?;
            add_inode(&mut sum, inode.allocated_bytes);
        }
        require(self.usage == sum, CLUSTER, (self.usage, sum))
    }

    fn check_projects(&self) -> Result<(), BrokenInvariant> {
        let mut sums = BTreeMap::<ProjectId, Usage>::new();
        for (ino, inode) in &self.inodes {
            if inode.project == NO_PROJECT {
                continue;
            }

            let mut bytes = inode.allocated_bytes.saturating_add(inode.row_bytes);
            if self.first_charged.is_some_and(|first| *ino >= first) {
                bytes = bytes.saturating_add(inode.attribute_bytes);
            }
            add_inode(sums.entry(inode.project).or_default(), bytes);
        }

        for project in self.projects.values() {
            // A dissolving project is becoming a plain directory again, and no longer counts its inodes.
            if project.kind == ProjectKind::Dissolving {
                sums.remove(&project.id);
            } else if history::split_ino(project.root).is_none() {
                // This skips the snapshots that only show their volume's rows, whose inode numbers
                // `split_ino` recognises. They have no inodes of their own to sum up.
                let sum = sums.remove(&project.id).unwrap_or_default();
                require(project.usage == sum, PROJECTS, (project, sum))?;
            }
        }
        // What is left belongs to inodes whose project has no record.
        require(sums.is_empty(), PROJECTS, &sums)
    }

    fn check_reservations(&self) -> Result<(), BrokenInvariant> {
        for (ino, file) in &self.inodes {
            let holds = match self.projects.get(&file.project).map(|project| project.kind) {
                Some(ProjectKind::Snapshot) => file.reserved_bytes == 0,
                // The removed tree may have been a snapshot, whose files reserve nothing.
                Some(ProjectKind::Removed | ProjectKind::Replaced) => {
                    file.reserved_bytes <= file.unwritten_bytes
                }
                _ => file.reserved_bytes == file.unwritten_bytes,
            };
            require(holds, RESERVATIONS, (ino, file))?;
        }

        require(
            self.stray_reservation.is_none(),
            RESERVATIONS,
            self.stray_reservation,
        )?;

        let totals = (self.reserved_bytes, self.reservation_bytes);
        require(self.reserved_bytes == self.reservation_bytes, RESERVED, totals)
    }
}

fn add_inode(usage: &mut Usage, bytes: u64) {
    usage.inodes += 1;
    usage.allocated_bytes = usage.allocated_bytes.saturating_add(bytes);
}

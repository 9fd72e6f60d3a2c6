//! The files and directories of the simulated disk of crash tests, and what a power cut does to them.
//!
//! Each has a durable state, a current state that the running system sees, and a list of the unsynced changes
//! between the two. A sync applies that list to the durable state. A power cut (`crashed`) applies a random
//! part of it: a later change can survive without an earlier one, and a write can be torn into sectors. What
//! was durable before is changed only by those surviving changes. So a test finds a missing sync, while code
//! that syncs correctly never loses what it was promised. The model does not tear a sector, and does not harm
//! bytes next to a write.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;

use super::pages::SimContents;

/// A torn write keeps or loses whole sectors of this size.
const SECTOR_BYTES: usize = 512;

/// How much of the unsynced changes survives a power cut.
#[derive(Debug, Clone, Copy)]
pub(super) enum Survival {
    None,
    All,
    /// Each change survives with this probability. In a torn write, each sector does.
    Some(f64),
}

impl Survival {
    /// Picks `None` and `All` more often than chance would, so that tests cover them.
    pub(super) fn pick(rng: &mut impl RngExt) -> Self {
        match rng.random_range(0..8_u32) {
            0 => Self::None,
            1 => Self::All,
            _ => Self::Some(rng.random_range(0.05..0.95)),
        }
    }

    pub(super) fn keeps(self, rng: &mut impl RngExt) -> bool {
        match self {
            Self::None => false,
            Self::All => true,
            Self::Some(probability) => rng.random_bool(probability),
        }
    }
}

/// A change of a file's contents that is not on the device yet.
#[derive(Debug, Clone)]
enum ContentChange {
    Write { offset: u64, data: Vec<u8> },
    SetLen(u64),
}

/// A regular file.
#[derive(Debug, Clone, Default)]
pub(super) struct SimInode {
    /// Contents that survive any power cut.
    durable: SimContents,
    /// Contents that the running system sees.
    pub(super) current: SimContents,
    /// Changes since the last sync, in order.
    unsynced: Vec<ContentChange>,
}

impl SimInode {
    pub(super) fn write(&mut self, data: &[u8], offset: u64) {
        self.current.write(data, offset);
        self.unsynced.push(ContentChange::Write {
            offset,
            data: data.to_vec(),
        });
    }

    pub(super) fn set_len(&mut self, len: u64) {
        self.current.set_len(len);
        self.unsynced.push(ContentChange::SetLen(len));
    }

    /// Applies the unsynced changes to the durable contents. Copying `current` would be wrong after
    /// [`SimInode::lose_unsynced`], because it would make the lost bytes durable.
    pub(super) fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            match change {
                ContentChange::Write { offset, data } => self.durable.write(&data, offset),
                ContentChange::SetLen(len) => self.durable.set_len(len),
            }
        }
    }

    /// Simulates a failed fsync on Linux: the kernel treats the bytes as clean. So they stay readable, but
    /// never reach the device.
    pub(super) fn lose_unsynced(&mut self) {
        self.unsynced.clear();
    }

    /// Overwrites bytes on the device and in the cache, as damage would. Returns `false` past the end of the
    /// file.
    pub(super) fn corrupt(&mut self, data: &[u8], offset: u64) -> bool {
        if offset.saturating_add(data.len() as u64) > self.current.len() {
            return false;
        }
        self.current.write(data, offset);
        if offset.saturating_add(data.len() as u64) <= self.durable.len() {
            self.durable.write(data, offset);
        }
        true
    }

    /// Returns the file as a power cut may leave it. Each sector has its durable contents, or those after any
    /// later write. Adds the number of lost bytes to `lost_bytes`.
    pub(super) fn crashed(&self, survival: Survival, rng: &mut impl RngExt, lost_bytes: &mut u64) -> Self {
        let mut durable = self.durable.clone();
        for change in &self.unsynced {
            match change {
                ContentChange::SetLen(len) => {
                    if survival.keeps(rng) {
                        durable.set_len(*len);
                    }
                }
                ContentChange::Write { offset, data } => {
                    let kept_bytes = tear(&mut durable, data, *offset, survival, rng);
                    *lost_bytes += (data.len() - kept_bytes) as u64;
                }
            }
        }
        Self {
            current: durable.clone(),
            durable,
            unsynced: Vec::new(),
        }
    }
}

/// Applies what a power cut leaves of one write, and returns the number of bytes that survive.
fn tear(
    target: &mut SimContents,
    data: &[u8],
    offset: u64,
    survival: Survival,
    rng: &mut impl RngExt,
) -> usize {
    // Half of the writes survive or vanish as a whole. The others are decided sector by sector.
    if rng.random_bool(0.5) {
        if survival.keeps(rng) {
            target.write(data, offset);
            return data.len();
        }
        return 0;
    }

    let mut done = 0;
    let mut kept_bytes = 0;
    while done < data.len() {
        let at = offset + done as u64;
        let in_sector = SECTOR_BYTES - (at % SECTOR_BYTES as u64) as usize;
        let take = in_sector.min(data.len() - done);
        if survival.keeps(rng) {
            target.write(&data[done..done + take], at);
            kept_bytes += take;
        }
        done += take;
    }
    kept_bytes
}

/// A change of names in a directory that is not on the device yet.
#[derive(Debug, Clone)]
pub(super) struct NameChange {
    /// The changes of one rename, in one directory or two, have the same number. They survive together or not
    /// at all.
    pub(super) group: u64,
    pub(super) name: String,
    /// The name's new inode, or `None` if the name was removed.
    pub(super) inode: Option<u64>,
}

/// A directory: its names, each with an inode number.
#[derive(Debug, Clone, Default)]
pub(super) struct SimDir {
    durable: BTreeMap<String, u64>,
    pub(super) current: BTreeMap<String, u64>,
    unsynced: Vec<NameChange>,
}

impl SimDir {
    pub(super) fn change(&mut self, group: u64, name: &str, inode: Option<u64>) {
        set(&mut self.current, name, inode);
        self.unsynced.push(NameChange {
            group,
            name: name.to_owned(),
            inode,
        });
    }

    /// Makes all changes durable, and returns their groups.
    pub(super) fn sync(&mut self) -> BTreeSet<u64> {
        let mut groups = BTreeSet::new();
        for change in self.unsynced.drain(..) {
            set(&mut self.durable, &change.name, change.inode);
            groups.insert(change.group);
        }
        groups
    }

    /// Makes the changes of `groups` durable. They belong to renames whose other directory was synced.
    pub(super) fn sync_groups(&mut self, groups: &BTreeSet<u64>) {
        for change in &self.unsynced {
            if groups.contains(&change.group) {
                set(&mut self.durable, &change.name, change.inode);
            }
        }
        self.unsynced.retain(|change| !groups.contains(&change.group));
    }

    /// Simulates a failed sync: the changes stay visible, but never become durable.
    pub(super) fn lose_unsynced(&mut self) {
        self.unsynced.clear();
    }

    /// Groups of the unsynced changes.
    pub(super) fn unsynced_groups(&self) -> impl Iterator<Item = u64> + '_ {
        self.unsynced.iter().map(|change| change.group)
    }

    /// Returns the directory after a power cut. Of its unsynced changes, it keeps the groups in `survived`.
    pub(super) fn crashed(&self, survived: &BTreeSet<u64>) -> Self {
        let mut durable = self.durable.clone();
        for change in self
            .unsynced
            .iter()
            .filter(|change| survived.contains(&change.group))
        {
            set(&mut durable, &change.name, change.inode);
        }
        Self {
            current: durable.clone(),
            durable,
            unsynced: Vec::new(),
        }
    }
}

fn set(names: &mut BTreeMap<String, u64>, name: &str, inode: Option<u64>) {
    match inode {
        Some(inode) => names.insert(name.to_owned(), inode),
        None => names.remove(name),
    };
}

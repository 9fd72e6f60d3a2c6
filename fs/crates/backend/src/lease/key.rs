//! Names the subject of a lease with one `u64`.
//!
//! A *lease* is the leader's permission to read or change something without asking the cluster. It covers an
//! inode, a range of inodes, a project (a directory tree whose use is counted, such as a volume), or the link
//! from a directory to its parent (a *rename lease*). Each kind has its own interval of numbers:
//!
//! | numbers | subject |
//! |---|---|
//! | below 2^63 - 2^39 | the inode with this number |
//! | 2^38 numbers from 2^63 - 2^39 on | the rename lease of a directory |
//! | the last 2^32 numbers below 2^63 | a project |
//! | from 2^63 on | a range: the top bit, and the number of its first inode divided by 4,096 |
//!
//! No inode reaches the other intervals. An inode number has 39 bits, and an inode in a snapshot has the
//! snapshot's number in the 24 bits above them. `raftstore` never gives out the last of these snapshot
//! numbers (`OUTSIDE_NUMBERS`), so the last 2^39 numbers below 2^63 are free.
//!
//! The leader's table tells only ranges from other keys. It treats projects and rename leases like inodes, so
//! even a leader whose release does not know these kinds grants and recalls them correctly.
//!
//! Messages between nodes, and the mount log that a daemon leaves to its successor, contain these numbers, so
//! they must never change.

use std::fmt;
use std::ops::RangeInclusive;

use raftstore::meta::{Ino, ProjectId};
use serde::{Deserialize, Serialize};

/// This bit is set in the number of a range, and never in that of an inode.
const RANGE_BIT: u64 = 1 << 63;
/// The inodes of a range differ only in this number of low bits. So a range has 4,096 inodes, as many numbers
/// as a node reserves at a time for its new files.
const RANGE_SIZE_BITS: u32 = 12;
/// Projects have the last numbers below those of ranges.
const FIRST_PROJECT_NUMBER: u64 = RANGE_BIT - (1 << ProjectId::BITS);
/// The key of a rename lease has this many low bits of the directory's number. Directories that differ only
/// above them share one lease, which can cause a needless recall, but never misses a conflict.
const RENAME_BITS: u32 = 38;
/// The first of the 2^39 numbers that no inode has. Rename leases take the lower half of them, and projects
/// the end of the upper half.
const FIRST_RENAME_NUMBER: u64 = RANGE_BIT - (2 << RENAME_BITS);

/// Names a lease. Messages and the mount log have its number, and tables sort by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeaseKey(u64);

/// The meaning of a [`LeaseKey`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseSubject {
    /// The attributes and the contents of an inode, and the names in it.
    Inode(Ino),
    /// The attributes of inodes with consecutive numbers, which were usually created together.
    Range { first: Ino, last: Ino },
    /// Which inodes belong to a project, and whether applications may change them. Files outside of all volumes and quotas
    /// count as one project.
    ///
    /// A node needs the shared lease to acknowledge a change in the project. A command that removes the project, or takes
    /// inodes out of it, needs the exclusive one.
    Project(ProjectId),
    /// Which parent a directory has. A node that moves a directory needs its exclusive rename lease, and the
    /// shared ones of the new parent and of all directories above it. So two nodes cannot move directories
    /// into each other, and form a loop.
    Rename,
}

impl LeaseKey {
    #[must_use]
    pub const fn of_inode(ino: Ino) -> Self {
        Self(ino)
    }

    #[must_use]
    pub fn of_project(project: ProjectId) -> Self {
        Self(FIRST_PROJECT_NUMBER + u64::from(project))
    }

    /// The key of the rename lease of `directory`.
    #[must_use]
    pub const fn of_rename(directory: Ino) -> Self {
        Self(FIRST_RENAME_NUMBER + directory % (1 << RENAME_BITS))
    }

    /// The inverse of [`LeaseKey::number`].
    #[must_use]
    pub const fn from_number(number: u64) -> Self {
        Self(number)
    }

    #[must_use]
    pub const fn number(self) -> u64 {
        self.0
    }

    #[must_use]
    pub const fn subject(self) -> LeaseSubject {
        if self.is_range() {
            // The inverse of `range`. The shift pushes `RANGE_BIT` out.
            let first = (self.0 << RANGE_SIZE_BITS) & !RANGE_BIT;
            let last = first | ((1 << RANGE_SIZE_BITS) - 1);
            LeaseSubject::Range { first, last }
        } else if self.0 >= FIRST_PROJECT_NUMBER {
            LeaseSubject::Project((self.0 - FIRST_PROJECT_NUMBER) as ProjectId)
        } else if self.0 >= FIRST_RENAME_NUMBER {
            LeaseSubject::Rename
        } else {
            LeaseSubject::Inode(self.0)
        }
    }

    /// The inode that this key names. `None` for a range, a project or a rename lease.
    #[must_use]
    pub const fn ino(self) -> Option<Ino> {
        match self.subject() {
            LeaseSubject::Inode(ino) => Some(ino),
            _ => None,
        }
    }

    #[must_use]
    pub const fn is_range(self) -> bool {
        self.0 & RANGE_BIT != 0
    }

    /// The range that contains this key. A range returns itself. For a project or a rename lease, the result
    /// is a range without inodes, which no node requests.
    #[must_use]
    pub const fn range(self) -> Self {
        if self.is_range() {
            self
        } else {
            Self(RANGE_BIT | self.0 >> RANGE_SIZE_BITS)
        }
    }

    /// The keys in a range. Any other key has only itself.
    #[must_use]
    pub const fn members(self) -> RangeInclusive<Self> {
        match self.subject() {
            LeaseSubject::Range { first, last } => Self(first)..=Self(last),
            _ => self..=self,
        }
    }
}

impl fmt::Display for LeaseKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.subject() {
            LeaseSubject::Inode(ino) => write!(f, "inode {ino}"),
            LeaseSubject::Range { first, last } => write!(f, "inodes {first} to {last}"),
            LeaseSubject::Project(_) => f.write_str("a volume"),
            LeaseSubject::Rename => f.write_str("the place of a directory"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_the_inodes_that_have_it() {
        for ino in [0, 1, 4095, 4096, 70_000, FIRST_RENAME_NUMBER - 1] {
            let key = LeaseKey::of_inode(ino);
            let (range, members) = (key.range(), key.range().members());
            assert_eq!((key.ino(), range.ino()), (Some(ino), None));
            assert!(members.contains(&key), "{key} in {range}");
            assert_eq!((members.start().range(), members.end().range()), (range, range));
            assert_eq!(members.end().number() - members.start().number(), 4095);
            assert_eq!((key.members(), range.range()), (key..=key, range));
        }
    }

    #[test]
    fn a_project_is_neither_an_inode_nor_a_range() {
        for project in [0, 1, ProjectId::MAX] {
            assert_eq!(
                LeaseKey::of_project(project).subject(),
                LeaseSubject::Project(project)
            );
        }
    }

    #[test]
    fn each_directory_has_a_rename_lease() {
        for ino in [0, 2, (1 << RENAME_BITS) - 1, 1 << RENAME_BITS, Ino::MAX] {
            assert_eq!(LeaseKey::of_rename(ino).subject(), LeaseSubject::Rename);
        }
    }

    #[test]
    fn the_numbers_are_those_of_earlier_releases() {
        let keys = [
            LeaseKey::of_inode(4097),
            LeaseKey::of_inode(4097).range(),
            LeaseKey::of_project(2),
        ];
        assert_eq!(
            keys.map(LeaseKey::number),
            [4097, 0x8000_0000_0000_0001, 0x7fff_ffff_0000_0002]
        );
        for key in keys {
            assert_eq!(postcard::to_vec(&key), postcard::to_vec(&key.number()));
        }
    }
}

//! What a lease covers: an inode, a range of inodes, a project, or a directory's parent (a rename lease).

use std::fmt;
use std::ops::RangeInclusive;

use raftstore::meta::{Ino, ProjectId};
use serde::{Deserialize, Serialize};

/// This bit is set in the number of a range, and never in that of an inode.
const RANGE_BIT: u64 = 1 << 63;
/// The inodes of a range differ only in this number of low bits. So a range has 4,096 inodes, as many as a
/// node reserves at a time.
const RANGE_SIZE_BITS: u32 = 12;
/// Projects have the last numbers below those of ranges. No inode reaches them, so the leader needs no rule for projects,
/// whatever its version.
const FIRST_PROJECT_NUMBER: u64 = RANGE_BIT - (1 << ProjectId::BITS);
/// Directories whose numbers differ only above these bits share their rename lease.
const RENAME_BITS: u32 = 38;
/// Rename leases have numbers that the inodes of the last snapshot would have, but no snapshot gets that number.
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
    /// Which parent a directory has. A move needs the exclusive lease, and shared ones of all directories above its target.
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

    /// `None` for all other subjects.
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

    /// The range that contains this key. A range returns itself.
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

//! Leases for the attributes of a whole range of inodes.
//!
//! Inodes that were created together have consecutive numbers. A range of them has its own number. Wherever a
//! lease names an inode, it can also name a range.

use std::ops::RangeInclusive;

use raftstore::meta::Ino;

/// This bit is set in the number of a range, and never in that of an inode.
const RANGE_BIT: Ino = 1 << 63;
/// The inodes of a range differ only in this number of low bits. So a range has 4,096 inodes, as many as a
/// node reserves at a time.
const RANGE_SIZE_BITS: u32 = 12;

/// The range that contains this inode. A range returns itself.
#[must_use]
pub const fn range_of(ino: Ino) -> Ino {
    if is_range(ino) {
        ino
    } else {
        RANGE_BIT | ino >> RANGE_SIZE_BITS
    }
}

/// Whether this is the number of a range, and not of an inode.
#[must_use]
pub const fn is_range(ino: Ino) -> bool {
    ino & RANGE_BIT != 0
}

/// The inodes of a range. For an inode, only itself.
#[must_use]
pub const fn inodes_of(ino: Ino) -> RangeInclusive<Ino> {
    if !is_range(ino) {
        return ino..=ino;
    }
    let first = (ino & !RANGE_BIT) << RANGE_SIZE_BITS & !RANGE_BIT;
    first..=first | ((1 << RANGE_SIZE_BITS) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_the_inodes_that_have_it() {
        for ino in [0, 1, 4095, 4096, 70_000, RANGE_BIT - 1] {
            let range = range_of(ino);
            assert!(is_range(range) && !is_range(ino));
            let inodes = inodes_of(range);
            assert!(
                inodes.contains(&ino) && !is_range(*inodes.end()),
                "{ino} in {inodes:?}"
            );
            assert_eq!(
                (range_of(*inodes.start()), range_of(*inodes.end())),
                (range, range)
            );
            assert_eq!(inodes.count(), 4096);
            assert_eq!((inodes_of(ino), range_of(range)), (ino..=ino, range));
        }
    }
}

//! A bounded map that forgets the inodes that were not used for long.
//!
//! It approximates LRU with two generations. Inserts and hits go to the newer one. When that is full, it
//! becomes the older one, and the entries of the previous older one are forgotten. So the map has at most
//! twice [`GENERATION_INODES_MAX`] entries. An inode can be in both generations, but `get` asks the newer one
//! first, and so never returns a replaced value.

use std::collections::HashMap;

use raftstore::meta::Ino;

/// The most entries that a `HashMap` with 4,096 slots takes without growing (7/8 of them).
const GENERATION_INODES_MAX: usize = 3584;

#[derive(Default)]
pub(super) struct RecentInodes<T> {
    newer: HashMap<Ino, T>,
    older: HashMap<Ino, T>,
}

impl<T: Copy> RecentInodes<T> {
    pub(super) fn get(&mut self, ino: Ino) -> Option<T> {
        self.newer.get(&ino).copied().or_else(|| {
            let value = *self.older.get(&ino)?;
            self.insert(ino, value);
            Some(value)
        })
    }

    pub(super) fn insert(&mut self, ino: Ino, value: T) {
        if self.newer.len() >= GENERATION_INODES_MAX {
            std::mem::swap(&mut self.newer, &mut self.older);
            self.newer.clear();
        }
        self.newer.insert(ino, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_file_outlasts_a_scan() {
        let mut recent = RecentInodes::default();
        for ino in 1..10_000 {
            recent.insert(ino, ino);
            assert_eq!(recent.get(1), Some(1));
        }
        assert_eq!(recent.get(2), None);
    }
}

//! Decides when to request a lease for a whole range of inodes.

use std::collections::HashMap;

use raftstore::meta::Ino;

use super::{LeaseKey, ToLeader};

/// Ranges whose requests are counted.
const RANGES_MAX: usize = 1024;
/// After this number of requests for single inodes, the node requests their range. After each attempt without
/// an answer, it waits for twice as many.
const MISSES_MIN: u32 = 4;

/// Counts requests for the attributes of single inodes.
#[derive(Debug, Default)]
pub(crate) struct RangeRequests {
    misses: HashMap<LeaseKey, u32>,
    /// The id and range of the last request. A late answer to an earlier request is ignored. If the leader
    /// recalls that range, this node answers that it does not hold it.
    last_request: Option<(u64, LeaseKey)>,
}

impl RangeRequests {
    /// Counts requests for these inodes. Returns the range that should be requested, too.
    pub(crate) fn note_misses(&mut self, inodes: &[Ino]) -> Option<LeaseKey> {
        let mut worth_it = None;
        for ino in inodes {
            let range = LeaseKey::of_inode(*ino).range();
            if self.misses.len() >= RANGES_MAX && !self.misses.contains_key(&range) {
                self.misses.clear();
            }
            let misses = self.misses.entry(range).or_default();
            *misses = misses.saturating_add(1);
            if *misses >= MISSES_MIN && misses.is_power_of_two() {
                worth_it = Some(range);
            }
        }
        worth_it
    }

    /// The message that requests a range.
    pub(crate) fn request(&mut self, id: u64, range: LeaseKey) -> ToLeader {
        self.last_request = Some((id, range));
        ToLeader::TryRange { id, range }
    }

    /// The leader has granted the request with this id. Returns its range, if it was the last one for a
    /// range.
    pub(crate) fn granted(&mut self, id: u64) -> Option<LeaseKey> {
        let (_, range) = self.last_request.take_if(|(last_id, _)| *last_id == id)?;
        self.misses.remove(&range);
        Some(range)
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::inode_key;

    #[test]
    fn a_range_is_asked_for_ever_more_seldom_until_it_is_granted() {
        let mut requests = RangeRequests::default();
        let asked = |requests: &mut RangeRequests| (1..=64).find(|_| requests.note_misses(&[7]).is_some());
        assert_eq!(asked(&mut requests), Some(4));
        assert_eq!(asked(&mut requests), Some(4));
        assert_eq!(asked(&mut requests), Some(8));
        assert_eq!(
            requests.note_misses(&[4096, 4097, 8, 4098, 4099]),
            Some(inode_key(4096).range())
        );
        let range = inode_key(7).range();
        assert_eq!(requests.request(3, range), ToLeader::TryRange { id: 3, range });
        assert_eq!(requests.granted(2), None);
        assert_eq!(requests.granted(3), Some(range));
        assert_eq!(requests.granted(3), None);
        assert_eq!(asked(&mut requests), Some(4));
    }
}

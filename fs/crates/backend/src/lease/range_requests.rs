//! Decides when a node requests one lease for the attributes of a whole range of 4,096 inodes.
//!
//! A node needs a *lease*, the leader's promise that no other node changes an inode, before it answers from
//! its own state. So an application that stats many files, as a backup does, would cost one request to the
//! leader for each. Files that were created together have neighbouring inode numbers, so one lease of their
//! range can replace many requests.
//!
//! `LeaseCache` reports each *miss*: an inode whose attributes no held lease covers. The node requests the
//! range at its 4th miss. The leader does not answer if another node may be writing in the range, so the node
//! tries again at the 8th miss, the 16th, and so on. No call waits for a range: it requests its own inode in
//! any case.
//!
//! So this file only saves requests, and cannot cause a stale read. The node uses a range only after its
//! grant, and the leader recalls it like any other lease.

use std::collections::HashMap;

use raftstore::meta::Ino;

use super::{LeaseKey, ToLeader};

/// Ranges whose misses are counted. One more range resets all counts.
const RANGES_MAX: usize = 1024;
/// The first request for a range follows this many misses, and a further one each higher power of two.
const MISSES_MIN: u32 = 4;

/// The misses of each range, and the request that awaits its grant.
#[derive(Debug, Default)]
pub(crate) struct RangeRequests {
    misses: HashMap<LeaseKey, u32>,
    /// The id and range of the last request. A late grant of an earlier request is ignored. That is safe: the
    /// leader then counts a lease that this node never uses, and if it asks for that range back, the node
    /// answers with a release.
    last_request: Option<(u64, LeaseKey)>,
}

impl RangeRequests {
    /// Counts a miss for each of these inodes. Returns a range that is now worth a request.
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

    /// Remembers a request for `range`, and returns its message to the leader.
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

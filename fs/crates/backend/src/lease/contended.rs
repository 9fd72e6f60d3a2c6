//! Keeps the kernel from caching answers under leases that nodes compete for.
//!
//! A *lease* is a node's permission to use an inode without asking the cluster. The leader *recalls* it when
//! another node needs it. If the kernel has cached a name or attributes (an *answer*) under a lease, the
//! recall waits up to 120 ms before the node can make the kernel forget them (`ANSWER_DELAY_MAX` in
//! `cache.rs`). A thousand uncached requests cost about as much time. So after another node has taken a
//! lease, the next thousand answers under it are not cached. Only a lease that is read that often between two
//! conflicts gets the cache again. The lease of a file, unlike that of a directory, must be taken twice
//! before this rule applies.
//!
//! A *young* lease is one that arrived a moment ago, and so has no history that would justify a TTL. It
//! normally gets a short one on trust. After another node has taken the lease of any inode, the next thousand
//! answers under young leases get no such TTL either.
//!
//! `LeaseCache` asks this module for each answer. All this only saves time: correctness does not depend on
//! it.

use std::collections::{HashMap, VecDeque};

use super::LeaseKey;

/// How many answers are not cached after the *loss* of a lease to another node.
const UNCACHED_ANSWERS: u32 = 1000;
/// Lost leases that are remembered. Beyond this, the one that was lost first is forgotten.
const CONTENDED_LEASES_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct ContendedLeases {
    /// For each lease that was lost: how many more answers under it must not be cached.
    answers_left: HashMap<LeaseKey, u32>,
    /// The keys in the order of their first loss.
    order: VecDeque<LeaseKey>,
    /// The same count for all young leases together.
    young_answers_left: u32,
}

impl ContendedLeases {
    /// Another node has taken this lease. A directory counts as contended at once. A file does so only from
    /// its second loss on, because a deployment changes many files once.
    pub(super) fn note_loss(&mut self, key: LeaseKey, is_directory: bool) {
        self.young_answers_left = UNCACHED_ANSWERS;

        let is_known = self.answers_left.contains_key(&key);
        let is_contended = is_known || is_directory;
        let uncached = if is_contended { UNCACHED_ANSWERS } else { 0 };
        self.answers_left.insert(key, uncached);
        if !is_known {
            self.order.push_back(key);
        }
        if self.order.len() > CONTENDED_LEASES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.answers_left.remove(&oldest);
        }
    }

    /// Counts an answer under these leases. Returns whether the kernel may cache it.
    pub(super) fn count_answer(&mut self, leases: &[LeaseKey]) -> bool {
        let mut may_cache = true;
        for lease in leases {
            if let Some(left @ 1..) = self.answers_left.get_mut(lease) {
                *left -= 1;
                may_cache = false;
            }
        }
        may_cache
    }

    /// Counts an answer under a young lease. Returns whether it gets the short TTL on trust.
    pub(super) fn count_young_answer(&mut self) -> bool {
        let left = self.young_answers_left;
        self.young_answers_left = left.saturating_sub(1);
        left == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::inode_key;

    #[test]
    fn a_lost_lease_earns_the_cache_again() {
        let mut leases = ContendedLeases::default();
        for (ino, is_directory, expected) in [(1, true, 1000), (2, false, 0), (2, false, 1000)] {
            leases.note_loss(inode_key(ino), is_directory);
            assert_eq!(
                (0..2000).position(|_| leases.count_answer(&[inode_key(ino), inode_key(9)])),
                Some(expected)
            );
        }
        (1..5000).for_each(|ino| leases.note_loss(inode_key(ino), true));
        assert_eq!(leases.answers_left.len(), CONTENDED_LEASES_MAX);
        assert!(leases.count_answer(&[inode_key(1)]) && !leases.count_answer(&[inode_key(4999)]));
    }
}

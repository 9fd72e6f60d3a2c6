//! Remembers the leases that other nodes have taken from this one.
//!
//! One cached answer makes the next recall wait 120 ms, and a thousand requests cost about as much. So such a lease must
//! serve that many requests before the kernel may cache its answers again. New leases have no history of their own, so they
//! share one such count.

use std::collections::{HashMap, VecDeque};

use super::LeaseKey;

const UNCACHED_ANSWERS: u32 = 1000;
const CONTENDED_LEASES_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct ContendedLeases {
    answers_left: HashMap<LeaseKey, u32>,
    /// The keys in the order of their first loss.
    order: VecDeque<LeaseKey>,
    young_answers_left: u32,
}

impl ContendedLeases {
    /// A file counts from its second loss on, because a deployment changes many files once.
    pub(super) fn note_loss(&mut self, key: LeaseKey, is_directory: bool) {
        self.young_answers_left = UNCACHED_ANSWERS;
        let is_known = self.answers_left.contains_key(&key);
        self.answers_left.insert(
            key,
            if is_known || is_directory {
                UNCACHED_ANSWERS
            } else {
                0
            },
        );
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

    /// Counts an answer under leases that are too young to have earned a TTL. Returns whether it gets one all the same.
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

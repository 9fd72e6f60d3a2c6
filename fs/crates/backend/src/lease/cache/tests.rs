//! How long the kernel may cache, and when a lease can be released.

use raftstore::testing::at_ms;

use super::*;
use crate::lease::inode_key;

const LONGEST: Duration = Duration::from_millis(250);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Grants a shared lease.
fn lease(cache: &mut LeaseCache, ino: Ino, at: Moment) {
    let mode = LeaseMode::Shared;
    let (_, _) = cache.request(vec![Lease::of_inode(ino, mode)]);
    cache.granted(cache.next_request, 0, at);
}

/// How long the kernel may cache `inodes`. Their leases stay pinned.
fn cache_ttl(cache: &mut LeaseCache, inodes: &[Ino], stamp: (u64, u64), now: Moment) -> Duration {
    let cached = cache.cache_ttl(
        inodes.iter().copied().map(inode_key).collect(),
        stamp,
        now,
        LONGEST,
    );
    cached.map_or(Duration::ZERO, |(time, _)| time)
}

#[test]
fn a_new_lease_has_a_ttl_except_for_a_thousand_answers_after_any_loss() {
    let mut cache = LeaseCache::default();
    lease(&mut cache, 1, at_ms(0));
    let stamp = (cache.grants(), 0);
    let ttl = |cache: &mut LeaseCache| {
        let cached = cache.cache_ttl(vec![inode_key(1)], stamp, at_ms(0), ms(4000));
        cached.map(|(time, _)| time)
    };
    assert_eq!(ttl(&mut cache), Some(FIRST_TTL));
    cache.note_loss(2, false);
    assert_eq!((0..2000).position(|_| ttl(&mut cache).is_some()), Some(1000));
}

#[test]
fn the_kernel_is_lent_what_others_have_left_alone() {
    let mut cache = LeaseCache::default();
    lease(&mut cache, 1, at_ms(0));
    let stamp = (cache.grants(), 0);
    assert_eq!(cache_ttl(&mut cache, &[1], stamp, at_ms(32)), Duration::ZERO);
    assert_eq!(cache_ttl(&mut cache, &[1], stamp, at_ms(80)), ms(10));
    assert_eq!(cache_ttl(&mut cache, &[1], stamp, at_ms(9000)), LONGEST);
    assert_eq!(cache_ttl(&mut cache, &[1, 2], stamp, at_ms(9000)), Duration::ZERO);
    // The lease arrived after the stamp.
    lease(&mut cache, 2, at_ms(0));
    assert_eq!(cache_ttl(&mut cache, &[1, 2], stamp, at_ms(9000)), Duration::ZERO);
    // The inode was changed after the stamp.
    cache.note_change([inode_key(1)].into_iter(), 7, at_ms(0));
    let stamp = (cache.grants(), 6);
    assert_eq!(cache_ttl(&mut cache, &[1], stamp, at_ms(9000)), Duration::ZERO);
    assert_eq!(cache_ttl(&mut cache, &[2], stamp, at_ms(9000)), LONGEST);
}

#[test]
fn a_repeated_recall_ends_a_reduced_lease_only_after_the_kernel_has_forgotten() {
    let mut cache = LeaseCache::default();
    cache.add_created(1, at_ms(0));
    let stamp = (cache.grants(), 0);
    let (time, pinned) = cache
        .cache_ttl(vec![inode_key(1)], stamp, at_ms(1600), LONGEST)
        .unwrap();
    cache.note_cached(&pinned, None, at_ms(1600), time);
    assert!(cache.recalled(inode_key(1), Some(LeaseMode::Shared)));
    assert_eq!(cache.close(inode_key(1), at_ms(1610)), Closing::Ready(0));
    assert!(cache.release(inode_key(1), at_ms(1610)).is_some());
    assert!(cache.holds(inode_key(1)));

    assert!(cache.recalled(inode_key(1), Some(LeaseMode::Shared)));
    assert_eq!(cache.close(inode_key(1), at_ms(1620)), Closing::Cached);
    assert_eq!(cache.close(inode_key(1), at_ms(1920)), Closing::Ready(0));
    assert!(cache.release(inode_key(1), at_ms(1920)).is_some());
    assert!(!cache.holds(inode_key(1)));
}

#[test]
fn a_lease_stays_until_the_kernel_has_forgotten() {
    let mut cache = LeaseCache::default();
    cache.add_created(1, at_ms(0));
    let stamp = (cache.grants(), 0);
    let (time, pinned) = cache
        .cache_ttl(vec![inode_key(1)], stamp, at_ms(1600), LONGEST)
        .unwrap();
    assert_eq!(time, ms(200));
    assert!(cache.recalled(inode_key(1), Some(LeaseMode::Shared)));
    assert_eq!(cache_ttl(&mut cache, &[1], stamp, at_ms(1600)), Duration::ZERO);
    // The kernel has not received the answer yet.
    assert_eq!(cache.close(inode_key(1), at_ms(1600)), Closing::InUse);
    assert!(cache.note_cached(&pinned, None, at_ms(1500), time));
    // Other nodes may read meanwhile, but not change the inode.
    assert_eq!(cache.close(inode_key(1), at_ms(1700)), Closing::Ready(0));
    assert!(!cache.recalled(inode_key(1), None));
    assert_eq!(cache.close(inode_key(1), at_ms(1700)), Closing::Cached);
    assert_eq!(
        cache.forget_step(inode_key(1), at_ms(1700)),
        ForgetStep::Wait(ms(120))
    );
    assert!(cache.evict(0, at_ms(1700), |_, _| false).is_none());
    assert_eq!(cache.forget_step(inode_key(1), at_ms(1820)), ForgetStep::Done);
    assert_eq!(cache.close(inode_key(1), at_ms(1820)), Closing::Ready(0));
    assert!(cache.release(inode_key(1), at_ms(1820)).is_some());
    assert_eq!(cache.close(inode_key(1), at_ms(1820)), Closing::Gone);
}

#[test]
fn the_kernel_is_told_to_forget_what_is_recorded() {
    let mut cache = LeaseCache::default();
    lease(&mut cache, 1, at_ms(0));
    let stamp = (cache.grants(), 0);
    let (time, pinned) = cache
        .cache_ttl(vec![inode_key(1)], stamp, at_ms(9000), ms(4000))
        .unwrap();
    assert_eq!(time, ms(1125));
    let answer = CachedAnswer::attributes(1);
    cache.note_cached(&pinned, Some(answer), at_ms(9000), time);
    assert!(cache.recalled(inode_key(1), None));
    assert_eq!(cache.close(inode_key(1), at_ms(9020)), Closing::Cached);
    // The kernel may store the answer late, and would then ignore an earlier notification.
    assert_eq!(
        cache.forget_step(inode_key(1), at_ms(9020)),
        ForgetStep::Wait(ms(100))
    );
    let told = vec![KernelEntry::Attributes(1)];
    assert_eq!(
        cache.forget_step(inode_key(1), at_ms(9120)),
        ForgetStep::Tell(told, time)
    );
    // The notification can wait for the lock of a directory. Meanwhile no second caller may take it for done.
    assert_eq!(cache.close(inode_key(1), at_ms(9120)), Closing::Cached);
    assert_eq!(
        cache.forget_step(inode_key(1), at_ms(9120)),
        ForgetStep::Wait(ms(5))
    );
    cache.note_told(inode_key(1), at_ms(9120) + time);
    assert_eq!(cache.forget_step(inode_key(1), at_ms(9120)), ForgetStep::Done);
    assert_eq!(cache.close(inode_key(1), at_ms(9120)), Closing::Ready(0));
}

#[test]
fn the_kernel_is_told_to_forget_a_file_under_its_new_name() {
    let mut cache = LeaseCache::default();
    (1..=3).for_each(|ino| lease(&mut cache, ino, at_ms(0)));
    let (old, new) = (Bytes::from_static(b"old"), Bytes::from_static(b"new"));
    cache.note_renamed(1, 2, &new, at_ms(0));
    assert_eq!(
        cache.forget_step(inode_key(2), at_ms(0)),
        ForgetStep::Done,
        "nothing was cached"
    );
    let stamp = (cache.grants(), 0);
    let (time, pinned) = cache
        .cache_ttl(vec![inode_key(1), inode_key(3)], stamp, at_ms(9000), ms(4000))
        .unwrap();
    cache.note_name(1, at_ms(9000), time);
    cache.note_cached(
        &pinned,
        Some(CachedAnswer::name(1, old.clone(), 3)),
        at_ms(9000),
        time,
    );
    cache.note_renamed(1, 2, &new, at_ms(9200));
    let told = |cache: &mut LeaseCache, ino| match cache.forget_step(ino, at_ms(9200)) {
        ForgetStep::Tell(entries, left) if left >= time - ms(200) => {
            cache.note_told(ino, at_ms(9200) + left);
            entries
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(
        told(&mut cache, inode_key(2)),
        [KernelEntry::Name(2, new.clone())]
    );
    assert_eq!(told(&mut cache, inode_key(1)), [KernelEntry::Name(1, old)]);
    // A rename that ends after the notifications is not covered by them.
    cache.note_renamed(2, 1, &new, at_ms(9200));
    assert_eq!(told(&mut cache, inode_key(1)), [KernelEntry::Name(1, new)]);
}

#[test]
fn a_recalled_range_serves_no_further_call() {
    let mut cache = LeaseCache::default();
    for (key, stays_open) in [(inode_key(1), true), (inode_key(1).range(), false)] {
        let mode = LeaseMode::Shared;
        cache.insert(Lease { key, mode }, 0, at_ms(0));
        assert!(cache.recalled(key, None));
        assert_eq!(cache.usable([Lease { key, mode }], &[]).is_some(), stays_open);
    }
}

#[test]
fn pins_of_an_earlier_session_do_not_count_for_later_leases() {
    let mut cache = LeaseCache::default();
    lease(&mut cache, 1, at_ms(0));
    let old = cache.pin(vec![inode_key(1)]);
    assert!(cache.are_pinned(&old));
    // The session ends, and the next one gets a lease of the same inode.
    cache.clear();
    lease(&mut cache, 1, at_ms(0));
    assert!(!cache.are_pinned(&old));
    let new = cache.pin(vec![inode_key(1)]);
    assert!(cache.recalled(inode_key(1), None));
    assert!(!cache.unpin(&old));
    assert_eq!(cache.close(inode_key(1), at_ms(0)), Closing::InUse);
    assert!(cache.unpin(&new));
    assert_eq!(cache.close(inode_key(1), at_ms(0)), Closing::Ready(0));
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "has ended twice")]
fn a_call_cannot_end_the_pin_of_another() {
    let mut cache = LeaseCache::default();
    cache.add_created(7, Moment::START);
    let [first, _second] = [(), ()].map(|()| cache.pin(vec![inode_key(7)]));
    cache.unpin(&first);
    cache.unpin(&first);
}

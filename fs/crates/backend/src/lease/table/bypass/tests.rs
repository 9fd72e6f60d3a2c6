use raftstore::meta::Ino;

use super::*;
use crate::lease::LeaseMode::{Exclusive, Shared};
use crate::lease::inode_key;
use crate::lease::table::LeaseOrder;

const SILENT: SessionId = SessionId(1);
const OTHER: SessionId = SessionId(2);

fn lease(ino: Ino, mode: LeaseMode) -> Lease {
    Lease::of_inode(ino, mode)
}

fn grant(session: SessionId, id: u64) -> LeaseOrder {
    LeaseOrder::Grant { session, id }
}

fn recall(session: SessionId, ino: Ino, keep: Option<LeaseMode>) -> LeaseOrder {
    let leases = vec![(inode_key(ino), keep)];
    LeaseOrder::Recall { session, leases }
}

/// The table of a new leader, to which the other session has reported `held`.
fn beside_silent_session(held: &[Lease]) -> LeaseTable {
    let mut table = LeaseTable::begin([SILENT, OTHER]);
    table.bypass(SILENT);
    table.hello(OTHER, held.iter().copied());
    table
}

#[test]
fn a_bypassed_session_loses_only_what_others_could_change() {
    let mut table = LeaseTable::begin([SILENT, OTHER]);
    table.hello(OTHER, []);
    let wanted = [lease(10, Shared), lease(11, Exclusive)];
    table.acquire(OTHER, 1, &wanted).unwrap();
    assert_eq!(table.take_orders(), []);
    table.bypass(SILENT);
    assert_eq!(table.take_orders(), [grant(OTHER, 1)]);
    table.release(OTHER, &[(inode_key(10), None), (inode_key(11), None)], 1);
    table.claim(OTHER, &[10_000]);
    table.try_range(OTHER, 2, inode_key(20_000).range()).unwrap();
    assert_eq!(table.take_orders(), []);
    for (key, mode, is_taken, is_looked_at) in [
        (inode_key(10), Shared, false, false),
        (inode_key(10), Exclusive, false, true),
        (inode_key(11), Shared, true, false),
        (inode_key(12), Exclusive, false, false),
        (inode_key(12).range(), Shared, true, false),
        (inode_key(10_001).range(), Shared, true, false),
        (inode_key(10_001), Exclusive, false, false),
        (inode_key(20_001), Exclusive, false, false),
    ] {
        let held = [Lease { key, mode }];
        let found = (
            table.taken_from(SILENT, &held).is_some(),
            table.looked_at(SILENT, &held).contains(&key),
        );
        assert_eq!(found, (is_taken, is_looked_at), "{key} {mode:?}");
    }
    table.hello(SILENT, [lease(12, Exclusive)]);
    assert_eq!(table.bypassed().next(), None);
    table.try_range(OTHER, 4, inode_key(20_000).range()).unwrap();
    table.acquire(OTHER, 3, &[lease(12, Shared)]).unwrap();
    table.bypass(SILENT);
    assert!(table.blocking().is_empty());
    let held = [lease(12, Exclusive), lease(20_001, Exclusive)];
    assert_eq!(table.looked_at(SILENT, &held), [12, 20_001].map(inode_key).into());
}

#[test]
fn a_returning_session_waits_for_readers_and_their_ranges_and_later_readers_wait_for_it() {
    let mut table = beside_silent_session(&[Lease {
        key: inode_key(20_000).range(),
        mode: Shared,
    }]);
    table.acquire(OTHER, 1, &[lease(10, Shared)]).unwrap();
    assert_eq!(table.take_orders(), [grant(OTHER, 1)]);
    let held = [10, 11, 20_001].map(|ino| lease(ino, Exclusive));
    let looked_at = table.looked_at(SILENT, &held);
    assert_eq!(looked_at, [10, 20_001].map(inode_key).into());
    assert!(!table.reclaim(SILENT, &looked_at));
    let leases = vec![(inode_key(10), None), (inode_key(20_000).range(), None)];
    let session = OTHER;
    assert_eq!(table.take_orders(), [LeaseOrder::Recall { session, leases }]);
    assert!(table.blocking().contains_key(&OTHER));

    table.release(OTHER, &[(inode_key(10), None)], 1);
    table.acquire(OTHER, 2, &[lease(10, Shared)]).unwrap();
    assert!(!table.reclaim(SILENT, &looked_at), "the range is still held");
    table.release(OTHER, &[(inode_key(20_000).range(), None)], 1);
    assert!(!table.take_orders().contains(&grant(OTHER, 2)));
    assert_eq!(table.taken_from(SILENT, &held), None);
    assert!(table.reclaim(SILENT, &looked_at));
    table.hello(SILENT, held);
    assert_eq!(table.take_orders(), [recall(SILENT, 10, Some(Shared))]);
    assert!(table.reclaimed(SILENT).eq([10, 20_001].map(inode_key)));
}

#[test]
fn a_writer_that_was_first_in_the_queue_takes_the_lease() {
    let (writer, held) = (SessionId(3), [lease(10, Exclusive)]);
    let mut table = beside_silent_session(&[]);
    table.hello(writer, []);
    table.acquire(OTHER, 1, &[lease(10, Shared)]).unwrap();
    table.acquire(writer, 1, &held).unwrap();
    assert!(!table.reclaim(SILENT, &[10].map(inode_key).into()));
    table.release(OTHER, &[(inode_key(10), None)], 1);
    assert_eq!(table.taken_from(SILENT, &held), Some(inode_key(10)));
}

#[test]
fn a_reader_that_is_silent_too_loses_its_lease_to_the_late_changes() {
    let mut table = beside_silent_session(&[]);
    table.acquire(OTHER, 1, &[lease(10, Shared)]).unwrap();
    table.bypass(OTHER);
    assert!(table.reclaim(SILENT, &[10].map(inode_key).into()));
    assert_eq!(table.taken_from(OTHER, &[lease(10, Shared)]), Some(inode_key(10)));
}

#[test]
fn no_number_of_reads_or_new_files_takes_a_lease() {
    let mut table = beside_silent_session(&[]);
    let inodes = Vec::from_iter(100..100 + 2 * TAKEN_LEASES_MAX as u64);
    table.claim(OTHER, &inodes);
    for ino in &inodes {
        table.note_taken(OTHER, lease(1_000_000 + ino, Shared));
    }
    let held = [lease(10, Exclusive), lease(11, Shared)];
    assert_eq!(table.taken_from(SILENT, &held), None);
    assert_eq!(table.looked_at(SILENT, &held), [10].map(inode_key).into());
    for ino in inodes {
        table.note_taken(OTHER, lease(ino, Exclusive));
    }
    assert_eq!(table.taken_from(SILENT, &held), Some(inode_key(10)));
}

#[test]
fn the_next_leader_continues_the_record() {
    let mut first = beside_silent_session(&[]);
    let wanted = [lease(10, Shared), lease(11, Exclusive)];
    first.acquire(OTHER, 1, &wanted).unwrap();
    let mut second = LeaseTable::begin([SILENT, OTHER]);
    assert_eq!(second.taken_leases(SILENT), None);
    second.inherit(SILENT, first.without_leases().taken_leases(SILENT).unwrap());
    second.bypass(SILENT);
    assert_eq!(
        second.taken_from(SILENT, &[lease(11, Shared)]),
        Some(inode_key(11))
    );
    assert!(
        !second.reclaim(SILENT, &[10].map(inode_key).into()),
        "the reader has not reported its leases"
    );
    second.hello(OTHER, []);
    assert!(second.reclaim(SILENT, &[10].map(inode_key).into()));
    second.hello(SILENT, [lease(10, Exclusive)]);
    // A third leader must still ask the nodes whether they have locked the file.
    assert_eq!(
        second.taken_leases(SILENT).unwrap().shared,
        [10].map(inode_key).into()
    );
    second.forget_reclaimed(SILENT);
    assert_eq!(second.taken_leases(SILENT), Some(TakenLeases::default()));
}

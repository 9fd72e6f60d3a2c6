use raftstore::meta::SessionId;

use super::*;
use crate::lease::table::{Session, SessionLease, TakenLeases};
use crate::lease::{Lease, inode_key};

const A: SessionId = SessionId(1);
const B: SessionId = SessionId(2);
const C: SessionId = SessionId(3);
const BYPASSED: SessionId = SessionId(4);

const SHARED: LeaseKey = inode_key(7);
const WANTED: LeaseKey = inode_key(8);
const RANGE: LeaseKey = inode_key(10_000).range();

/// A and B share one inode, and C waits for another one, which A holds. A has a range, in which B has just created a file.
fn busy_table() -> LeaseTable {
    let mut table = LeaseTable::begin([]);
    for session in [A, B, C] {
        table.hello(session, []);
    }

    let shared = [Lease::of_inode(7, LeaseMode::Shared)];
    let wanted = [Lease::of_inode(8, LeaseMode::Exclusive)];
    table.acquire(A, 1, &shared).unwrap();
    table.acquire(B, 1, &shared).unwrap();
    table.acquire(A, 2, &wanted).unwrap();
    table.acquire(C, 1, &wanted).unwrap();

    table.try_range(A, 3, RANGE).unwrap();
    table.claim(B, &[10_000]);
    table.bypass(BYPASSED);
    table
}

fn broken_by(damage: impl FnOnce(&mut LeaseTable)) -> &'static str {
    let mut table = busy_table();
    table.check().unwrap();

    damage(&mut table);
    table.check().unwrap_err().rule
}

fn entry(table: &mut LeaseTable, key: LeaseKey) -> &mut LeaseEntry {
    table.entries.entry(key).or_default()
}

fn holder(table: &mut LeaseTable, key: LeaseKey) -> &mut SessionLease {
    &mut entry(table, key).holders[0]
}

fn session(table: &mut LeaseTable, id: SessionId) -> &mut Session {
    table.sessions.get_mut(&id).unwrap()
}

fn forget_recall(table: &mut LeaseTable, key: LeaseKey) {
    holder(table, key).recalled = false;
    session(table, A).recalled -= 1;
}

#[test]
fn conflicting_leases_are_found() {
    assert_eq!(
        broken_by(|table| holder(table, SHARED).mode = LeaseMode::Exclusive),
        CONFLICTS
    );
    assert_eq!(broken_by(|table| forget_recall(table, RANGE)), RANGES);
    assert_eq!(
        broken_by(|table| table.inherit(BYPASSED, TakenLeases::default())),
        BYPASSES
    );
    assert_eq!(broken_by(|table| _ = table.awaited.insert(SessionId(9))), REPORTS);
}

#[test]
fn wrong_lists_are_found() {
    assert_eq!(broken_by(|table| _ = table.sessions.remove(&B)), SESSIONS);
    assert_eq!(
        broken_by(|table| _ = entry(table, SHARED).holders.pop()),
        SESSIONS
    );
    assert_eq!(broken_by(|table| session(table, A).recalled += 1), SESSIONS);
    assert_eq!(broken_by(|table| session(table, C).requests.clear()), REQUESTS);
    assert_eq!(broken_by(|table| entry(table, WANTED).waiting.clear()), REQUESTS);
    assert_eq!(
        broken_by(|table| _ = entry(table, SHARED).waiting.insert(99)),
        REQUESTS
    );
    assert_eq!(broken_by(|table| _ = entry(table, inode_key(9))), ENTRIES);
}

#[test]
fn a_request_that_would_wait_for_ever_is_found() {
    assert_eq!(broken_by(|table| forget_recall(table, WANTED)), PROGRESS);

    let release_silently = |table: &mut LeaseTable| {
        let lease = entry(table, WANTED).holders.remove(0);
        session(table, A).by_age.remove(&lease.age);
        session(table, A).recalled -= 1;
    };
    assert_eq!(broken_by(release_silently), PROGRESS);
}

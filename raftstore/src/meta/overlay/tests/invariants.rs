//! The check of an overlay finds each kind of damage.

use super::*;
use crate::invariants::Invariants as _;
use crate::meta::overlay::layers::Row;

/// The rule that fails after `damage`. It gets an overlay with a new file, which change 2 has locked.
fn broken_by(damage: impl FnOnce(&mut Overlay, Ino)) -> &'static str {
    let mut bench = Bench::new();
    let ino = bench.create(1, ROOT_INO, "f", FileKind::Regular);
    let owner = LockOwner {
        session: bench.local.session(),
        token: 1,
        kind: LockKind::Posix,
    };
    let lock = Lock {
        owner,
        pid: 1,
        exclusive: true,
        start: 0,
        end: 9,
    };
    bench.run(2, Op::Lock { ino, lock }, 0).unwrap();
    // The first read builds the index of locks.
    assert_eq!(bench.overlay.reader().file_locks(ino).unwrap().count(), 1);
    bench.overlay.check().unwrap();

    damage(&mut bench.overlay, ino);
    bench.overlay.check().unwrap_err().rule
}

#[test]
fn wrong_lists_are_found() {
    let rule = broken_by(|overlay, _| _ = overlay.touched.remove(&2));
    assert!(rule.starts_with("Each row is listed"), "{rule}");

    let rule = broken_by(|overlay, ino| overlay.layers.write().remove(&keys::inode(ino).into()));
    assert!(rule.starts_with("Each row is listed"), "{rule}");

    let rule = broken_by(|overlay, _| {
        overlay.committed(1, |_| true);
        overlay.check().unwrap();
        overlay.kept.clear();
    });
    assert!(rule.starts_with("Each row is listed"), "{rule}");
}

#[test]
fn a_wrong_estimate_is_found() {
    let rule = broken_by(|overlay, _| overlay.layers.write().bytes += 1);
    assert!(rule.starts_with("The estimate of the memory"), "{rule}");
}

#[test]
fn half_of_an_entry_is_found() {
    let rule = broken_by(|overlay, _| {
        let key = keys::entry_by_name(ROOT_INO, b"f");
        overlay.add_rows(3, vec![(key.into(), None)]);
    });
    assert!(rule.starts_with("The entries by name"), "{rule}");
}

#[test]
fn a_stale_index_of_locks_is_found() {
    let rule = broken_by(|overlay, ino| {
        let lock = overlay.reader().file_locks(ino).unwrap().iter().next().unwrap();
        let key = keys::lock(ino, lock.owner, lock.start);
        let row = Row {
            number: 2,
            value: Some(value::encode(&Lock { end: 8, ..lock }).unwrap()),
        };
        overlay.layers.write().rows.insert(key.into(), row);
    });
    assert!(rule.starts_with("The index of locks"), "{rule}");
}

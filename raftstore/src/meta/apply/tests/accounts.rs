//! The check of the accounts of space finds each wrong count.

use bytes::Bytes;

use super::support::*;
use crate::invariants::Invariants as _;
use crate::meta::accounts::SpaceAccounts;
use crate::meta::keys::Counter;
use crate::meta::*;

/// The rule that fails after `damage` has rewritten a row. It gets a file of a volume, with 1,000 unwritten bytes.
fn broken_by(damage: impl FnOnce(&Bench, Inode) -> (Vec<u8>, Bytes)) -> &'static str {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", ProjectLimits::default());
    let ino = bench.mkfile(volume.root, "f");
    let allocate = Op::Fallocate {
        ino,
        what: Fallocate::Allocate,
        offset: 0,
        len: 1000,
    };
    bench.submit(allocate).unwrap();
    bench.submit(set_xattr(ino, "user.a", b"value")).unwrap();

    let accounts = SpaceAccounts::new(bench.local.store().read());
    accounts.check().unwrap();

    let row = damage(&bench, bench.inode(ino));
    bench.local.poke([row]).unwrap();
    accounts.check().unwrap_err().rule
}

fn row(key: Vec<u8>, value: &impl serde::Serialize) -> (Vec<u8>, Bytes) {
    (key, value::encode(value).unwrap())
}

#[test]
fn a_wrong_use_is_found() {
    let rule = broken_by(|_, mut file| {
        file.allocated_bytes += 1;
        (keys::inode(file.ino), value::encode_inode(&file).unwrap())
    });
    assert!(rule.starts_with("A file's allocated bytes"), "{rule}");

    let rule = broken_by(|_, _| row(keys::counter(Counter::Usage), &Usage::default()));
    assert!(rule.starts_with("The cluster's use"), "{rule}");

    let rule = broken_by(|bench, file| {
        let mut project = bench.project(file.ino);
        project.usage.allocated_bytes -= 1;
        row(keys::project(project.id), &project)
    });
    assert!(rule.starts_with("A project's use"), "{rule}");
}

#[test]
fn a_wrong_reservation_is_found() {
    let rule = broken_by(|_, file| row(keys::reservation(file.ino), &999_u64));
    assert!(rule.starts_with("A file outside of snapshots"), "{rule}");

    let rule = broken_by(|_, file| row(keys::reservation(file.ino + 1), &1_u64));
    assert!(rule.starts_with("A file outside of snapshots"), "{rule}");

    let rule = broken_by(|_, _| row(keys::counter(Counter::ReservedBytes), &999_u64));
    assert!(rule.starts_with("The cluster's reserved bytes"), "{rule}");
}

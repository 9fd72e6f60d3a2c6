use std::sync::Arc;

use bytes::Bytes;
use raftstore::clock::{Moment, Timestamp};
use raftstore::meta::testing::LocalMeta;
use raftstore::meta::{
    Data, FileKind, NewInode, Op, ProjectLimits, Proposal, ROOT_INO, Reply, VolumeOp, WriteAt,
};

use super::*;

fn create(parent: Ino, name: &'static str, kind: FileKind, ino: Option<Ino>) -> Op {
    let new = NewInode {
        kind,
        mode: 0o755,
        umask: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    };
    Op::Create {
        parent,
        name: name.into(),
        new,
        exclusive: true,
        ino,
    }
}

/// A new file under a quota. Its creation is in a batch, its first bytes are queued, and further ones wait.
fn busy_queue() -> Pending {
    let local = LocalMeta::new().unwrap();
    let submit = |op| local.submit(op, Bytes::new()).unwrap().1.unwrap();
    let Reply::Inode(directory) = submit(create(ROOT_INO, "d", FileKind::Directory, None)) else {
        panic!("no directory")
    };
    submit(Op::Volume(VolumeOp::SetQuota {
        directory: directory.ino,
        limits: ProjectLimits { bytes: 0, inodes: 9 },
    }));
    let Reply::Reserved { first: ino } = submit(Op::ReserveInodes { count: 1 }) else {
        panic!("no number")
    };

    let change = |pending: &mut Pending, op, payload| {
        let proposal = Proposal {
            session: local.session(),
            seq: 0,
            ack_low_watermark: 0,
            chunk_low_watermark: 0,
            time: Timestamp::default(),
            op,
            payload: Bytes::from_static(payload),
        };
        pending.apply(&proposal, &[], Moment::START).unwrap().unwrap();
    };
    let append = Op::Write {
        ino,
        at: WriteAt::Append,
        data: Data::Inline,
        kill_suid_sgid: false,
    };

    let mut pending = Pending::new(&local.reader(), Arc::default());
    change(
        &mut pending,
        create(directory.ino, "f", FileKind::Regular, Some(ino)),
        b"",
    );
    change(&mut pending, append.clone(), b"first");
    pending.queue_closed(ino).unwrap();
    pending.next_batch(1).unwrap();
    change(&mut pending, append, b"second");
    pending
}

fn broken_by(damage: impl FnOnce(&mut Pending)) -> &'static str {
    let mut pending = busy_queue();
    pending.check().unwrap();

    damage(&mut pending);
    pending.check().unwrap_err().rule
}

#[test]
fn a_wrong_order_is_found() {
    assert_eq!(broken_by(|pending| pending.queue.swap(0, 1)), ORDER);
    assert_eq!(broken_by(|pending| pending.committed = 1), ORDER);
    assert_eq!(broken_by(|pending| pending.number = 1), ORDER);
}

#[test]
fn an_entry_without_its_part_is_found() {
    assert_eq!(broken_by(|pending| _ = pending.queue.pop_back()), ENTRIES);
    assert_eq!(broken_by(|pending| pending.batched += 1), ENTRIES);
    assert_eq!(broken_by(|pending| pending.dirty.clear()), ENTRIES);
}

#[test]
fn a_wrong_total_is_found() {
    assert_eq!(broken_by(|pending| pending.sizes.closed_bytes = 0), TOTALS);
    assert_eq!(broken_by(|pending| pending.value_bytes = 0), TOTALS);
    assert_eq!(broken_by(|pending| pending.projects.clear()), TOTALS);
}

#[test]
fn a_wrong_overlay_is_found() {
    assert_eq!(broken_by(|pending| pending.overlay.change().clear()), OVERLAY);

    let commit_silently = |pending: &mut Pending| {
        pending.queue.pop_front();
        pending.batched = 0;
        pending.value_bytes = 0;
        pending.committed = 1;
        for usage in pending.projects.values_mut() {
            usage.dequeue(usage.queued);
        }
    };
    assert_eq!(broken_by(commit_silently), OVERLAY);
}

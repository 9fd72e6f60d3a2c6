//! The log without a kernel.

use std::os::unix::fs::MetadataExt as _;

use raftstore::meta::{AttrChange, Data, FileKind, Inode, LockKind, MetaError, NewInode, WriteAt};

use super::*;
use crate::lease::inode_key;

const SESSION: SessionId = SessionId(9);

fn inode(ino: Ino) -> Inode {
    let time = Timestamp { sec: 7, nsec: 0 };
    Inode {
        ino,
        kind: FileKind::Regular,
        mode: 0o644,
        uid: 0,
        gid: 0,
        nlink: 1,
        rdev: 0,
        size: 0,
        allocated_bytes: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        parent: 0,
        target: Bytes::new(),
        next_cookie: 0,
        has_xattrs: false,
        data_version: 0,
        contents_time: time,
        project: 0,
    }
}

fn create(name: &'static str, ino: Option<Ino>) -> Op {
    let new = NewInode::file();
    Op::Create {
        parent: 1,
        name: Bytes::from_static(name.as_bytes()),
        new,
        exclusive: true,
        ino,
    }
}

fn write(ino: Ino) -> Op {
    Op::Write {
        ino,
        at: WriteAt::Append,
        data: Data::Inline,
        kill_suid_sgid: false,
    }
}

fn written(ino: Ino, offset: u64) -> Reply {
    Reply::Written {
        offset,
        inode: inode(ino),
    }
}

/// Records the change `number`.
fn change(log: &MountLog, number: u64, op: &Op, payload: &[u8], reply: &Reply) {
    let ino = match op {
        Op::Write { ino, .. } | Op::SetAttr { ino, .. } => *ino,
        _ => 1,
    };
    let time = Timestamp { sec: 1, nsec: 0 };
    log.change(
        number,
        time,
        &[inode_key(ino)],
        op,
        &Bytes::copy_from_slice(payload),
        reply,
    );
}

fn reopen(file: &OwnedFd) -> EarlierLog {
    EarlierLog::open(file.try_clone().unwrap()).unwrap()
}

fn numbers(earlier: &EarlierLog) -> Vec<u64> {
    let changes = earlier.mount.uncommitted_changes();
    changes.iter().map(|change| change.number).collect()
}

#[test]
fn a_successor_learns_what_was_not_committed() {
    let (log, file) = MountLog::create().unwrap();
    log.session(SESSION);
    log.opened(
        5,
        1,
        KeptHandle {
            writes: true,
            opened_after: SessionId(0),
        },
    );
    log.lock_owner((5, LockKind::Flock, 3), 1);
    log.lease(inode_key(5), true);
    let large = vec![7; 3 * LARGE_PAYLOAD_BYTES];
    change(&log, 1, &create("a", Some(5)), b"", &Reply::Inode(inode(5)));
    change(&log, 2, &write(5), &large, &written(5, 0));
    change(&log, 3, &write(5), b"end", &written(5, 100));
    change(&log, 4, &create("b", Some(6)), b"", &Reply::Inode(inode(6)));
    let earlier = reopen(&file);
    assert_eq!(earlier.mount.session, Some(SESSION));
    assert_eq!(
        (earlier.mount.open.len(), earlier.mount.lock_owners.len()),
        (1, 1)
    );
    assert_eq!(earlier.mount.leases.get(&inode_key(5)), Some(&true));
    assert_eq!(numbers(&earlier), [1, 2, 3, 4]);
    let changes = earlier.mount.uncommitted_changes();
    assert_eq!(earlier.payload(&changes[1]).unwrap(), large);
    assert_eq!(earlier.payload(&changes[2]).unwrap()[..], *b"end");
    assert!(matches!(
        changes[2].op,
        Op::Write {
            at: WriteAt::Offset(100),
            ..
        }
    ));

    // The name is committed, and then the first write.
    log.queue_committed(3);
    log.file_committed(5, 3);
    assert_eq!(numbers(&reopen(&file)), [3, 4]);
    log.file_committed(5, 4);
    log.queue_committed(4);
    assert!(numbers(&reopen(&file)).is_empty());
    log.session_over(SESSION);
    let earlier = reopen(&file);
    assert_eq!(
        (earlier.mount.session, earlier.mount.last_ended_session),
        (None, SESSION)
    );
    assert!(earlier.mount.leases.is_empty() && earlier.mount.lock_owners.is_empty());
    assert_eq!(earlier.mount.open.len(), 1, "files stay open");
}

#[test]
fn a_log_stays_short_and_keeps_its_meaning() {
    let (log, file) = MountLog::create().unwrap();
    let file_bytes = || {
        let file = std::fs::File::from(file.try_clone().unwrap());
        file.metadata().unwrap().blocks() * 512
    };
    log.session(SESSION);
    change(&log, 1, &write(5), b"kept", &written(5, 0));
    let large = vec![1; 64 << 10];
    for number in 2..3000 {
        change(&log, number, &write(6), &large, &written(6, 0));
        log.opened(
            6,
            number,
            KeptHandle {
                writes: false,
                opened_after: SessionId(0),
            },
        );
        log.closed(6, number);
        log.file_committed(6, number + 1);
        assert!(file_bytes() < 12 << 20, "{number}: {} bytes", file_bytes());
    }
    let earlier = reopen(&file);
    assert_eq!(numbers(&earlier), [1]);
    assert_eq!(earlier.mount.session, Some(SESSION));
    assert!(earlier.mount.open.is_empty());
}

#[test]
fn an_earlier_log_counts_until_it_is_replaced() {
    let (log, file) = MountLog::create().unwrap();
    log.session(SESSION);
    change(&log, 1, &write(5), b"x", &written(5, 0));
    drop(log);
    let first = reopen(&file);
    assert_eq!(first.runs, 1);
    let successor = MountLog::after(&first).unwrap();
    successor.session(SESSION);
    successor.opened(
        8,
        1,
        KeptHandle {
            writes: false,
            opened_after: SessionId(0),
        },
    );
    // This daemon ends before it has taken over everything.
    drop(successor);
    let second = reopen(&file);
    assert_eq!((second.runs, numbers(&second)), (2, vec![1]));
    assert!(second.mount.open.is_empty());
    let successor = MountLog::after(&second).unwrap();
    successor.session(SESSION);
    successor.replace_earlier();
    change(&successor, 1, &write(6), b"y", &written(6, 0));
    let third = reopen(&file);
    assert_eq!((third.runs, numbers(&third)), (3, vec![1]));
    assert_eq!(
        third.mount.uncommitted_changes()[0].op,
        match write(6) {
            Op::Write {
                ino,
                data,
                kill_suid_sgid,
                ..
            } => Op::Write {
                ino,
                at: WriteAt::Offset(0),
                data,
                kill_suid_sgid,
            },
            op => op,
        }
    );
    successor.disable();
    assert!(EarlierLog::open(file).is_err());
}

#[test]
fn a_record_that_was_not_completed_ends_the_log() {
    let (log, file) = MountLog::create().unwrap();
    log.session(SESSION);
    change(&log, 1, &write(5), b"x", &written(5, 0));
    log.write(|writer| {
        let mut frame = record::frame(&Record::QueueCommitted(1)).unwrap();
        frame.pop();
        writer.file.append(&frame)
    });
    assert_eq!(numbers(&reopen(&file)), [1]);
    let garbage = std::fs::File::from(MountLog::create().unwrap().1);
    std::os::unix::fs::FileExt::write_all_at(&garbage, &[0xff; 64], 0).unwrap();
    assert!(EarlierLog::open(garbage.into()).is_err());
}

/// A log with four changes, of which proposal 70 has the first three.
async fn log_with_batch_in_flight() -> (Arc<MountLog>, OwnedFd) {
    let (log, file) = MountLog::create().unwrap();
    log.session(SESSION);
    change(&log, 1, &create("a", Some(5)), b"", &Reply::Inode(inode(5)));
    change(&log, 2, &write(5), b"x", &written(5, 0));
    change(&log, 3, &create("b", Some(6)), b"", &Reply::Inode(inode(6)));
    log.batch(LoggedBatch {
        items: vec![1, 0, 3],
        upto: 3,
        files: vec![(5, 3)],
    });
    let op = Op::Batch { items: vec![] };
    assert!(for_batch(async { log.proposed(70, &op) }).await);
    change(&log, 4, &write(5), b"y", &written(5, 1));
    (log, file)
}

/// Outcomes of that proposal, with the changes that each leaves uncommitted.
fn batch_outcomes() -> [(Option<Reply>, Vec<u64>); 3] {
    let refused = vec![(1, MetaError::EntryFull)];
    [
        (None, vec![1, 2, 3, 4]),
        (Some(Reply::Batch { refused: vec![] }), vec![4]),
        (Some(Reply::Batch { refused }), vec![2, 3, 4]),
    ]
}

#[tokio::test]
async fn the_outcome_of_a_batch_in_flight_decides_what_is_repeated() {
    let replies = batch_outcomes().map(|(reply, left)| (reply.map(Ok), left));
    let refusal = (Some(Err(MetaError::TooCostly)), vec![1, 2, 3, 4]);
    for (answer, left) in replies.into_iter().chain([refusal]) {
        let mut earlier = reopen(&log_with_batch_in_flight().await.1);
        assert_eq!(earlier.mount.undecided(), [70]);
        earlier.mount.settle(70, answer.clone());
        assert_eq!(numbers(&earlier), left, "{answer:?}");
    }
}

#[tokio::test]
async fn the_outcome_of_a_batch_is_known_after_the_cluster_has_forgotten_it() {
    for by_successor in [false, true] {
        for (reply, left) in batch_outcomes() {
            let (log, file) = log_with_batch_in_flight().await;
            let log = if by_successor { reopen(&file).appender } else { log };
            log.decided(70, reply.as_ref());
            let mut earlier = reopen(&file);
            for number in earlier.mount.undecided() {
                earlier.mount.settle(number, Some(Err(MetaError::Stale)));
            }
            assert_eq!(
                numbers(&earlier),
                left,
                "{reply:?}, by a successor: {by_successor}"
            );
        }
    }
}

/// The log of a daemon that has taken over the answers in `file`.
fn take_over(file: &OwnedFd) -> Arc<MountLog> {
    let mut earlier = reopen(file);
    let log = MountLog::after(&earlier).unwrap();
    log.set_earlier_answers(earlier.mount.take_answers());
    log.session(SESSION);
    log.replace_earlier();
    log
}

#[tokio::test]
async fn an_answer_outlives_all_daemons_until_the_kernel_has_it() {
    let (mut log, file) = MountLog::create().unwrap();
    for request in [12, 14] {
        for_request(request, async {
            change(&log, request, &write(5), b"x", &written(5, request))
        })
        .await;
    }
    log.answered(14);
    let repeated = 12 | 1 << 63;
    for shortens in [false, true, false] {
        log = take_over(&file);
        let asked = for_request(repeated, async { log.earlier_answer(&write(5)) });
        assert_eq!(asked.await, (Some(written(5, 12)), true));
        if shortens {
            log.write(LogWriter::shorten);
        }
    }
    log.answered(repeated);
    assert_eq!(reopen(&file).mount.take_answers(), BTreeMap::new());
}

#[tokio::test]
async fn answers_that_no_request_asks_for_are_limited() {
    let (log, file) = MountLog::create().unwrap();
    let last = 2 * CARRIED_REQUESTS_MAX as u64;
    for request in 1..=last {
        for_request(request, async {
            change(&log, request, &write(5), b"x", &written(5, 0))
        })
        .await;
    }
    take_over(&file);
    let answers = reopen(&file).mount.take_answers();
    assert!(answers.len() == CARRIED_REQUESTS_MAX && answers.contains_key(&last));
}

#[tokio::test]
async fn a_repeated_request_gets_its_first_answers() {
    let (log, file) = MountLog::create().unwrap();
    log.session(SESSION);
    let made = Reply::Inode(inode(5));
    let ((), has_changed) = for_request(12, async {
        change(&log, 1, &create("a", Some(5)), b"", &made);
        // A direct change, of which the daemon did not learn the answer.
        assert!(log.proposed(70, &write(5)));
    })
    .await;
    assert!(has_changed && !for_request(14, async {}).await.1);
    let mut earlier = reopen(&file);
    earlier.mount.settle(70, Some(Ok(written(5, 3))));
    let successor = MountLog::after(&earlier).unwrap();
    successor.set_earlier_answers(earlier.mount.take_answers());
    let ask = async |request: u64, op: Op| {
        for_request(request, async { successor.earlier_answer(&op) })
            .await
            .0
    };
    let repeated = 12 | 1 << 63;
    assert_eq!(ask(12, create("a", None)).await, None, "another request");
    assert_eq!(ask(repeated, create("b", None)).await, None);
    assert_eq!(ask(repeated, create("a", None)).await, Some(made));
    assert_eq!(ask(repeated, write(5)).await, Some(written(5, 3)));
    assert_eq!(ask(repeated, write(5)).await, None, "only once");
}

#[test]
fn attributes_follow_the_writes_that_are_repeated() {
    let (log, file) = MountLog::create().unwrap();
    let set = |size, mtime_s: Option<i64>| Op::SetAttr {
        ino: 5,
        change: AttrChange {
            size,
            mtime: mtime_s.map(|sec| raftstore::meta::SetTime::At(Timestamp { sec, nsec: 0 })),
            ..AttrChange::default()
        },
    };
    let reply = Reply::Inode(inode(5));
    change(&log, 1, &set(None, Some(1)), b"", &reply);
    change(&log, 2, &set(Some(3), Some(2)), b"", &reply);
    change(&log, 3, &set(None, Some(3)), b"", &reply);
    log.queue_committed(3);
    let ops = |earlier: &EarlierLog| -> Vec<Op> {
        let changes = earlier.mount.uncommitted_changes().into_iter();
        changes.map(|change| change.op).collect()
    };
    assert_eq!(ops(&reopen(&file)), [set(Some(3), None), set(None, Some(3))]);
    log.file_committed(5, 3);
    assert!(ops(&reopen(&file)).is_empty());
}

#[test]
fn open_files_outlast_the_shortening_of_the_log() {
    let (log, file) = MountLog::create().unwrap();
    let mut open = BTreeMap::new();
    // Each record has more than 10 bytes, so the log is shortened at least twice.
    for handle in 0..GROWTH_BYTES_MAX as u64 / 7 {
        let kept = KeptHandle {
            writes: handle % 3 == 0,
            opened_after: SessionId(handle % 5),
        };
        log.opened(handle % 1000, handle, kept);
        open.insert((handle % 1000, handle), kept);
        if handle % 2 == 0 {
            log.closed(handle / 2 % 1000, handle / 2);
            open.remove(&(handle / 2 % 1000, handle / 2));
        }
    }
    assert!(reopen(&file).mount.open == open);
}

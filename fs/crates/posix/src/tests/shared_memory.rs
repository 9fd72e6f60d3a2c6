//! The locks with which SQLite and LMDB mark their use of shared memory.

use std::future::{pending, ready};
use std::time::Duration;

use raftstore::meta::{LockKind, Op};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::super::{LockRange, LockRequest};
use super::*;

fn read_lock(ino: Ino, token: u64, start: u64, end: u64) -> LockRequest {
    LockRequest {
        kind: LockKind::Posix,
        exclusive: false,
        range: LockRange { start, end },
        ..locks::flock(ino, token)
    }
}

fn in_use(ino: Ino, token: u64) -> LockRequest {
    read_lock(ino, token, 128, 128)
}

fn warnings(vfs: &Vfs) -> Vec<String> {
    vfs.shared_memory_warnings(|pid| Some(format!("program {pid}")))
}

/// A process asks whether it is alone. Returns once `status` names it.
async fn waiter(vfs: &Arc<Vfs>, request: LockRequest) -> JoinHandle<Result<(), FsError>> {
    let (before, node) = (warnings(vfs).len(), vfs.clone());
    let request = LockRequest {
        exclusive: true,
        ..request
    };
    let waiter = tokio::spawn(async move {
        node.wait_for_shared_memory(&request, pending(), |_| ready(false))
            .await
    });
    while warnings(vfs).len() == before {
        assert!(!waiter.is_finished(), "the request does not wait");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    waiter
}

#[tokio::test]
async fn one_rule_serves_both_libraries_and_a_signal_ends_the_wait() {
    let (_cluster, one, other) = two_nodes();
    for (name, byte, library) in [
        ("db-shm", 128, "SQLite"),
        ("lock.mdb", 0, "LMDB"),
        ("db-lock", 0, "LMDB"),
    ] {
        let ino = file(&one, name).await;
        write(&one, ino, 8191, b"x").await;
        let in_use = read_lock(ino, 1, byte, byte);
        one.lock(in_use, false).await.unwrap();
        for vfs in [&one, &other] {
            vfs.lookup(ROOT_INO, name.as_bytes()).await.unwrap();
        }
        assert_eq!(one.shared_memory_users(), [in_use.pid].into());
        let alone = LockRequest {
            exclusive: true,
            ..in_use
        };
        one.wait_for_shared_memory(&alone, pending(), |_| ready(false))
            .await
            .unwrap();
        let signal = tokio::time::sleep(Duration::from_millis(20));
        refused(
            other
                .wait_for_shared_memory(&alone, signal, |_| ready(false))
                .await,
            libc::EINTR,
        );
        assert_eq!(warnings(&other), [""; 0]);

        let waiter = waiter(&other, in_use).await;
        let expected = format!("program {} waits for the {library} database", in_use.pid);
        assert!(
            warnings(&other)[0].starts_with(&expected),
            "{:?}",
            warnings(&other)
        );
        one.unlock_process(ino, 1).await.unwrap();
        locks::soon(waiter).await.unwrap();
        assert_eq!(warnings(&other), [""; 0]);
    }
}

#[tokio::test]
async fn processes_of_one_node_share_the_lock_and_another_node_follows_the_last() {
    let (_cluster, one, other) = two_nodes();
    let ino = file(&one, "app.db-shm").await;
    other.lookup(ROOT_INO, b"app.db-shm").await.unwrap();
    for request in [in_use(ino, 1), in_use(ino, 2), read_lock(ino, 2, 127, 127)] {
        one.lock(request, false).await.unwrap();
    }
    let query = LockRequest {
        exclusive: true,
        ..in_use(ino, 3)
    };
    assert!(!one.get_lock(&query).await.unwrap().unwrap().exclusive);
    assert!(other.get_lock(&query).await.unwrap().unwrap().exclusive);
    for token in [1, 2] {
        refused(other.lock(in_use(ino, 3), false).await, libc::EAGAIN);
        one.unlock_process(ino, token).await.unwrap();
    }
    other.lock(in_use(ino, 3), false).await.unwrap();
    refused(one.lock(in_use(ino, 1), false).await, libc::EAGAIN);
}

#[tokio::test]
async fn two_nodes_that_ask_at_once_never_both_get_the_lock() {
    let (_cluster, one, other) = two_nodes();
    let ino = file(&one, "app.db-shm").await;
    for vfs in [&one, &other] {
        assert_eq!(vfs.get_lock(&in_use(ino, 1)).await.unwrap(), None);
    }
    let (first, second) = tokio::join!(one.lock(in_use(ino, 1), false), other.lock(in_use(ino, 1), false));
    assert!(first.is_err() || second.is_err());
    // A refused request leaves no lock behind.
    let winner = if first.is_ok() { &one } else { &other };
    winner.lock(in_use(ino, 2), false).await.unwrap();
}

#[tokio::test]
async fn a_waiting_node_gets_the_lock_when_the_holder_dies() {
    let (cluster, one, other) = two_nodes();
    let ino = file(&one, "app.db-shm").await;
    one.lock(in_use(ino, 1), false).await.unwrap();
    refused(other.lock(in_use(ino, 1), false).await, libc::EAGAIN);
    let waiter = locks::waiting(&other, in_use(ino, 1)).await;
    cluster
        .system(Op::ExpireSession {
            session: one.backend.session(),
        })
        .unwrap();
    locks::soon(waiter).await.unwrap();
}

#[tokio::test]
async fn other_files_and_other_ranges_stay_shared() {
    let (_cluster, one, other) = two_nodes();
    let (plain, index) = (file(&one, "records").await, file(&one, "app.db-shm").await);
    write(&one, plain, 4095, b"x").await;
    let plain_lock = file(&one, "job-lock").await;
    for request in [
        read_lock(plain, 1, 0, 0),
        read_lock(plain_lock, 1, 0, 0),
        in_use(plain, 1),
        read_lock(index, 1, 123, 123),
        read_lock(index, 1, 0, u64::MAX),
    ] {
        one.lock(request, false).await.unwrap();
        other.lock(request, false).await.unwrap();
    }
}

#[tokio::test]
async fn a_daemon_that_has_seen_no_lookup_finds_the_path() {
    let (cluster, one, other) = two_nodes();
    let parent = directory(&one, "site").await;
    let ino = one
        .make(parent, b"a\n.db-shm", new(FileKind::Regular, 0o644))
        .await
        .unwrap()
        .ino;
    one.lock(in_use(ino, 1), false).await.unwrap();
    commit_all(&one).await;
    refused(other.lock(in_use(ino, 1), false).await, libc::EAGAIN);
    let holder = cluster
        .reader()
        .session(one.backend.session())
        .unwrap()
        .unwrap()
        .node;
    let holder = cluster
        .reader()
        .nodes()
        .unwrap()
        .into_iter()
        .find(|node| node.id == holder)
        .unwrap();
    let _waiter = waiter(&other, in_use(ino, 1)).await;
    let warning = warnings(&other).concat();
    assert!(
        warning.contains(&format!(
            r#""/site/a\n.db", because process {} on {} has"#,
            in_use(ino, 1).pid,
            holder.name
        )),
        "{warning}"
    );
}

#[tokio::test]
async fn any_file_counts_as_an_index_if_the_search_ends_at_its_limit() {
    let cluster = cluster();
    let limits = PosixLimits {
        name_search_entries_max: 1,
        ..small_limits()
    };
    let [one, other] = [(); 2].map(|()| cluster.vfs(limits).unwrap());
    file(&one, "first").await;
    for (name, size) in [("a-shm", 3), ("b-shm", 32_768), ("c-shm", 200)] {
        let ino = file(&one, name).await;
        write(&one, ino, size - 1, b"x").await;
        one.lock(in_use(ino, 1), false).await.unwrap();
        refused(other.lock(in_use(ino, 1), false).await, libc::EAGAIN);
        waiter(&other, in_use(ino, 1)).await;
    }
    assert!(warnings(&other)[0].contains("has inode"));
}

#[tokio::test(start_paused = true)]
async fn after_a_wait_a_reader_gets_a_database_that_has_been_free_for_a_minute() {
    const SECOND: Duration = Duration::from_secs(1);
    let (_cluster, one, other) = two_nodes();
    for (name, data_name, byte) in [
        ("db-shm", "db", 128),
        ("lock.mdb", "data.mdb", 0),
        ("env-lock", "env", 0),
    ] {
        let (ino, data_file) = (file(&one, name).await, file(&one, data_name).await);
        write(&one, ino, 8191, b"x").await;
        let in_use = read_lock(ino, 1, byte, byte);
        one.lock(in_use, false).await.unwrap();
        other.lookup(ROOT_INO, name.as_bytes()).await.unwrap();
        let alone = LockRequest {
            exclusive: true,
            ..in_use
        };
        let ask = |is_reader: bool| {
            let only_reads = move |file| ready(is_reader && file == data_file);
            Box::pin(other.wait_for_shared_memory(&alone, pending(), only_reads))
        };
        let stop_service = async || one.unlock_process(ino, 1).await.unwrap();
        let start_service = async || one.lock(in_use, false).await.unwrap();

        // Each restart of the service begins the minute again.
        let mut reader = ask(true);
        for _ in 0..2 {
            assert!(timeout(100 * SECOND, &mut reader).await.is_err());
            assert!(warnings(&other)[0].contains("has it open"));
            stop_service().await;
            assert!(timeout(59 * SECOND, &mut reader).await.is_err());
            assert!(warnings(&other)[0].contains("free for a minute"));
            start_service().await;
        }
        assert!(timeout(2 * SECOND, &mut reader).await.is_err());
        stop_service().await;
        timeout(61 * SECOND, reader).await.unwrap().unwrap();
        assert_eq!(warnings(&other), [""; 0]);

        // A writer does not give way, and neither does a reader after a short turn.
        for (is_reader, wait) in [(false, 100 * SECOND), (true, SECOND / 2)] {
            start_service().await;
            let mut waiter = ask(is_reader);
            assert!(timeout(wait, &mut waiter).await.is_err());
            stop_service().await;
            // The unlock commits at its age of 5 seconds.
            timeout(10 * SECOND, waiter).await.unwrap().unwrap();
        }

        // A signal ends the minute, and so does a service that starts on the reader's node.
        start_service().await;
        let signal = tokio::time::sleep(30 * SECOND);
        let mut reader = Box::pin(other.wait_for_shared_memory(&alone, signal, |_| ready(true)));
        assert!(timeout(2 * SECOND, &mut reader).await.is_err());
        stop_service().await;
        refused(reader.await, libc::EINTR);

        start_service().await;
        let mut reader = ask(true);
        assert!(timeout(2 * SECOND, &mut reader).await.is_err());
        stop_service().await;
        assert!(timeout(2 * SECOND, &mut reader).await.is_err());
        other.lock(read_lock(ino, 2, byte, byte), false).await.unwrap();
        // The service may be about to begin its recovery.
        assert!(timeout(SECOND / 2, &mut reader).await.is_err());
        timeout(SECOND, reader).await.unwrap().unwrap();
    }
}

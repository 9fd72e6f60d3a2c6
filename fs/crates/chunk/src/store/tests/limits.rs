use super::*;

#[tokio::test]
async fn a_full_device_is_told_and_everything_stays_readable() {
    let disk = SimDisk::new();
    let store = open(&disk).expect("open");
    disk.set_capacity_bytes(150_000);
    let mut stored = Vec::new();
    let mut refused = 0;
    for seq in 0..40 {
        match store.put(id(seq), body(seq, 9000)).await {
            Ok(()) => stored.push(seq),
            Err(ChunkStoreError::NoSpace) => refused += 1,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(stored.len() > 5 && refused > 5);
    assert_eq!(*store.poisoned().borrow(), None);
    for seq in &stored {
        assert_eq!(store.read(id(*seq), 0, 0), Ok(body(*seq, 9000)));
    }
    // Deleting makes room.
    for seq in stored.drain(..stored.len() / 2) {
        store.remove(id(seq));
    }
    disk.set_capacity_bytes(170_000);
    while store
        .compact_step(1 << 20)
        .await
        .expect("compaction")
        .copied_bytes
        > 0
    {}
    drop(store);
    let store = open(&disk).expect("reopen");
    store.put(id(100), body(100, 9000)).await.expect("room again");
    for seq in stored {
        assert_eq!(store.read(id(seq), 0, 0), Ok(body(seq, 9000)));
    }
}

#[tokio::test]
async fn a_write_that_runs_out_of_room_half_way_leaves_no_trace() {
    let disk = SimDisk::new();
    let store = open(&disk).expect("open");
    for capacity in (20_000..60_000).step_by(700) {
        let before = store.stats();
        disk.set_capacity_bytes(capacity);
        // The store's own check of the free space is too coarse to notice this.
        let job = store.write(
            id(capacity),
            body(capacity, 30_000),
            Purpose::Move(Location::new(9, 9, RecordSize::of_body(9, None))),
            ChunkCaching::WithinBudget,
        );
        match job.await {
            Ok(()) => assert!(
                !store.contains(id(capacity)),
                "a move of what is not there is void"
            ),
            Err(error) => {
                assert_eq!(error, ChunkStoreError::NoSpace);
                assert_eq!(store.stats().live_bytes, before.live_bytes);
            }
        }
        disk.set_capacity_bytes(1 << 30);
        store.put(id(1), body(1, 5000)).await.expect("put");
        assert_eq!(store.read(id(1), 0, 0), Ok(body(1, 5000)));
    }
    drop(store);
    let store = open(&disk).expect("reopen");
    assert_eq!(store.read(id(1), 0, 0), Ok(body(1, 5000)));
    assert_eq!(store.stats().bad_blocks, 0);
}

#[tokio::test]
async fn the_reserve_is_kept_for_others() {
    let disk = SimDisk::new();
    disk.set_capacity_bytes(424 << 10);
    let options = StoreOptions {
        reserve_bytes: 400 << 10,
        ..options()
    };
    let store = ChunkStore::open(Arc::new(disk.clone()), Path::new(DIR), IDENTITY, options).expect("open");
    store.put(id(1), body(1, 50_000)).await.expect("within");
    assert_eq!(
        store.put(id(2), body(2, 90_000)).await,
        Err(ChunkStoreError::NoSpace)
    );
}

#[tokio::test]
async fn a_failed_sync_or_write_poisons() {
    for fail_sync in [true, false] {
        let disk = SimDisk::new();
        let store = open(&disk).expect("open");
        store.put(id(0), body(0, 5000)).await.expect("put");
        let mut poisoned = store.poisoned();
        assert_eq!(*poisoned.borrow_and_update(), None);
        if fail_sync {
            disk.fail_sync_at(1);
        } else {
            disk.fail_write_at(2);
        }
        assert!(matches!(
            store.put(id(1), body(1, 5000)).await,
            Err(ChunkStoreError::Poisoned(_))
        ));
        poisoned.changed().await.expect("changed");
        assert!(poisoned.borrow().is_some());
        assert!(!store.contains(id(1)));
        assert!(matches!(
            store.put(id(2), body(2, 5000)).await,
            Err(ChunkStoreError::Poisoned(_))
        ));
        assert_eq!(store.read(id(0), 0, 0), Ok(body(0, 5000)), "reading goes on");
    }
}

#[tokio::test]
async fn lengths_are_checked() {
    let store = open(&SimDisk::new()).expect("open");
    let too_long = Bytes::from(vec![0; CHUNK_BYTES_MAX as usize + 1]);
    for data in [Bytes::new(), too_long] {
        let len = data.len();
        assert_eq!(store.put(id(1), data).await, Err(ChunkStoreError::BadLength(len)));
    }
    store
        .put(id(1), Bytes::from(vec![7; CHUNK_BYTES_MAX as usize]))
        .await
        .expect("the largest fits");
    assert_eq!(
        store.read(id(1), CHUNK_BYTES_MAX - 1, 1),
        Ok(Bytes::from_static(&[7]))
    );
}

#[tokio::test]
async fn deleting_one_of_three_interleaved_files_makes_room_on_a_full_device() {
    const CHUNK_BYTES: usize = 4000;
    let disk = SimDisk::new();
    // The share that is kept is much more than a few packs, as on every real device.
    disk.set_capacity_bytes(32 << 20);
    let options = StoreOptions {
        reserve_percent: 10,
        ..options()
    };
    let store = ChunkStore::open(Arc::new(disk.clone()), Path::new(DIR), IDENTITY, options).expect("open");
    let store = Arc::new(store);
    let mut count = 0;
    // The POSIX layer checks the reserve in the same way.
    while disk.space(Path::new(DIR)).expect("space").available_bytes > (32 << 20) / 10 {
        let puts = (count..count + 60).map(|seq| store.put(id(seq), body(seq, CHUNK_BYTES)));
        assert!(futures::future::join_all(puts).await.iter().all(Result::is_ok));
        count += 60;
    }
    assert!(store.is_full());
    let before = disk.space(Path::new(DIR)).expect("space").available_bytes;
    let deleted: Vec<_> = (0..count).filter(|seq| seq % 3 == 0).collect();
    for seq in &deleted {
        store.remove(id(*seq));
    }
    while store
        .compact_step(1 << 20)
        .await
        .expect("compaction")
        .copied_bytes
        > 0
    {}
    drop(store);
    let freed = disk.space(Path::new(DIR)).expect("space").available_bytes - before;
    let wanted = deleted.len() as u64 * CHUNK_BYTES as u64 / 2;
    assert!(freed > wanted, "{freed} bytes are free again, {wanted} should be");
}

#[tokio::test]
async fn only_the_start_of_another_nodes_large_write_stays_in_the_page_cache() {
    let disk = SimDisk::new();
    let options = StoreOptions {
        pack_bytes: 8 << 20,
        ..options()
    };
    let store = ChunkStore::open(Arc::new(disk.clone()), Path::new(DIR), IDENTITY, options).expect("open");
    let chunk = Bytes::from(vec![7; 1 << 20]);
    for seq in 100..164 {
        let own = store.put_from(
            ChunkOrigin::Application,
            ChunkCaching::Keep,
            id(seq),
            chunk.clone(),
        );
        own.await.expect("put");
    }
    for seq in 0..64 {
        assert!(seq > 16 || disk.counters().cache_drops == 0);
        store.put(id(seq), chunk.clone()).await.expect("put");
    }
    assert!(disk.counters().cache_drops > 0);
    assert_eq!(store.read(id(63), 0, 0), Ok(chunk));
}

#[tokio::test]
async fn one_pack_too_many_closes_the_oldest_until_its_next_read() {
    let store = open(&SimDisk::new()).expect("open");
    let is_open = |seq| {
        let location = store.shared.index().get(id(seq)).expect("stored");
        store.shared.files.get_open(location.pack).is_some()
    };

    // Each of these chunks needs a pack of its own.
    let last = files::OPEN_FILES_MAX as u64;
    for seq in 0..=last {
        store.put(id(seq), body(seq, 40_000)).await.expect("put");
    }
    assert!(!is_open(0));
    assert!((1..=last).all(is_open));

    assert_eq!(store.read(id(0), 0, 0), Ok(body(0, 40_000)));
    assert!(is_open(0));
    assert!(!is_open(1));
}

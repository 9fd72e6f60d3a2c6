//! Each call counts for its volume or its top directory.

use raftstore::meta::RenameMode;

use super::projects::{file_in, volume};
use super::*;
use crate::load::{CallCounts, CallingApplication};

fn count(vfs: &Vfs, ino: Ino, thread: u32) {
    let identify = || {
        Some(CallingApplication {
            name: thread.to_string(),
            container_id: None,
        })
    };
    let call = CallCounts {
        calls: 1,
        ..CallCounts::default()
    };
    vfs.count_call(vfs.call_source(ino, thread, identify), &call);
}

fn tree_of(vfs: &Vfs, ino: Ino) -> String {
    count(vfs, ino, 1);
    vfs.take_counted_calls().remove(0).tree
}

#[tokio::test]
async fn files_are_located_with_and_without_a_lookup() {
    let (_cluster, vfs, _) = two_nodes();
    let web = volume(&vfs, "web", 0, 0).await;
    assert_eq!(tree_of(&vfs, file_in(&vfs, web.root, "page").await), "web");
    let (shop, old) = (directory(&vfs, "shop").await, directory(&vfs, "old").await);
    let below = vfs.make(shop, b"db", new(FileKind::Directory, 0o755));
    let below = below.await.unwrap().ino;
    let (seen, unseen) = (file_in(&vfs, below, "a").await, file_in(&vfs, below, "b").await);
    vfs.lookup(below, b"a").await.unwrap();
    assert_eq!([seen, unseen].map(|ino| tree_of(&vfs, ino)), ["/shop", "/"]);
    vfs.locate_counted_files().unwrap();
    vfs.rename(below, b"a", old, b"a", RenameMode::Replace)
        .await
        .unwrap();
    assert_eq!([seen, unseen].map(|ino| tree_of(&vfs, ino)), ["/old", "/shop"]);
}

#[tokio::test]
async fn programs_get_a_limited_number_of_rows_and_only_on_request() {
    let (_cluster, vfs, _) = two_nodes();
    for (is_wanted, rows) in [(false, 1), (true, 257)] {
        vfs.identify_applications(is_wanted);
        (0..2000).for_each(|thread| count(&vfs, ROOT_INO, thread));
        let counted = vfs.take_counted_calls();
        assert_eq!(counted.len(), rows);
        assert_eq!(counted.iter().map(|row| row.counts.calls).sum::<u64>(), 2000);
    }
}

/// A synced write is two calls, and takes about 1 ms of processor time on three nodes.
#[tokio::test]
#[ignore = "a measurement"]
async fn counting_costs_at_most_2_percent_of_a_synced_write() {
    const CALLS: u32 = 100_000;
    let (_cluster, vfs, _) = two_nodes();
    let (root, mut files) = (volume(&vfs, "web", 0, 0).await.root, Vec::new());
    for number in 0..10_000 {
        files.push(file_in(&vfs, root, &number.to_string()).await);
    }
    commit_all(&vfs).await;
    let mean_time = |call: &dyn Fn(u32)| {
        let start = tokio::time::Instant::now();
        (0..CALLS).for_each(call);
        start.elapsed() / CALLS
    };
    let same = mean_time(&|_| count(&vfs, files[0], 1));
    let forgotten = mean_time(&|call| count(&vfs, files[call as usize % files.len()], 1));
    let created = mean_time(&|call| {
        count(&vfs, root, 1);
        vfs.load
            .trees
            .note_parent(Ino::MAX - u64::from(call), FileKind::Regular, root);
    });
    eprintln!(
        "counting a call: {same:?} on one file, {forgotten:?} on 10,000 in turn, {created:?} for a create"
    );
    assert!((same * 2).as_micros() < 20);
}

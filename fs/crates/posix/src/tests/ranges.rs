//! Nodes that use more inodes than they can hold leases of.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bramble_backend::lease::LeaseHolder as _;
use bramble_write_behind as write_behind;
use parking_lot::Mutex;
use raftstore::meta::{AttrChange, XattrMode};

use super::leases::{LocalLeader, leased_node, leased_pair, leased_vfs, opened};
use super::*;

/// More than the limit of leases.
const FILES: usize = 400;

/// Creates committed files. This node holds leases of few of them.
async fn many_files(vfs: &Vfs) -> Vec<Ino> {
    let mut files = Vec::with_capacity(FILES);
    for index in 0..FILES {
        let (ino, handle) = opened(vfs, &format!("f{index}")).await;
        vfs.release(ino, handle).await.unwrap();
        files.push(ino);
    }
    vfs.sync(ROOT_INO, None).await.unwrap();
    files
}

#[tokio::test]
async fn attributes_of_many_files_are_asked_for_together_and_never_old() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let one = leased_vfs(&cluster, &leader, small_limits());
    let other = leased_vfs(&cluster, &leader, small_limits());
    let files = many_files(&one).await;
    let before = leader.requests.load(Ordering::Relaxed);
    for ino in &files {
        assert_eq!(one.getattr(*ino).await.unwrap().size, 0);
    }
    let asked = leader.requests.load(Ordering::Relaxed) - before;
    assert!(asked < FILES / 10, "{asked} requests for {FILES} files");
    // Another node changes some files and creates others, so the first node loses its lease of the range.
    for (index, ino) in files.iter().enumerate().step_by(29) {
        write(&other, *ino, 0, b"changed").await;
        assert_eq!(one.getattr(*ino).await.unwrap().size, 7, "file {index}");
        let (made, _) = opened(&other, &format!("made{index}")).await;
        write(&other, made, 0, b"made").await;
        let name = format!("made{index}");
        let found = one.lookup(ROOT_INO, name.as_bytes()).await.unwrap();
        assert_eq!((found.ino, found.size), (made, 4));
        write(&other, made, 0, b"longer").await;
        assert_eq!(one.getattr(made).await.unwrap().size, 6);
        for near in &files[index..(index + 20).min(FILES)] {
            let size = if ino == near { 7 } else { 0 };
            assert_eq!(one.getattr(*near).await.unwrap().size, size);
        }
    }
}

#[tokio::test]
async fn the_lease_of_a_mapped_file_stays_however_many_others_come() {
    let (_, backend, one, other) = leased_pair();
    let files = many_files(&other).await;
    // This thread takes the place of the kernel.
    one.invalidations().attach();
    let forgotten = Arc::new(Mutex::new(Vec::new()));
    let kernel = std::thread::spawn({
        let (one, forgotten) = (one.clone(), forgotten.clone());
        move || {
            while let Some((next, _)) = one.invalidations().next() {
                let mut forgotten = forgotten.lock();
                forgotten.push(next);
                one.invalidations().delivered(next);
            }
        }
    });
    let mapped = files[0];
    let handle = one.open(mapped, READ_WRITE).await.unwrap().handle;
    one.invalidations().mark_cached(mapped);
    for ino in &files {
        let opened = one.open(*ino, READ_WRITE).await.unwrap();
        one.release(*ino, opened.handle).await.unwrap();
    }
    assert!(
        write_behind::holder(&backend).status().shared < FILES / 2,
        "leases were given up"
    );
    // These bytes are not committed yet, but the mapping must show them.
    let written = write(&other, mapped, 0, b"new");
    tokio::time::timeout(Duration::from_secs(10), written)
        .await
        .unwrap();
    assert_eq!(*forgotten.lock(), [mapped]);
    one.release(mapped, handle).await.unwrap();
    one.invalidations().detach();
    kernel.join().unwrap();
}

#[tokio::test]
async fn a_range_covers_extended_attributes_until_another_node_sets_one() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let [one, other] = [(); 2].map(|()| leased_vfs(&cluster, &leader, small_limits()));
    let files = many_files(&one).await;
    let before = leader.requests.load(Ordering::Relaxed);
    for ino in &files {
        one.get_xattr(*ino, b"user.a").await.unwrap_err();
    }
    let asked = leader.requests.load(Ordering::Relaxed) - before;
    assert!(asked < FILES / 10, "{asked} requests for {FILES} files");
    let set = other.set_xattr(files[100], b"user.a", "new".into(), XattrMode::Create, false);
    set.await.unwrap();
    assert_eq!(one.get_xattr(files[100], b"user.a").await.unwrap(), "new");
}

#[tokio::test]
async fn only_a_program_that_skips_no_files_gets_leases_ahead() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let [one, other] = [(); 2].map(|()| leased_vfs(&cluster, &leader, small_limits()));
    many_files(&other).await;
    one.read_dir(ROOT_INO, 0, 0, FILES).await.unwrap();
    let requests_to_remove = async |indexes: Vec<usize>| {
        let before = leader.requests.load(Ordering::Relaxed);
        for index in indexes {
            one.unlink(ROOT_INO, format!("f{index}").as_bytes())
                .await
                .unwrap();
        }
        leader.requests.load(Ordering::Relaxed) - before
    };
    assert_eq!(requests_to_remove((0..20).step_by(2).collect()).await, 10);
    let asked = requests_to_remove((20..300).collect()).await;
    assert!(asked < 70, "{asked} requests for 280 files");
}

#[tokio::test]
async fn a_run_gets_leases_across_directories_but_none_outside_of_its_tree() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let options = write_behind::WriteBehindOptions::default();
    let [one, other] = [(); 2].map(|()| leased_node(&cluster, &leader, small_limits(), options).1);
    let make = async |parent, name: &str, kind| {
        let made = other.make(parent, name.as_bytes(), new(kind, 0o755)).await;
        (parent, name.to_owned(), made.unwrap().ino)
    };
    let mut entries = vec![make(ROOT_INO, "site", FileKind::Directory).await];
    for directory in 0..40 {
        let made = make(entries[0].2, &directory.to_string(), FileKind::Directory).await;
        entries.push(made.clone());
        for file in 0..9 {
            entries.push(make(made.2, &file.to_string(), FileKind::Regular).await);
        }
    }
    let (.., neighbour) = make(ROOT_INO, "database", FileKind::Regular).await;
    other.sync(ROOT_INO, None).await.unwrap();
    let requests = || leader.requests.load(Ordering::Relaxed);
    let before = requests();
    for (parent, name, ino) in &entries {
        one.lookup(*parent, name.as_bytes()).await.unwrap();
        one.setattr(*ino, AttrChange::default()).await.unwrap();
    }
    let asked = requests() - before;
    assert!(asked < 60, "{asked} requests for {} entries", entries.len());
    write(&other, neighbour, 0, b"row").await;
    assert_eq!(requests() - before, asked, "the other node has kept its lease");
}

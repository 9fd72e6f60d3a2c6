//! The requests into which the kernel splits a call, with changes of another node between them.

use std::future::ready;

use bramble_backend::ReadSet;
use raftstore::meta::RenameMode;

use super::*;

const THREAD: u32 = 7;

async fn ask(vfs: &Vfs, name: &'static str, is_renaming: bool) -> Result<Option<Ino>, FsError> {
    let answer = vfs
        .answer_lookup(THREAD, ROOT_INO, name.into(), ready(is_renaming))
        .await;
    let (inode, _) = answer.inspect_err(|error| vfs.note_failure(THREAD, error))?;
    Ok(inode.map(|inode| inode.ino))
}

async fn rename(vfs: &Vfs, from: &str, to: &str) {
    vfs.rename(
        ROOT_INO,
        from.as_bytes(),
        ROOT_INO,
        to.as_bytes(),
        RenameMode::Replace,
    )
    .await
    .unwrap();
}

#[tokio::test]
async fn a_rename_never_finds_a_moved_file_under_both_names() {
    let (_cluster, one, other) = two_nodes();
    let ino = file(&other, "a").await;
    assert_eq!(ask(&one, "a", true).await.unwrap(), Some(ino));
    rename(&other, "a", "b").await;
    // Twice, for a kernel that knew the name.
    for _ in 0..2 {
        refused(ask(&one, "b", true).await, libc::ESTALE);
    }
    // The kernel makes no third attempt, so the second one must not be refused.
    one.answer_getattr(THREAD, ROOT_INO).await.unwrap();
    assert_eq!(ask(&one, "b", true).await.unwrap(), Some(ino));
    rename(&other, "b", "c").await;
    assert_eq!(ask(&one, "c", true).await.unwrap(), None);
    one.end_path_walk(THREAD);
    assert_eq!(ask(&one, "c", true).await.unwrap(), Some(ino));
}

#[tokio::test]
async fn other_calls_and_hard_links_are_not_refused() {
    let (_cluster, one, other) = two_nodes();
    let ino = file(&other, "a").await;
    assert_eq!(ask(&one, "a", false).await.unwrap(), Some(ino));
    rename(&other, "a", "b").await;
    assert_eq!(ask(&one, "b", false).await.unwrap(), Some(ino));
    one.link(ino, ROOT_INO, b"c").await.unwrap();
    assert_eq!(ask(&one, "c", true).await.unwrap(), Some(ino));
}

#[tokio::test]
async fn a_listing_asks_for_leases_only_after_a_lookup() {
    let (_, _, one, other) = leases::leased_pair();
    let dir = directory(&one, "d").await;
    let mut files = Vec::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        let made = one
            .make(dir, name.as_bytes(), new(FileKind::Regular, 0o644))
            .await;
        files.push(made.unwrap().ino);
    }
    commit_all(&one).await;
    write(&one, files[5], 0, b"unsynced").await;

    let is_leased = || other.backend.is_fresh(ReadSet::attributes(&files[5..]));
    let handle = other.open_dir(dir).await.unwrap();
    let first_page = other.answer_listing(THREAD, dir, handle, 0, 4).await.unwrap();
    let cookie = first_page[3].0.cookie;
    drop(first_page);
    let list_rest = async || {
        other
            .answer_listing(THREAD, dir, handle, cookie, 10)
            .await
            .unwrap()
            .len()
    };
    assert_eq!(list_rest().await, 4);
    assert!(!is_leased());

    let lookup = other.answer_lookup(THREAD, dir, "a".into(), ready(false));
    drop(lookup.await.unwrap());
    assert_eq!(list_rest().await, 4);
    assert!(is_leased());
}

//! The requests into which the kernel splits a call, with changes of another node between them.

use std::future::ready;

use raftstore::meta::RenameMode;

use super::super::OpenCache;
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
async fn a_listing_is_kept_only_while_nothing_has_changed() {
    let (_cluster, one, other) = two_nodes();
    // The kernel never keeps the root's listing, because a setting can hide one of its names.
    let dir = directory(&one, "d").await;
    let linked = file(&one, "f").await;
    commit_all(&one).await;
    let list = async || {
        let opened = one.open_dir(dir).await.unwrap();
        one.read_dir(dir, 0, 0, 10).await.unwrap();
        one.release_dir(dir, opened.handle);
        opened.cache
    };
    assert_eq!([list().await, list().await], [OpenCache::Renew, OpenCache::Keep]);
    let slow = one.open_dir(dir).await.unwrap();
    other.link(linked, dir, b"f").await.unwrap();
    // The thread of the open handle may still store old entries.
    assert_eq!([list().await, list().await], [OpenCache::Bypass; 2]);
    one.release_dir(dir, slow.handle);
    assert_eq!([list().await, list().await], [OpenCache::Renew, OpenCache::Keep]);
}

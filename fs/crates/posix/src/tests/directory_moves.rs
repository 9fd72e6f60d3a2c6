//! A node moves directories ahead of the log, and no two nodes make a loop together.

use raftstore::meta::RenameMode;

use super::leases::leased_pair;
use super::*;

/// Makes `levels` directories, each inside of the last one, and returns the lowest. The highest is `name`.
async fn chain(vfs: &Vfs, name: &str, levels: usize) -> Ino {
    let mut lowest = directory(vfs, name).await;
    for _ in 1..levels {
        let made = vfs.make(lowest, b"below", new(FileKind::Directory, 0o755));
        lowest = made.await.unwrap().ino;
    }
    lowest
}

#[tokio::test(start_paused = true)]
async fn only_a_move_to_a_very_deep_directory_waits_for_its_commit() {
    for (levels, is_committed) in [(3, false), (64, false), (65, true)] {
        let (cluster, _, one, _) = leased_pair();
        let (moved, target) = (
            directory(&one, "moved").await,
            chain(&one, "target", levels).await,
        );
        commit_all(&one).await;
        let rename = one.rename(ROOT_INO, b"moved", target, b"moved", RenameMode::Replace);
        rename.await.unwrap();
        let committed_parent = || cluster.reader().inode(moved).unwrap().unwrap().parent;
        assert_eq!(stat(&one, moved).await.parent, target);
        assert_eq!(committed_parent() == target, is_committed, "{levels} levels");
        commit_all(&one).await;
        assert_eq!(committed_parent(), target);
    }
}

/// The two moves have no parent and no moved directory in common.
#[tokio::test(start_paused = true)]
async fn the_second_of_two_moves_that_would_make_a_loop_is_refused() {
    for (levels, mode) in [
        (4, RenameMode::Replace),
        (4, RenameMode::Exchange),
        (80, RenameMode::Replace),
    ] {
        let (cluster, _, one, other) = leased_pair();
        let lowest = [chain(&one, "a", 4).await, chain(&one, "b", levels).await];
        let mut tops = Vec::new();
        for (name, lowest) in [b"a", b"b"].into_iter().zip(lowest) {
            tops.push(one.lookup_local(ROOT_INO, name).unwrap().unwrap());
            let made = one.make(lowest, b"file", new(FileKind::Regular, 0o644));
            made.await.unwrap();
        }
        commit_all(&one).await;
        let move_below = async |vfs: &Vfs, top, target| match mode {
            RenameMode::Exchange => vfs.rename(target, b"file", top, b"below", mode).await,
            _ => vfs.rename(top, b"below", target, b"moved", mode).await,
        };
        move_below(&one, tops[1], lowest[0]).await.unwrap();
        refused(move_below(&other, tops[0], lowest[1]).await, libc::EINVAL);
        commit_all(&one).await;
        assert_eq!(cluster.reader().inode(tops[1]).unwrap().unwrap().nlink, 2);
    }
}

/// A silent node would lose its session if this change needed its move.
#[tokio::test(start_paused = true)]
async fn a_change_in_a_directory_above_the_target_needs_no_commit_of_a_move() {
    let (cluster, _, one, other) = leased_pair();
    let lowest = chain(&one, "site", 3).await;
    let (site, parent) = (
        one.lookup_local(ROOT_INO, b"site"),
        stat(&one, lowest).await.parent,
    );
    let moved = one.make(parent, b"job", new(FileKind::Directory, 0o755));
    let moved = moved.await.unwrap().ino;
    commit_all(&one).await;
    let rename = one.rename(parent, b"job", lowest, b"job", RenameMode::Replace);
    rename.await.unwrap();
    let made = other.make(site.unwrap().unwrap(), b"file", new(FileKind::Regular, 0o644));
    made.await.unwrap();
    assert_eq!(cluster.reader().inode(moved).unwrap().unwrap().parent, parent);
}

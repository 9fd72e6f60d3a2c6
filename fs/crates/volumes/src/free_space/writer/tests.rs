use std::sync::Arc;

use bramble_posix::testing::LocalCluster;
use bramble_posix::{PosixLimits, Vfs, WriteRequest};
use raftstore::meta::{NewInode, Op, ROOT_INO, VolumeOp};

use super::*;

/// Plain directories, whose old files are emptied below a snapshot.
struct Tree {
    cluster: Arc<LocalCluster>,
    vfs: Arc<Vfs>,
    old_files: Vec<Ino>,
}

impl Tree {
    /// Has the directory `small`, which loses two bytes.
    async fn new() -> Self {
        let cluster = LocalCluster::new(1 << 30).unwrap();
        let mut tree = Self {
            vfs: cluster.vfs(PosixLimits::default()).unwrap(),
            cluster,
            old_files: Vec::new(),
        };
        let small = tree.make(ROOT_INO, "small", FileKind::Directory).await;
        tree.add_old_file(small, &[2]).await;
        tree
    }

    async fn make(&self, parent: Ino, name: &str, kind: FileKind) -> Ino {
        let new = NewInode {
            kind,
            ..NewInode::file()
        };
        self.vfs.make(parent, name.as_bytes(), new).await.unwrap().ino
    }

    async fn add_empty(&self, parent: Ino, kind: FileKind, count: usize) {
        for number in 0..count {
            self.make(parent, &number.to_string(), kind).await;
        }
    }

    /// The file has one extent of each length.
    async fn add_old_file(&mut self, directory: Ino, lens: &[usize]) {
        let ino = self.make(directory, "old", FileKind::Regular).await;
        for (number, len) in (0..).zip(lens) {
            let request = WriteRequest {
                ino,
                offset: number << 20,
                data: vec![1; *len].into(),
                append: false,
                from_mapping: false,
                kill_suid_sgid: false,
            };
            self.vfs.write(request).await.unwrap();
        }
        self.old_files.push(ino);
    }

    async fn busiest(self) -> String {
        let snapshot = VolumeOp::Snapshot {
            volume: OUTSIDE_NAME.into(),
            name: "then".into(),
        };
        self.cluster.system(Op::Volume(snapshot)).unwrap();
        for ino in self.old_files {
            let emptying = raftstore::meta::AttrChange {
                size: Some(0),
                ..Default::default()
            };
            self.vfs.setattr_through(ino, None, emptying).await.unwrap();
        }

        let reader = self.cluster.reader();
        let snapshots = reader.snapshots(None).unwrap();
        busiest_directory(&reader, snapshots.iter()).unwrap().unwrap()
    }
}

#[tokio::test]
async fn the_search_reads_only_the_first_top_directories() {
    for (position, busiest) in [(TOP_DIRECTORIES_MAX, "large"), (TOP_DIRECTORIES_MAX + 1, "small")] {
        let mut tree = Tree::new().await;
        tree.add_empty(ROOT_INO, FileKind::Directory, position - 2).await;
        let large = tree.make(ROOT_INO, "large", FileKind::Directory).await;
        tree.add_old_file(large, &[3]).await;
        assert_eq!(tree.busiest().await, busiest);
    }
}

#[tokio::test]
async fn the_top_directories_share_the_names_that_the_search_reads() {
    const TOPS: usize = 128;
    for (position, busiest) in [(NAMES_MAX / TOPS, "large"), (NAMES_MAX / TOPS + 1, "small")] {
        let mut tree = Tree::new().await;
        tree.add_empty(ROOT_INO, FileKind::Directory, TOPS - 2).await;
        let large = tree.make(ROOT_INO, "large", FileKind::Directory).await;
        tree.add_empty(large, FileKind::Regular, position - 1).await;
        tree.add_old_file(large, &[3]).await;
        assert_eq!(tree.busiest().await, busiest);
    }
}

#[tokio::test]
async fn only_the_first_extents_of_a_file_count() {
    for (position, busiest) in [(EXTENTS_MAX, "large"), (EXTENTS_MAX + 1, "medium")] {
        let mut tree = Tree::new().await;
        let medium = tree.make(ROOT_INO, "medium", FileKind::Directory).await;
        tree.add_old_file(medium, &[2 * EXTENTS_MAX]).await;

        let mut lens = vec![1; position - 1];
        lens.push(2 * EXTENTS_MAX);
        let large = tree.make(ROOT_INO, "large", FileKind::Directory).await;
        tree.add_old_file(large, &lens).await;
        assert_eq!(tree.busiest().await, busiest);
    }
}

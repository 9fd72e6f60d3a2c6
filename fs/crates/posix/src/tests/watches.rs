//! The announcer and the lives of orphans, with a fake kernel.

use std::collections::BTreeSet;
use std::time::Duration;

use bramble_backend::mount_log::MountLog;
use parking_lot::Mutex;
use raftstore::meta::{Event, NodeId, Observer as _, RenameMode};
use tokio::runtime::Handle;

use super::leases::opened;
use super::*;
use crate::KernelInodes;
use crate::watches::*;

#[derive(Default)]
struct FakeKernel {
    inodes: Mutex<BTreeSet<Ino>>,
    calls: Mutex<Vec<String>>,
}

impl KernelInodes for FakeKernel {
    fn has(&self, ino: Ino) -> bool {
        self.inodes.lock().contains(&ino)
    }
}

impl MountHost for Arc<FakeKernel> {
    fn find_watches(&mut self) -> (Option<WatchMasks>, Duration) {
        (Some([(ROOT_INO, libc::IN_ALL_EVENTS)].into()), Duration::ZERO)
    }

    fn mounted_paths(&mut self) -> Option<Vec<String>> {
        Some(vec!["/mounted".into(), "/other/data".into()])
    }

    fn call(&mut self, replay: &Replay) -> Result<(), ReplayError> {
        let (event, path) = match replay {
            Replay::Create { path, .. } => ("create", path),
            Replay::Delete { path, .. } => ("delete", path),
            Replay::Move { to, .. } => ("move", to),
            Replay::Modify(path) => ("modify", path),
            Replay::Attrib(path) => ("attrib", path),
            Replay::CloseWrite(path) | Replay::ClosePhantom(path) => ("close", path),
            Replay::Revalidate(_) | Replay::Evict(_) | Replay::Prune(_) => return Ok(()),
        };
        self.calls
            .lock()
            .push(format!("{event} {}", path.name.escape_ascii()));
        Ok(())
    }
}

struct OneWriter(Arc<Vfs>);

#[async_trait::async_trait]
impl RemoteWriters for OneWriter {
    async fn uncommitted(&self, _node: NodeId) -> Option<Vec<(Ino, bool)>> {
        None
    }

    async fn unfinished(&self, _node: NodeId, inodes: &[Ino]) -> Option<Vec<Ino>> {
        Some(self.0.unfinished_among(inodes))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_gets_the_nearest_safe_events() {
    let (cluster, here, writer) = two_nodes();
    let (kernel, changes) = (Arc::<FakeKernel>::default(), Arc::new(RemoteChanges::after(0)));
    cluster.store().observe(changes.clone());
    here.set_kernel_inodes(kernel.clone(), changes.clone());
    let (writers, host) = (Arc::new(OneWriter(writer.clone())), Box::new(kernel.clone()));
    let log = MountLog::create().unwrap().0;
    let mut announcer = Announcer::new(
        here.clone(),
        changes.clone(),
        Some(writers),
        host,
        log,
        Handle::current(),
    );
    let mut events = async || {
        commit_all(&writer).await;
        tokio::task::block_in_place(|| announcer.round()).unwrap();
        std::mem::take(&mut *kernel.calls.lock()).join(", ")
    };
    // A gap makes the first search urgent.
    changes.applied(0, &[Event::Reset]);
    events().await;

    let (ino, handle) = opened(&writer, "part").await;
    write(&writer, ino, 0, b"half").await;
    assert_eq!(events().await, "create part, modify part");
    assert_eq!(events().await, "");
    writer.release(ino, handle).await.unwrap();
    writer
        .rename(ROOT_INO, b"part", ROOT_INO, b"whole", RenameMode::Replace)
        .await
        .unwrap();
    assert_eq!(events().await, "close part, move whole");

    // The event of this node's program stays the last one.
    writer.unlink(ROOT_INO, b"whole").await.unwrap();
    file(&here, "whole").await;
    assert_eq!(events().await, "");

    directory(&here, "other").await;
    for (name, expected) in [
        ("mounted", "modify mounted, attrib mounted, close mounted"),
        ("data", "create data, close data"),
    ] {
        let ino = file(&writer, name).await;
        kernel.inodes.lock().insert(ino);
        assert_eq!(events().await, expected);
    }

    changes.applied(0, &[Event::Reset]);
    assert_eq!(events().await.matches(" whole").count(), 4);
}

#[tokio::test]
async fn an_orphan_lives_until_the_kernel_has_forgotten_it() {
    let (_cluster, here, other) = two_nodes();
    let kernel = Arc::<FakeKernel>::default();
    here.set_kernel_inodes(kernel.clone(), Arc::new(RemoteChanges::after(0)));
    for remover in [&here, &other] {
        let ino = file(&here, "bound").await;
        kernel.inodes.lock().insert(ino);
        write(&here, ino, 0, b"old").await;
        remover.unlink(ROOT_INO, b"bound").await.unwrap();
        assert_eq!(here.used_among(&[ino]), [ino]);
        let opened = here.open(ino, READ).await.unwrap();
        assert_eq!(&read_all(&here, ino).await[..], b"old");
        here.release(ino, opened.handle).await.unwrap();

        kernel.inodes.lock().clear();
        assert!(here.used_among(&[ino]).is_empty());
        // A late reply brings the inode back, while the leader frees it.
        kernel.inodes.lock().insert(ino);
        refused(here.open(ino, READ).await, libc::ESTALE);
    }
}

//! The kernel caches the attributes of a file that is open for writing, until its next change.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bramble_backend::{AnswerKind, KernelEntry, KernelNotifier};
use raftstore::meta::{AttrChange, Fallocate};

use super::leases::{leased_pair, opened};
use super::*;

#[derive(Default)]
struct CountingKernel(AtomicUsize);

impl CountingKernel {
    /// The notifications since the last call.
    fn take(&self) -> usize {
        self.0.swap(0, Ordering::Relaxed)
    }
}

impl KernelNotifier for CountingKernel {
    fn can_forget(&self, _kind: AnswerKind) -> bool {
        true
    }

    fn forget(&self, _entry: &KernelEntry) -> bool {
        self.0.fetch_add(1, Ordering::Relaxed);
        true
    }
}

async fn is_answer_cached(vfs: &Vfs, ino: Ino) -> bool {
    let (_, permit) = vfs.answer_getattr(1, ino).await.unwrap();
    !permit.time.is_zero()
}

/// The longer no other node wants a lease, the longer the kernel may cache.
async fn give_cached_answer(vfs: &Vfs, ino: Ino) {
    let waiting = async {
        while !is_answer_cached(vfs, ino).await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let given = tokio::time::timeout(Duration::from_secs(20), waiting).await;
    given.expect("the kernel may cache nothing");
}

#[tokio::test]
async fn the_first_change_after_a_cached_answer_expires_it() {
    let (_, _, one, _) = leased_pair();
    let kernel = Arc::new(CountingKernel::default());
    one.set_notifier(kernel.clone());
    let (ino, handle) = opened(&one, "table").await;
    write(&one, ino, 0, b"first").await;
    assert_eq!(kernel.take(), 0);

    give_cached_answer(&one, ino).await;
    write(&one, ino, 0, b"second").await;
    assert_eq!(kernel.take(), 1);
    write(&one, ino, 0, b"third").await;
    assert_eq!(kernel.take(), 0);

    give_cached_answer(&one, ino).await;
    let root = Caller { uid: 0, gid: 0 };
    one.fallocate(ino, Fallocate::PunchHole, 0, 2, root)
        .await
        .unwrap();
    assert!(kernel.take() > 0);

    // The kernel drops the attributes itself when the next writer begins.
    give_cached_answer(&one, ino).await;
    one.release(ino, handle).await.unwrap();
    one.expire_attributes(ino);
    assert_eq!(kernel.take(), 0);
}

#[tokio::test]
async fn an_answer_that_a_write_has_overtaken_is_not_cached() {
    let (_, _, one, _) = leased_pair();
    one.set_notifier(Arc::new(CountingKernel::default()));
    let (ino, _) = opened(&one, "table").await;
    write(&one, ino, 0, b"first").await;
    let before = one.getattr(ino).await.unwrap();
    assert!(one.do_writers_allow_caching(&before, AnswerKind::Attributes));
    assert!(!one.do_writers_allow_caching(&before, AnswerKind::Name));

    write(&one, ino, 0, b"other").await;
    assert!(!one.do_writers_allow_caching(&before, AnswerKind::Attributes));
}

#[tokio::test]
async fn a_file_that_a_mapping_could_fill_unnoticed_is_not_cached() {
    let (_, _, one, _) = leased_pair();
    one.set_notifier(Arc::new(CountingKernel::default()));
    let (ino, _) = opened(&one, "sparse").await;
    give_cached_answer(&one, ino).await;

    let change = AttrChange {
        size: Some(4096),
        ..AttrChange::default()
    };
    one.setattr(ino, change).await.unwrap();
    assert!(!is_answer_cached(&one, ino).await);
}

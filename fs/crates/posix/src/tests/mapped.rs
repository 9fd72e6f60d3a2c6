//! Mapped pages, with a thread in place of the kernel.

use std::thread::JoinHandle;
use std::time::Duration;

use bramble_backend::CachedAnswer;

use super::*;

const PAGE: u32 = 16;

/// A kernel that has one page of a file, changed through a mapping. It writes the page back before it drops
/// it.
struct Mapping {
    vfs: Arc<Vfs>,
    kernel: JoinHandle<()>,
}

impl Mapping {
    /// Reads the first page of `ino`, and changes its bytes from `offset` on.
    async fn change(vfs: &Arc<Vfs>, ino: Ino, offset: usize, bytes: &[u8]) -> Self {
        vfs.invalidations().attach();
        let mut page = vfs.read_pages(ino, 0, PAGE).await.unwrap().to_vec();
        page[offset..offset + bytes.len()].copy_from_slice(bytes);
        let mut dirty = Some(WriteRequest {
            from_mapping: true,
            ..at(ino, 0, &page)
        });
        let (runtime, kernels) = (tokio::runtime::Handle::current(), vfs.clone());
        let kernel = std::thread::spawn(move || {
            while let Some((dropped, _)) = kernels.invalidations().next() {
                if dropped == ino
                    && let Some(page) = dirty.take()
                {
                    runtime.block_on(kernels.write(page)).unwrap();
                }
                kernels.invalidations().delivered(dropped);
            }
        });
        Self {
            vfs: vfs.clone(),
            kernel,
        }
    }

    fn end(self) {
        self.vfs.invalidations().detach();
        self.kernel.join().unwrap();
    }
}

#[tokio::test]
async fn a_page_that_the_kernel_read_before_a_write_brings_no_old_bytes_back() {
    let (_, vfs, _) = two_nodes();
    let ino = file(&vfs, "file").await;
    let handle = vfs.open(ino, READ_WRITE).await.unwrap().handle;
    write(&vfs, ino, 0, &[b'-'; 12]).await;
    // The kernel has dropped the page for this write. The mapping makes it read the page again before the
    // write arrives.
    let mapping = Mapping::change(&vfs, ino, 0, b"mapped").await;
    write(&vfs, ino, 6, b"written...").await;
    assert_eq!(read_all(&vfs, ino).await, "mappedwritten...");
    mapping.end();
    vfs.release(ino, handle).await.unwrap();
}

#[tokio::test]
async fn a_changed_page_holds_up_no_other_node_and_takes_back_none_of_its_bytes() {
    let (_, one, other) = two_nodes();
    let ino = file(&one, "file").await;
    write(&one, ino, 0, &[b'-'; 12]).await;
    commit_all(&one).await;
    // Both nodes have a shared lease, and the first one a changed page.
    assert_eq!(read_all(&other, ino).await.len(), 12);
    let mapping = Mapping::change(&one, ino, 0, b"mapped").await;
    let written = write(&other, ino, 6, b"other.");
    let in_time = tokio::time::timeout(Duration::from_secs(1), written).await;
    assert!(in_time.is_ok(), "the other node waited for a timeout");
    // Without leases, nothing makes the kernel write its pages back.
    if LEASED {
        assert_eq!(read_all(&one, ino).await, "mappedother.");
    }
    mapping.end();
}

#[tokio::test]
async fn a_page_that_the_kernel_reads_while_its_lease_is_recalled_holds_nobody_up() {
    let (_, _, one, other) = leases::leased_pair();
    let ino = file(&one, "file").await;
    write(&one, ino, 0, &[b'-'; 12]).await;
    assert_eq!(read_all(&other, ino).await.len(), 12);
    one.invalidations().attach();
    let _ = one.read_pages(ino, 0, PAGE).await.unwrap();
    // The kernel is about to receive attributes. The lease cannot be returned before that.
    let permit = loop {
        let stamp = one.stamp();
        one.getattr(ino).await.unwrap();
        let permit = one.cache_permit(CachedAnswer::attributes(ino), stamp);
        if !permit.time.is_zero() {
            break permit;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    // The kernel reads the page twice more before it drops it.
    let (runtime, vfs) = (tokio::runtime::Handle::current(), one.clone());
    let kernel = std::thread::spawn(move || {
        let mut reads = 2;
        while let Some((dropped, _)) = vfs.invalidations().next() {
            if dropped == ino && reads > 0 {
                reads -= 1;
                runtime.block_on(vfs.read_pages(ino, 0, PAGE)).unwrap();
            }
            vfs.invalidations().delivered(dropped);
        }
    });
    let writer = tokio::spawn(async move { write(&other, ino, 0, b"other").await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!writer.is_finished());
    drop(permit);
    let in_time = tokio::time::timeout(Duration::from_secs(1), writer).await;
    assert!(in_time.is_ok(), "the other node waited for a timeout");
    one.invalidations().detach();
    kernel.join().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_write_ends_only_after_the_kernel_has_dropped_its_pages() {
    let (_, vfs, _) = two_nodes();
    let ino = file(&vfs, "file").await;
    vfs.open(ino, READ_WRITE).await.unwrap();
    vfs.invalidations().attach();
    vfs.read_pages(ino, 0, PAGE).await.unwrap();
    let request = at(ino, 2, b"new");
    let (writer, reader) = (vfs.clone(), vfs.clone());
    let write = tokio::spawn(async move { writer.write(request).await });
    tokio::time::sleep(Duration::from_secs(60)).await;
    let stat = tokio::spawn(async move { reader.answer_getattr(1, ino).await.map(drop) });
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((write.is_finished(), stat.is_finished()), (false, false));
    assert_eq!(vfs.invalidations().next(), Some((ino, 2..5)));
    vfs.invalidations().delivered(ino);
    write.await.unwrap().unwrap();
    stat.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_recall_waits_for_a_slow_kernel() {
    let (_, _, one, other) = leases::leased_pair();
    let ino = file(&one, "file").await;
    one.invalidations().attach();
    one.read_pages(ino, 0, PAGE).await.unwrap();
    let writer = tokio::spawn(async move { write(&other, ino, 0, b"other").await });
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!writer.is_finished());
    one.invalidations().detach();
    writer.await.unwrap();
}

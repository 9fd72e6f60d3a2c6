//! Sequential readers, whose next extents are fetched early.

use std::time::Duration;

use super::*;

const MIB: usize = 1 << 20;
/// Read-ahead fetches a whole chunk with this many reads.
const READS_PER_CHUNK: u64 = 4;

fn pattern(len: usize) -> Vec<u8> {
    let mut bytes = (0..251).collect::<Vec<u8>>().repeat(len / 251 + 1);
    bytes.truncate(len);
    bytes
}

async fn with_a_file(mib: usize) -> (Arc<LocalCluster>, Arc<Vfs>, Ino) {
    let cluster = cluster();
    let vfs = cluster.vfs(PosixLimits::default()).unwrap();
    let ino = file(&vfs, "f").await;
    for (index, chunk) in pattern(mib * MIB).chunks(MIB).enumerate() {
        write(&vfs, ino, (index * MIB) as u64, chunk).await;
    }
    (cluster, vfs, ino)
}

/// Reads whole chunks. Returns how many reads the backend got.
async fn read_chunks(
    cluster: &LocalCluster,
    vfs: &Vfs,
    ino: Ino,
    chunks: impl IntoIterator<Item = usize>,
) -> u64 {
    let before = cluster.chunk_reads();
    for index in chunks {
        vfs.read(ino, (index * MIB) as u64, MIB as u32).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    cluster.chunk_reads() - before
}

#[tokio::test(start_paused = true)]
async fn each_chunk_is_fetched_once_and_early_also_if_requests_overtake_each_other() {
    let (cluster, vfs, ino) = with_a_file(12).await;
    assert_eq!(
        read_chunks(&cluster, &vfs, ino, 0..7).await,
        2 + 10 * READS_PER_CHUNK
    );
    assert_eq!(read_chunks(&cluster, &vfs, ino, [8, 7, 9, 10, 11]).await, 0);
}

#[tokio::test(start_paused = true)]
async fn random_reads_fetch_nothing_early() {
    let (cluster, vfs, ino) = with_a_file(4).await;
    for page in 0..200 {
        vfs.read(ino, (page * 97 % 256) << 14, 1 << 14).await.unwrap();
        tokio::task::yield_now().await;
    }
    assert_eq!(cluster.chunk_reads(), 200);
}

#[tokio::test(start_paused = true)]
async fn readers_share_limited_memory_and_idle_ones_return_it() {
    let (cluster, vfs, ino) = with_a_file(40).await;
    read_chunks(&cluster, &vfs, ino, (0..10).chain(20..24)).await;
    assert_eq!(read_chunks(&cluster, &vfs, ino, 30..32).await, 2);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(
        read_chunks(&cluster, &vfs, ino, 30..32).await,
        2 + READS_PER_CHUNK
    );
}

#[tokio::test(start_paused = true)]
async fn a_reader_sees_what_another_node_changes_just_ahead_of_it() {
    let (cluster, vfs, ino) = with_a_file(6).await;
    let other = cluster.vfs(PosixLimits::default()).unwrap();
    let mut expected = pattern(6 * MIB);
    for step in [100_003, 700_001, MIB] {
        for offset in (0..expected.len()).step_by(step) {
            let end = expected.len().min(offset + step);
            let bytes = vfs.read(ino, offset as u64, step as u32).await.unwrap();
            assert!(bytes == expected[offset..end], "{step} bytes at {offset}");
            tokio::task::yield_now().await;
            if let Some(next) = expected.get_mut(end + 1000..end + 9000) {
                next.reverse();
                write(&other, ino, end as u64 + 1000, &next[..4000]).await;
                next[4000..].fill(0);
                let punch = raftstore::meta::Fallocate::PunchHole;
                other
                    .fallocate(ino, punch, end as u64 + 5000, 4000, ROOT)
                    .await
                    .unwrap();
            }
        }
    }
}

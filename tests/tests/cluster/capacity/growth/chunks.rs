//! Three nodes with the chunks and packs of a full SSD of 1 TiB. `BRAMBLE_TEST_CHUNKS` sets another number.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use bramble_tests::{Cluster, Node, Options, OwnCluster, assert_in_time, figure, run, sh, wait_for};
use rustix::fs::{Advice, fadvise};

use super::phases::Phases;
use crate::capacity::limits::MEMORY_BYTES_MAX;

const START_TIME_MAX: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs 12 GB of disk space and several minutes"]
fn a_node_has_a_million_chunks() {
    let chunks = super::size("BRAMBLE_TEST_CHUNKS", 10_000, 1_000_000) as u64;
    let cluster = cluster_with(chunks);
    let nodes = cluster.nodes();
    let starts = [0, 1, 2].map(|index| restart_cold(&cluster, index));

    let mut peak_bytes = 0;
    let mut measure = |name: &str, work: &dyn Fn()| {
        let (began, before) = (Instant::now(), nodes.iter().map(Node::cpu).collect::<Vec<_>>());
        work();
        let cpu: Vec<_> = nodes
            .iter()
            .zip(before)
            .map(|(node, before)| node.cpu() - before)
            .collect();
        let peaks_mb: Vec<_> = nodes
            .iter()
            .map(|node| node.rss_peak_bytes() / 1_000_000)
            .collect();
        eprintln!(
            "{name}: {:.1?}, processor {cpu:.2?}, peak memory {peaks_mb:?} MB",
            began.elapsed()
        );
        for node in nodes {
            peak_bytes = node.rss_peak_bytes().max(peak_bytes);
            node.reset_rss_peak();
        }
    };
    let rest = || std::thread::sleep(Duration::from_secs(60));
    measure("the first minute, with the walks", &rest);
    measure("the second minute", &rest);
    measure("read 10,000 chunks on each node", &|| {
        for node in nodes {
            assert_eq!(node.status().chunks_count(), chunks);
            let (file, mut bytes) = (node.open("large"), [0; 8]);
            for number in (0..chunks).step_by(chunks.div_ceil(10_000) as usize) {
                file.read_exact_at(&mut bytes, number << 20).unwrap();
                assert_eq!(u64::from_le_bytes(bytes), number);
            }
        }
    });
    let leader = cluster.node(cluster.leader());
    measure("write 256 MiB", &|| {
        sh(
            &leader.mount,
            "dd if=/dev/urandom of=new bs=1M count=256 conv=fsync",
        );
    });
    measure("overwrite 5,000 chunks, each with a sync", &|| {
        let file = leader.open("large");
        for number in (0..chunks).step_by(chunks.div_ceil(5000) as usize) {
            file.write_all_at(&[1; 16 << 10], number << 20).unwrap();
            file.sync_data().unwrap();
        }
    });
    figure::memory("largest daemon under reads and writes", peak_bytes);
    assert!(peak_bytes < MEMORY_BYTES_MAX, "a daemon took {peak_bytes} bytes");
    assert_in_time!(
        starts.iter().all(|start| *start < START_TIME_MAX),
        "the starts took {starts:?}"
    );
}

/// A cluster whose file `large` has this many chunks.
fn cluster_with(chunks: u64) -> OwnCluster {
    let mut cluster = Cluster::own(
        "growth_chunks",
        Options {
            nodes: 1,
            ..Phases::options()
        },
    );
    let first = cluster.node(0);
    sh(&first.mount, "touch large; sync .");
    let ino = first.path("large").metadata().unwrap().ino();
    first.stop();
    run(
        bramble_tests::built_program("examples/many_chunks"),
        [
            first.store.display().to_string(),
            ino.to_string(),
            chunks.to_string(),
        ],
    );
    // With a short log, the other nodes get a snapshot instead of applying each entry.
    let config = fs::read(first.store.join("config.json")).unwrap();
    first.set_limits(&[("journal_entries_max", 200)]);
    cluster.start(0);
    wait_for("the node to apply its log", Duration::from_secs(600), || {
        let status = first.try_status()?;
        (first.is_healthy() && status.applied_index() < status.log_first_index() + 400).then_some(())
    });
    fs::write(first.store.join("config.json"), config).unwrap();
    // Repair would take long, and three times the space. Only the newest pack can change.
    let share_packs = format!(
        "from={}; rm -r chunks; cp -al $from/chunks .
         newest=$(ls chunks | grep ^pack- | tail -n 1); cp --remove-destination $from/chunks/$newest chunks",
        first.store.display()
    );
    for index in 1..3 {
        cluster.grow();
        cluster.node(index).stop();
        sh(&cluster.node(index).store, &share_packs);
        cluster.start(index);
        cluster.wait_healthy();
    }
    cluster.wait_voters();
    cluster
}

/// Returns the time from the start until the node is healthy.
fn restart_cold(cluster: &Cluster, index: usize) -> Duration {
    let node = cluster.node(index);
    node.stop();
    drop_cached(&node.store);
    let began = Instant::now();
    cluster.start(index);
    node.wait_healthy();
    let (time, io) = (began.elapsed(), node.io());
    figure::time("start of each daemon", time);
    eprintln!(
        "{}: processor {:.2?}, {} MiB from the device, {} read calls",
        node.name,
        node.cpu(),
        io.read_bytes >> 20,
        io.read_calls
    );
    time
}

fn drop_cached(path: &Path) {
    if path.is_dir() {
        fs::read_dir(path)
            .unwrap()
            .for_each(|entry| drop_cached(&entry.unwrap().path()));
    } else if path.is_file() {
        fadvise(File::open(path).unwrap(), 0, None, Advice::DontNeed).unwrap();
    }
}

//! A file that is overwritten again and again.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use bramble_tests::{Cluster, Options, Seed, sh, wait_for};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

const PAGE_BYTES: usize = 32 << 10;
const PAGES: usize = 1536;

#[test]
fn overwrites_never_fill_the_devices_and_their_garbage_gives_way() {
    let options = Options {
        device_mib: Some(256),
        limits: vec![("journal_bytes_max", 32 << 20)],
        ..Options::default()
    };
    let cluster = Cluster::own("aging", options);
    let seed = Seed::new();
    let (mut rng, mut content) = (StdRng::seed_from_u64(seed.value), vec![0; PAGES * PAGE_BYTES]);
    let file = File::create(cluster.node(1).path("table")).unwrap();
    for write in 0..5 * PAGES {
        let offset = PAGE_BYTES
            * if write < PAGES {
                write
            } else {
                rng.random_range(0..PAGES)
            };
        let page = &mut content[offset..][..PAGE_BYTES];
        rng.fill(&mut *page);
        // One page in four shrinks.
        page[..if write % 4 == 0 { PAGE_BYTES / 2 } else { 0 }].fill(0);
        file.write_all_at(page, offset as u64).unwrap();
        if write % 32 == 31 {
            file.sync_data().unwrap();
        }
    }
    // Another program takes nearly all that `df` offers, while the node keeps its reserve of 64 MiB.
    let free_bytes = |dir| {
        rustix::fs::statvfs(dir)
            .map(|space| space.f_bavail * space.f_frsize)
            .unwrap()
    };
    let wanted_bytes = free_bytes(&cluster.node(0).mount) - (16 << 20);
    for bytes in (1..=4).map(|part| wanted_bytes / 4 * part) {
        for node in cluster.nodes() {
            sh(&node.store, &format!("fallocate -l {bytes} ../other"));
        }
        wait_for("garbage to give way", Duration::from_secs(120), || {
            let roomy = cluster
                .nodes()
                .iter()
                .filter(|node| free_bytes(&node.store) >= 64 << 20);
            (roomy.count() >= 2).then_some(())
        });
    }
    for node in cluster.nodes() {
        assert!(fs::read(node.path("table")).unwrap() == content);
    }
}

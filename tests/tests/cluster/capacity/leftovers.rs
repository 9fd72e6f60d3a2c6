//! Nothing stays behind: a removed file frees its inode and its bytes, whatever the kernels have cached.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bramble_tests::{Cluster, Options, Seed, brief_or_full, sh, wait_for, wait_for_value};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::fs::{Mode, OFlags};

/// The leader repeats an eviction that has failed after 16 s.
const PATIENCE: Duration = Duration::from_secs(60);

fn usage(cluster: &Cluster) -> [u64; 2] {
    let status = cluster.node(0).status();
    ["/cluster/inodes", "/cluster/data_bytes"].map(|field| status.number(field))
}

#[test]
fn files_below_a_removed_directory_are_freed() {
    let cluster = Cluster::own("removed_directories", Options::default());
    let [remover, user] = [0, 1].map(|index| cluster.node(index));
    // From here on, the files of `user` have lower numbers than the directories of `remover`.
    sh(&user.mount, "mkdir volumes again; sync .");
    let empty = usage(&cluster);
    let _ = remover.cli_ok(&["volume", "create", "v"]);
    sh(&remover.mount, "mkdir -p closed open/deep d/e bound");
    sh(
        &user.mount,
        "for dir in closed open/deep again d/e volumes/v; do echo x >$dir/f; done; head -c 3M /dev/urandom >bound/f; sync .",
    );
    let open = ["open/deep/f", "again/f", "d/e"].map(|path| File::open(user.path(path)).unwrap());
    let bound = rustix::fs::open(
        user.path("bound/f"),
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
    )
    .unwrap();
    sh(
        &remover.mount,
        "mv d/e e; rmdir d; sync .; sleep 1; rm -r closed open again e bound; mkdir again; sync .",
    );
    let _ = remover.cli_ok(&["volume", "rm", "--with-snapshots", "v"]);
    std::thread::sleep(Duration::from_secs(2));
    // The kernel also caches a missing name.
    rustix::fs::statat(&open[2], "missing", rustix::fs::AtFlags::empty()).unwrap_err();
    drop(open);
    wait_for_value(
        "all but the bound file to go",
        PATIENCE,
        [empty[0] + 2, 3 << 20],
        || usage(&cluster),
    );
    wait_for("df to name the bound file", PATIENCE, || {
        remover
            .cli_ok(&["df"])
            .contains(&format!("3.0 MiB on {}", user.name))
            .then_some(())
    });
    drop(bound);
    wait_for_value("the bound file to go", PATIENCE, empty, || usage(&cluster));
}

fn random_call(top: &Path, rng: &mut StdRng, held: &mut [Option<File>]) -> io::Result<()> {
    let [path, other] = [(); 2].map(|()| {
        top.join(PathBuf::from_iter(
            (0..rng.random_range(1..4)).map(|_| ["a", "b", "c"][rng.random_range(0..3)]),
        ))
    });
    match rng.random_range(0..12) {
        0..3 => fs::create_dir_all(path),
        3..6 => fs::write(path, vec![1; 1 << rng.random_range(0..20)]),
        6 => fs::rename(path, other),
        7 => fs::hard_link(path, other),
        8 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
        9 => fs::read(path).map(drop),
        _ => File::open(path).map(|file| held[rng.random_range(0..held.len())] = Some(file)),
    }
}

#[test]
fn random_calls_of_three_nodes_leave_nothing_behind() {
    let (cluster, seed) = (Cluster::own("random_leftovers", Options::default()), Seed::new());
    let _ = cluster
        .node(0)
        .cli_ok(&["volume", "create", "v", "--size", "100M"]);
    let quota = || {
        rustix::fs::statvfs(cluster.node(0).path("volumes/v"))
            .unwrap()
            .f_bavail
    };
    let (empty, end) = (
        (usage(&cluster), quota()),
        Instant::now() + Duration::from_secs(brief_or_full(10, 60)),
    );
    std::thread::scope(|scope| {
        for (seed, node) in (seed.value..).zip(cluster.nodes()) {
            scope.spawn(move || {
                let (mut rng, mut held, mut successes) =
                    (StdRng::seed_from_u64(seed), [const { None }; 16], 0);
                while Instant::now() < end || successes < 100 {
                    successes += u32::from(random_call(&node.path("volumes/v"), &mut rng, &mut held).is_ok());
                }
            });
        }
    });
    sh(&cluster.node(0).mount, "rm -rf volumes/v/*; sync .");
    wait_for_value("inodes, bytes and the quota to return", PATIENCE, empty, || {
        (usage(&cluster), quota())
    });
    for node in cluster.nodes() {
        wait_for_value("the end of all chunks", 3 * PATIENCE, 0, || {
            node.status().chunks_count()
        });
    }
}

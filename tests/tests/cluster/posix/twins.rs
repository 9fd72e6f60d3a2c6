//! Programs get the same answers from Bramble as from ext4. `tests/src/twins/` has the comparison.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use bramble_tests::twins::{DaemonFault, OldReads, TwinSites, WriteRace, serve_twin};
use bramble_tests::{Cluster, Options, Seed, brief_or_full, sh};

/// A shell command for a guest. `$tests` is the program of the cluster tests.
pub(crate) const GUEST_COMMAND: &str =
    r#""$tests" --ignored --nocapture --exact posix::twins::comparison_in_a_guest"#;

#[test]
#[ignore = "not a test: the tests below start it as a process of its own"]
fn program_process() {
    serve_twin();
}

#[test]
fn bramble_answers_as_ext4_does() {
    let given = std::env::var("BRAMBLE_TEST_EPISODES").map(|count| count.parse().unwrap());
    let episodes = given.unwrap_or(brief_or_full(9, 300));
    let options = Options {
        parents: true,
        limit: Duration::from_secs(900 + 20 * episodes as u64),
        ..Options::default()
    };
    let cluster = Cluster::own("twins", options);
    let (janitor, faults) = (cluster.janitor(), Cell::new(0));
    janitor.add_mount(&janitor.dir().join("ext4"));
    sh(
        janitor.dir(),
        "mkdir ext4; mkfs.ext4 -q -b 4096 image 512M; mount -o loop image ext4",
    );
    let sites = TwinSites {
        mounts: cluster.nodes().iter().map(|node| node.mount.clone()).collect(),
        ext4: janitor.dir().join("ext4"),
        end_daemon: &|index, fault| {
            // The last daemon must have started, or it has no handler for a restart yet.
            cluster.wait_healthy();
            match fault {
                DaemonFault::Crash => cluster.node(index).crash(),
                DaemonFault::Restart => cluster.node(index).restart(),
            };
            faults.set(faults.get() + 1);
        },
        patience: Duration::from_secs(40),
    };
    (Seed::new().value..)
        .take(episodes)
        .for_each(|seed| sites.compare(seed));
    eprintln!("{episodes} episodes with {} ends of a daemon agree", faults.get());
    assert!(faults.get() >= episodes);
}

/// Plays the race with whole pages and with parts of pages.
fn race_beside_ext4(writes: u64, ext4: &Path, dir: &Path, remote: Option<&Path>) {
    for write_bytes in [4096, 104] {
        let race = WriteRace { writes, write_bytes };
        assert_eq!(race.play(ext4, Some(ext4)), OldReads::default());
        let old = race.play(dir, remote);
        eprintln!("{race:?}: {old:?}");
        assert_eq!(old, OldReads::default(), "{race:?}");
    }
}

#[test]
fn no_thread_reads_bytes_from_before_a_finished_write() {
    let cluster = Cluster::shared("write_race");
    let (writes, ext4) = (brief_or_full(2500, 500_000), cluster.local_dir("write_race"));
    race_beside_ext4(writes, &ext4, &cluster.dir(0), Some(&cluster.dir(1)));
}

#[test]
fn asynchronous_writes_and_a_cached_reader_do_not_wait_for_each_other() {
    let cluster = Cluster::shared("asynchronous_race");
    sh(
        &cluster.dir(0),
        "head -c 8M /dev/zero >file
         timeout -s KILL 120 fio --filename=file --size=8M --time_based --runtime=3 --name=reader --ioengine=mmap --rw=read \
             --name=small --ioengine=libaio --direct=1 --iodepth=64 --rw=write --bs=16k \
             --name=large --ioengine=libaio --direct=1 --iodepth=32 --rw=write --bs=256k",
    );
}

#[test]
#[ignore = "not a test: the tests of guests start it in the guest"]
fn comparison_in_a_guest() {
    let Some(fault_command) = std::env::var_os("end_daemon") else {
        return;
    };
    let sites = TwinSites {
        mounts: vec!["/mnt/cluster".into()],
        ext4: "/root".into(),
        end_daemon: &|_, _| drop(sh(Path::new("/"), fault_command.to_str().unwrap())),
        patience: Duration::from_secs(200),
    };
    (Seed::new().value..).take(5).for_each(|seed| sites.compare(seed));
    race_beside_ext4(1500, &sites.ext4, &sites.mounts[0], None);
}

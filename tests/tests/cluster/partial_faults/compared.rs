//! The same programs run on Bramble and on GlusterFS, while another node looks at their files.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_tests::gluster::GlusterPool;
use bramble_tests::run::try_sh;
use bramble_tests::{Cluster, Options};

const PAUSE: Duration = Duration::from_millis(500);
const VICTIM: usize = 1;

fn repeat(is_over: &AtomicBool, mut step: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    while !is_over.load(Ordering::Relaxed) {
        step()?;
        sleep(PAUSE);
    }
    step()
}

/// Runs a database and a logger in `here`. Returns how many of them have got an error.
fn count_errors(here: &Path, there: &Path, is_over: &AtomicBool) -> usize {
    let [rows, mut log] = ["rows", "log"].map(|name| File::create(here.join(name)).unwrap());
    rows.lock().unwrap();
    scope(|scope| {
        scope.spawn(|| {
            repeat(is_over, || {
                drop(try_sh(there, "ls -l; du -s .; tail log"));
                Ok(())
            })
        });
        let database = scope.spawn(|| {
            repeat(is_over, || {
                rows.write_all_at(b"row", 0).and_then(|()| rows.sync_all())
            })
        });
        let logged = repeat(is_over, || log.write_all(b"line\n")).and_then(|()| log.sync_all());
        usize::from(logged.is_err()) + usize::from(database.join().unwrap().is_err())
    })
}

#[test]
#[ignore = "needs glusterfs-server"]
fn no_program_gets_an_error_from_a_cable_beside_looks() {
    let cluster = Cluster::own("looks_compared", Options::with_servers());
    let mut pool = GlusterPool::start(&cluster);
    pool.create("looks", "replica 3");
    // A daemon that has started during an absence cannot tell which files were opened.
    sleep(Duration::from_secs(8));
    let gluster = [VICTIM, 0].map(|index| pool.mount("looks", index, false));
    let bramble = [VICTIM, 0].map(|index| cluster.node(index).mount.clone());
    for seconds in [6, 20, 60] {
        let (is_over, name) = (&AtomicBool::new(false), format!("cable{seconds}"));
        let [own, other] = scope(|scope| {
            let counts = [&bramble, &gluster].map(|mounts| {
                let [here, there] = mounts.each_ref().map(|mount| mount.join(&name));
                fs::create_dir(&here).unwrap();
                scope.spawn(move || count_errors(&here, &there, is_over))
            });
            sleep(6 * PAUSE);
            cluster.network().cut(VICTIM);
            let is_cut = !cluster.network().reaches(0, VICTIM);
            sleep(Duration::from_secs(seconds));
            cluster.network().heal(VICTIM);
            sleep(20 * PAUSE);
            is_over.store(true, Ordering::Relaxed);
            assert!(is_cut);
            counts.map(|count| count.join().unwrap())
        });
        eprintln!("a cable of {seconds} s: programs with an error, of two: Bramble {own}, GlusterFS {other}");
        assert_eq!(own, 0);
    }
}

//! The same programs run on Bramble and on GlusterFS, while another node looks at their files.

use std::fs;
use std::path::Path;
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_tests::gluster::GlusterPool;
use bramble_tests::run::try_sh;
use bramble_tests::{Cluster, Options, outcome};

const VICTIM: usize = 1;

/// Runs a database and a logger in `here` until the file `end` exists. Returns how many of them have got an error.
///
/// They are processes of their own. With their files open in the test, each of its commands would wait for the cable.
fn count_errors(here: &Path, there: &Path, end: &Path) -> usize {
    let repeat = |step: &str| format!("until [ -e {} ]; do {step}; sleep 0.5; done", end.display());
    let programs = [
        format!("exec 3>>rows; flock 3; {}", repeat("echo row >&3; sync rows")),
        format!("exec 3>>log; {}; sync log", repeat("echo line >&3")),
    ];
    scope(|scope| {
        scope.spawn(|| try_sh(there, &repeat("ls -l && du -s . && tail log || true")));
        let runs = programs
            .each_ref()
            .map(|script| scope.spawn(|| try_sh(here, script)));
        let failures = runs
            .into_iter()
            .filter_map(|run| outcome(&run.join().unwrap()).err());
        failures
            .inspect(|error| eprintln!("{}: {error}", here.display()))
            .count()
    })
}

#[test]
#[ignore = "needs glusterfs-server"]
fn no_program_gets_an_error_from_a_cable_beside_reads() {
    let cluster = Cluster::own("reads_compared", Options::with_servers());
    let mut pool = GlusterPool::start(&cluster);
    pool.create("reads", "replica 3");
    // Known defect: a silent node loses its session if another daemon is younger than the absence and a quarter more,
    // because that daemon cannot tell which files were opened (docs/design/leases.md). So the daemons age first.
    sleep(Duration::from_secs(8));
    let gluster = [VICTIM, 0].map(|index| pool.mount("reads", index, false));
    let bramble = [VICTIM, 0].map(|index| cluster.node(index).mount.clone());
    for seconds in [6, 20, 60] {
        let name = format!("cable{seconds}");
        let end = &cluster.local_dir(&name).join("end");
        let [own, other] = scope(|scope| {
            let counts = [&bramble, &gluster].map(|mounts| {
                let [here, there] = mounts.each_ref().map(|mount| mount.join(&name));
                fs::create_dir(&here).unwrap();
                scope.spawn(move || count_errors(&here, &there, end))
            });
            sleep(Duration::from_secs(3));
            cluster.network().cut(VICTIM);
            // The ping takes the first second.
            let is_cut = !cluster.network().reaches(0, VICTIM);
            sleep(Duration::from_secs(seconds - 1));
            cluster.network().heal(VICTIM);
            sleep(Duration::from_secs(10));
            fs::write(end, "").unwrap();
            assert!(is_cut);
            counts.map(|count| count.join().unwrap())
        });
        eprintln!("a cable of {seconds} s: programs with an error, of two: Bramble {own}, GlusterFS {other}");
        assert_eq!(own, 0);
    }
}

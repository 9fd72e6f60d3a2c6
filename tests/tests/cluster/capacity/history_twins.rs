//! No program can tell that the default snapshots exist. The same programs run on a cluster with them and on one without,
//! and must see nearly the same free space, and the same ENOSPC.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bramble_tests::cluster::second;
use bramble_tests::commands::admin;
use bramble_tests::devices::throttle;
use bramble_tests::history::{scheduled_names, wait_for_snapshot};
use bramble_tests::{Cluster, Node, Options, Seed, assert_in_time, brief_or_full, figure, sh, wait_for_ok};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use rustix::fs::FallocateFlags;

use crate::capacity::compression::{offered_bytes, wait_for_compression};
use crate::capacity::room::small_devices;

const MIB: u64 = 1 << 20;
const DEVICE_MIB: u64 = 256;
const PATIENCE: Duration = Duration::from_secs(90);
/// The devices count and report a deletion within this time.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// Of the capacity.
const DIFFERENCE_PERCENT_MAX: u64 = 3;

/// A program on one of the two clusters. Both get the same random numbers.
struct Twin<'a> {
    node: &'a Node,
    has_schedule: bool,
    rng: StdRng,
}

impl Twin<'_> {
    fn photo(&mut self, len: u64) -> Vec<u8> {
        let mut bytes = vec![0; len as usize];
        self.rng.fill_bytes(&mut bytes);
        bytes
    }

    /// Shrinks to about a third.
    fn text(&mut self, len: u64) -> Vec<u8> {
        self.photo(len).into_iter().map(|byte| b'a' + byte % 5).collect()
    }

    fn write(&mut self, path: &str, mib: u64) -> io::Result<()> {
        let mut file = File::create(self.node.path(path))?;
        let piece = self.photo(MIB);
        (0..mib).try_for_each(|_| file.write_all(&piece))?;
        file.sync_all()
    }

    fn sh(&self, script: &str) {
        sh(&self.node.mount, script);
    }

    /// Records half as much again as fits, and deletes the oldest recordings to keep a fifth free. Returns how many are left.
    fn record(&mut self, pause: Duration) -> u64 {
        const RECORDING_MIB: u64 = 2;
        self.sh("mkdir camera");
        let offered = offered_bytes(self.node);
        let recordings = offered / MIB / RECORDING_MIB * 3 / 2;
        let mut oldest = 0;
        for number in 0..recordings {
            while oldest < number && offered_bytes(self.node) < offered / 5 {
                fs::remove_file(self.node.path(format!("camera/{oldest}"))).unwrap();
                oldest += 1;
            }
            self.write(&format!("camera/{number}"), RECORDING_MIB).unwrap();
            std::thread::sleep(pause);
        }
        let kept = recordings - oldest;
        eprintln!("{kept} recordings are left; schedule: {}", self.has_schedule);
        kept
    }

    /// Returns when a scheduled snapshot has the present files.
    fn pass_an_hour(&self, volume: &str) {
        self.sh("sync .");
        if self.has_schedule {
            wait_for_snapshot(self.node, volume);
        }
    }

    /// The cluster without a schedule keeps no snapshot for an undo either.
    fn drop_undo(&self, volume: &str) {
        if !self.has_schedule {
            for entry in fs::read_dir(self.node.path(".snapshots").join(volume)).unwrap() {
                let name = entry.unwrap().file_name().into_string().unwrap();
                if name.ends_with("-auto") {
                    admin(self.node, &format!("volume rm {volume}@{name}"), true);
                }
            }
        }
    }
}

fn is_full(result: io::Result<()>) -> bool {
    match result {
        Ok(()) => false,
        Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => true,
        Err(error) => panic!("{error}"),
    }
}

struct Twins<'a> {
    twins: [Twin<'a>; 2],
    difference_bytes_max: u64,
    /// The longest time until both clusters have offered nearly the same.
    longest_lag: Duration,
}

impl Twins<'_> {
    /// Runs a program on both clusters, and compares their free space. The result of the one with a schedule comes first.
    fn run<T: Send>(&mut self, what: &str, program: impl Fn(&mut Twin<'_>) -> T + Sync) -> [T; 2] {
        let results = std::thread::scope(|scope| {
            let running = self.twins.each_mut().map(|twin| scope.spawn(|| program(twin)));
            running.map(|thread| thread.join().unwrap())
        });

        let lag = self.wait_for_agreement(what);
        self.longest_lag = self.longest_lag.max(lag);
        results
    }

    /// Returns the time from which on the two clusters have offered nearly the same. The yardstick must have settled,
    /// because both also agree before they have counted a deletion.
    fn wait_for_agreement(&self, what: &str) -> Duration {
        let began = Instant::now();
        let mut lag = Duration::ZERO;
        let mut settled_bytes = 0;
        let mut settled_at = began;
        let offers = wait_for_ok(&format!("the same free space after {what}"), PATIENCE, || {
            let [with, without] = self.twins.each_ref().map(|twin| offered_bytes(twin.node));
            if without.abs_diff(settled_bytes) > MIB {
                settled_bytes = without;
                settled_at = Instant::now();
            }

            let offers = format!(
                "{} KiB with the schedule, and {} KiB without",
                with >> 10,
                without >> 10
            );
            if with.abs_diff(without) > self.difference_bytes_max {
                lag = began.elapsed();
                Err(offers)
            } else if settled_at.elapsed() < SETTLING_TIME {
                Err(offers)
            } else {
                Ok(offers)
            }
        });
        eprintln!("{lag:.1?} after {what}, df offers {offers}");
        lag
    }

    /// What `df` offers fits, and a little more does not.
    fn ask_df_first(&mut self) {
        let margin_mib = self.difference_bytes_max / MIB;
        let refusals = self.run("an upload that asks df first", |twin| {
            let mib = offered_bytes(twin.node) / MIB - margin_mib;
            is_full(twin.write("upload", mib))
        });
        assert_eq!(refusals, [false; 2]);

        let refusals = self.run("a download that cannot fit", |twin| {
            is_full(twin.write("download", DEVICE_MIB))
        });
        assert_eq!(refusals, [true; 2]);
        self.run("their removal", |twin| {
            twin.pass_an_hour("/");
            twin.sh("rm upload download");
        });
    }

    fn record(&mut self) {
        // Beside faster writers, the free space is only an estimate on any cluster.
        let [with, without] = self.run("a recorder", |twin| twin.record(Duration::from_millis(200)));
        figure::value(
            "recordings kept, with the schedule and without",
            format!("{with} and {without}"),
        );
        assert!(with * 10 >= without * 9, "{with} against {without}");
        self.run("the removal of the recordings", |twin| twin.sh("rm -r camera"));
    }

    fn run_database(&mut self) {
        const PAGE_BYTES: u64 = 16 << 10;
        const PAGES: u64 = 1024;
        self.run("a busy database", |twin| {
            admin(twin.node, "volume create db", true);
            twin.write("volumes/db/table", PAGES * PAGE_BYTES / MIB).unwrap();
            let table = twin.node.open("volumes/db/table");
            for hour in 0..4 {
                // Only the pages of this snapshot count as used.
                if hour == 1 {
                    admin(twin.node, "volume snapshot db before-update", true);
                }
                for _ in 0..16 {
                    for _ in 0..32 {
                        let offset = twin.rng.random_range(0..PAGES) * PAGE_BYTES;
                        table.write_all_at(&twin.photo(PAGE_BYTES), offset).unwrap();
                    }
                    table.sync_data().unwrap();
                }
                twin.pass_an_hour("db");
            }
        });
        self.run("the removal of a named snapshot", |twin| {
            admin(twin.node, "volume rm db@before-update", true)
        });
        self.run("the removal of the database", |twin| {
            admin(twin.node, "volume rm db", true);
            twin.drop_undo("db");
        });
    }

    fn preallocate(&mut self) {
        let margin_bytes = self.difference_bytes_max;
        // Right after fast writes, `df` is an estimate. An allocation by that figure would make its error last.
        self.run("the removal of an old image", |twin| {
            twin.write("old", 40).unwrap();
            twin.pass_an_hour("/");
            twin.sh("rm old");
        });
        let refusals = self.run("preallocation", |twin| {
            let file = File::create(twin.node.path("image")).unwrap();
            let offered = offered_bytes(twin.node);
            let allocate = |bytes| {
                rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes).map_err(io::Error::from)
            };
            let refusals =
                [offered + 4 * margin_bytes, offered - margin_bytes].map(|bytes| is_full(allocate(bytes)));

            let piece = twin.photo(MIB);
            (0..30).for_each(|mib| file.write_all_at(&piece, mib * MIB).unwrap());
            file.sync_all().unwrap();
            refusals
        });
        assert_eq!(refusals, [[true, false]; 2]);
        self.run("the removal of the image", |twin| twin.sh("rm image"));
    }

    fn delete_photos_between_text(&mut self) {
        self.run("a site of text and photos", |twin| {
            twin.sh("mkdir site");
            for number in 0..600 {
                fs::write(twin.node.path(format!("site/{number}.html")), twin.text(98_000)).unwrap();
                fs::write(twin.node.path(format!("site/{number}.jpg")), twin.photo(31_000)).unwrap();
            }
            twin.pass_an_hour("/");
        });
        self.run("the removal of the photos", |twin| {
            twin.sh("rm site/*.jpg; sync .")
        });
        self.run("the removal of the text", |twin| twin.sh("rm -r site"));
    }

    fn clone_and_restore(&mut self) {
        self.run("a clone whose original changes", |twin| {
            admin(twin.node, "volume create shop", true);
            twin.write("volumes/shop/a", 12).unwrap();
            twin.write("volumes/shop/b", 12).unwrap();
            admin(twin.node, "volume snapshot shop good", true);
            admin(twin.node, "volume clone shop@good trial", true);
            twin.write("volumes/shop/a", 20).unwrap();
            twin.pass_an_hour("shop");
        });
        self.run("a restore", |twin| {
            admin(twin.node, "volume restore shop good --yes", true);
            twin.drop_undo("shop");
            admin(twin.node, "volume rm shop@good", true);
        });
        self.run("the removal of shared files", |twin| {
            twin.sh("rm volumes/shop/* volumes/trial/a")
        });
        self.run("the removal of both volumes", |twin| {
            admin(twin.node, "volume rm --with-snapshots shop", true);
            admin(twin.node, "volume rm trial", true);
            twin.drop_undo("trial");
        });
    }
}

#[test]
fn programs_see_the_same_room_with_the_default_schedule_and_without() {
    let options = Options {
        device_mib: Some(DEVICE_MIB),
        // A day passes in 48 seconds.
        schedule_speed: 1800,
        // Both databases must write to chunks. `df` counts bytes in the log only once the merger has moved them, which it does after
        // 3 idle seconds. A schedule at this speed leaves none.
        presumed_sync_time: Some(Duration::from_millis(1)),
        limit: Duration::from_secs(brief_or_full(900, 7200)),
        ..small_devices()
    };
    let with = Cluster::own("with_schedule", options.clone());
    let without = second("without_schedule", options);
    // This cluster is the yardstick.
    admin(without.node(0), "volume set --all --snapshots none", true);
    with.nodes()
        .iter()
        .chain(without.nodes())
        .for_each(wait_for_compression);

    let mut seed = Seed::new();
    let twin = |node, has_schedule| Twin {
        node,
        has_schedule,
        rng: StdRng::seed_from_u64(seed.value),
    };
    let space = rustix::fs::statvfs(&with.node(1).mount).unwrap();
    let mut twins = Twins {
        twins: [twin(with.node(1), true), twin(without.node(1), false)],
        difference_bytes_max: space.f_blocks * space.f_frsize / 100 * DIFFERENCE_PERCENT_MAX,
        longest_lag: Duration::ZERO,
    };
    let mut programs = [
        Twins::ask_df_first,
        Twins::record,
        Twins::run_database,
        Twins::preallocate,
        Twins::delete_photos_between_text,
        Twins::clone_and_restore,
    ];
    for _ in 0..brief_or_full(1, 5) {
        programs.shuffle(&mut *seed);
        programs.iter().for_each(|program| program(&mut twins));
    }

    assert!(!scheduled_names(with.node(0), "/").is_empty());
    assert_eq!(scheduled_names(without.node(0), "/"), [""; 0]);
    figure::time("longest time until df agrees", twins.longest_lag);
    assert_in_time!(
        twins.longest_lag < Duration::from_secs(10),
        "{:?}",
        twins.longest_lag
    );
}

/// Appends to a log and overwrites a page, five times a second. Returns the longest commit.
fn commit_until(node: &Node, is_over: &AtomicBool) -> Duration {
    let mut rng = StdRng::seed_from_u64(0);
    let table = node.open("volumes/db/table");
    let mut log = File::create(node.path("volumes/db/log")).unwrap();
    let mut page = vec![0; 16 << 10];
    let mut longest = Duration::ZERO;
    while !is_over.load(Ordering::Relaxed) {
        rng.fill_bytes(&mut page);
        let began = Instant::now();
        table.write_all_at(&page, rng.random_range(0..512) << 14).unwrap();
        log.write_all(&page[..2048]).unwrap();
        log.sync_data().unwrap();
        longest = longest.max(began.elapsed());
        std::thread::sleep(Duration::from_millis(200));
    }
    longest
}

/// Returns the database's longest commit.
fn record_on_usb_sticks(has_schedule: bool) -> Duration {
    let options = Options {
        device_mib: Some(512),
        schedule_speed: 360,
        limit: Duration::from_secs(1800),
        ..small_devices()
    };
    let cluster = Cluster::own("usb_recorder", options);
    let mut twin = Twin {
        node: cluster.node(1),
        has_schedule,
        rng: StdRng::seed_from_u64(Seed::new().value),
    };
    if !has_schedule {
        // This cluster is the yardstick.
        admin(twin.node, "volume set --all --snapshots none", true);
    }
    admin(twin.node, "volume create db", true);
    twin.write("volumes/db/table", 8).unwrap();
    for node in cluster.nodes() {
        throttle(&cluster, node, 60);
    }

    let is_over = AtomicBool::new(false);
    let (kept, longest) = std::thread::scope(|scope| {
        let database = scope.spawn(|| commit_until(cluster.node(2), &is_over));
        let recorded = scope.spawn(|| twin.record(Duration::from_millis(500))).join();
        is_over.store(true, Ordering::Relaxed);
        (recorded.unwrap(), database.join().unwrap())
    });
    let has_given_way = cluster
        .nodes()
        .iter()
        .any(|node| node.log_contains("removed a snapshot early"));
    assert_eq!(has_given_way, has_schedule);
    let case = if has_schedule { "with" } else { "without" };
    figure::value(
        format!("recordings kept on USB sticks, {case} the schedule"),
        kept,
    );
    figure::time(
        format!("longest commit beside a recorder, {case} the schedule"),
        longest,
    );
    longest
}

#[test]
#[ignore = "measures on slow devices for ten minutes"]
fn a_database_hardly_waits_while_snapshots_give_way() {
    let [with, without] = [true, false].map(record_on_usb_sticks);
    assert_in_time!(
        with < without + Duration::from_secs(1),
        "{with:?} against {without:?}"
    );
}

//! Snapshots of large volumes: their contents over a week, their space, and their cost.
//!
//! The tests print their figures with `--nocapture`. `BRAMBLE_TEST_FILES` sets the number of files.

mod faults;
mod one_moment;
mod other_nodes;
mod plain;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use bramble_tests::{Cluster, Node, Options, Seed, assert_in_time, brief_or_full, figure, sh, wait_for};
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;

const DIR_FILES: usize = 500;
/// Files that change again and again.
const HOT_FILES: usize = 40;
const PATIENCE: Duration = Duration::from_secs(180);

fn volume(node: &Node, args: &[&str]) -> String {
    node.cli_ok(&[&["volume"], args].concat())
}

fn files(brief: usize, full: usize) -> usize {
    std::env::var("BRAMBLE_TEST_FILES").map_or(brief_or_full(brief, full), |text| text.parse().unwrap())
}

fn path_of(number: usize) -> String {
    format!("d{}/f{number}", number / DIR_FILES)
}

/// Creates files that contain their own paths.
fn fill(root: &Path, files: usize) {
    for number in 0..files {
        let path = root.join(path_of(number));
        if number % DIR_FILES == 0 {
            fs::create_dir(path.parent().unwrap()).unwrap();
        }
        fs::write(path, path_of(number)).unwrap();
    }
}

/// Runs `work` while a program writes and syncs. Returns the time of `work`, and the longest time of a sync.
fn beside_writer(file: &File, work: impl FnOnce() + Send) -> (Duration, Duration) {
    let write = || {
        let began = Instant::now();
        file.write_all_at(&[1; 4096], 0).unwrap();
        file.sync_data().unwrap();
        began.elapsed()
    };
    write();
    std::thread::scope(|scope| {
        let working = scope.spawn(|| {
            let began = Instant::now();
            work();
            began.elapsed()
        });
        let mut longest = write();
        while !working.is_finished() {
            longest = longest.max(write());
        }
        (working.join().unwrap(), longest)
    })
}

/// The files that differ from what [`fill`] has written. `None` means that the file is removed.
type Changes = BTreeMap<usize, Option<String>>;

fn check_files(root: &Path, changes: &Changes, numbers: impl Iterator<Item = usize>) {
    for number in numbers {
        let expected = changes
            .get(&number)
            .cloned()
            .unwrap_or_else(|| Some(path_of(number)));
        let path = root.join(path_of(number));
        let found = match fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            found => Some(found.unwrap()),
        };
        assert_eq!(found, expected, "{}", path.display());
    }
}

#[test]
fn a_week_of_snapshots_shows_what_was_there_and_gives_its_space_back() {
    let (files, hours) = (files(1000, 1_000_000), brief_or_full(12, 168));
    // A short journal makes the leader move the bytes of small writes, also those that only snapshots show.
    let limits = vec![("journal_entries_max", brief_or_full(100, 5000))];
    let cluster = Cluster::own(
        "snapshot_week",
        Options {
            limits,
            ..Options::default()
        },
    );
    let (mut seed, nodes) = (Seed::new(), cluster.nodes());
    volume(&nodes[0], &["create", "week"]);
    let root = nodes[0].path("volumes/week");
    fill(&root, files);
    let database = nodes[1].open("volumes/week/database");

    let (mut changes, mut snapshots, mut times) = (Changes::new(), BTreeMap::new(), Vec::new());
    for hour in 0..hours {
        let name = format!("hour{hour:03}");
        times.push(beside_writer(&database, || {
            drop(volume(&nodes[0], &["snapshot", "week", &name]))
        }));
        snapshots.insert(name, changes.clone());
        for among in [HOT_FILES; 10].into_iter().chain([files; 2]) {
            let number = seed.random_range(0..among);
            let path = root.join(path_of(number));
            let text = format!("hour {hour}").repeat(seed.random_range(1..600));
            let is_removed = seed.random_ratio(1, 4) && path.exists();
            if is_removed {
                fs::remove_file(path)
            } else {
                fs::write(path, &text)
            }
            .unwrap();
            changes.insert(number, (!is_removed).then_some(text));
        }
        if hour % 3 == 2 {
            let name = snapshots.keys().skip(1).choose(&mut *seed).unwrap().clone();
            volume(&nodes[2], &["rm", &format!("week@{name}")]);
            snapshots.remove(&name);
        }
    }
    let (mut commands, mut syncs): (Vec<_>, Vec<_>) = times.into_iter().unzip();
    commands.sort();
    syncs.sort();
    figure::time("take a snapshot, median", commands[hours / 2]);
    figure::time("longest synced write beside it, median", syncs[hours / 2]);
    figure::time("longest synced write beside it, worst", syncs[hours - 1]);

    // Each snapshot: all files that have ever changed. One snapshot: all files.
    for (name, expected) in &snapshots {
        let dir = nodes[2].path(format!(".snapshots/week/{name}"));
        check_files(&dir, expected, changes.keys().copied());
    }
    let (name, expected) = snapshots.iter().nth(snapshots.len() / 2).unwrap();
    let dir = nodes[1].path(format!(".snapshots/week/{name}"));
    check_files(&dir, expected, 0..files);
    let listed: usize = sh(&dir, "find d*/ -type f | wc -l").trim().parse().unwrap();
    assert_eq!(
        listed,
        files - expected.values().filter(|text| text.is_none()).count()
    );
    eprintln!(
        "{} snapshots are right in {} changed files, and {name} in all files",
        snapshots.len(),
        changes.len()
    );

    let chunk_bytes = || nodes[2].status().number("/chunks/live_bytes");
    wait_for("small writes to move into chunks", PATIENCE, || {
        (chunk_bytes() > 0).then_some(())
    });
    let began = Instant::now();
    for name in snapshots.keys() {
        volume(&nodes[2], &["rm", &format!("week@{name}")]);
    }
    check_files(&root, &changes, changes.keys().copied());
    drop(database);
    volume(&nodes[0], &["rm", "week", "--force", "--with-snapshots"]);
    wait_for(
        "the space to be free",
        brief_or_full(PATIENCE, 10 * PATIENCE),
        || (chunk_bytes() == 0).then_some(()),
    );
    figure::time("remove all, until the space is free", began.elapsed());
    figure::memory(
        "largest daemon",
        nodes.iter().map(Node::rss_peak_bytes).max().unwrap(),
    );
}

#[test]
fn a_removed_site_is_restored_while_other_programs_go_on() {
    let (files, large_mb) = (files(1500, 50_000), brief_or_full(4, 5000));
    let cluster = Cluster::own("snapshot_restore", Options::default());
    let nodes = cluster.nodes();
    volume(&nodes[0], &["create", "site"]);
    let root = nodes[0].path("volumes/site");
    fill(&root, files);
    let upload = format!("dd if=/dev/urandom of=upload bs=1M count={large_mb} conv=fsync status=none");
    let sum = sh(&root, &format!("{upload}; cksum upload"));
    volume(&nodes[0], &["snapshot", "site", "s"]);
    let other = nodes[1].open("other");
    let restore = |what: &str| {
        let (time, sync) = beside_writer(&other, || drop(volume(&nodes[0], &["restore", "site", "s"])));
        figure::time(format!("restore {what}"), time);
        figure::time(format!("longest sync beside the restore {what}"), sync);
        let restored = nodes[2].path("volumes/site");
        check_files(&restored, &Changes::new(), 0..files);
        assert_eq!(sh(&restored, "cksum upload"), sum);
    };
    sh(&root, "rm -r ./*; sync .");
    restore("after rm -r");
    wait_for("the snapshot to hold the removed files", PATIENCE, || {
        let largest = nodes[1].status().0["largest_snapshots"][0].clone();
        (largest["name"] == "site@s" && largest["saved_bytes"].as_u64()? >= large_mb << 20).then_some(())
    });
    volume(&nodes[0], &["rm", "site", "--force"]);
    restore("after volume rm");
}

#[test]
#[ignore = "a measurement, for a quiet machine"]
fn a_restore_that_removes_many_files_holds_no_sync_up() {
    let cluster = Cluster::own("restore_removal", Options::default());
    let nodes = cluster.nodes();
    volume(&nodes[0], &["create", "site"]);
    volume(&nodes[0], &["snapshot", "site", "empty"]);
    let create = "mkdir cache; cd cache; for n in $(seq 60000); do echo x >$n; done; sync .";
    sh(&nodes[0].path("volumes/site"), create);
    let other = nodes[1].open("other");
    let (_, command_sync) = beside_writer(&other, || {
        volume(&nodes[0], &["restore", "site", "empty"]);
        let undo = sh(&nodes[0].path(".snapshots/site"), "ls -d before-restore-*");
        volume(&nodes[0], &["rm", &format!("site@{}", undo.trim())]);
    });
    let (time, removal_sync) = beside_writer(&other, || {
        wait_for("the removal", PATIENCE, || {
            (nodes[2].status().number("/cluster/inodes") < 100).then_some(())
        });
    });
    figure::time("longest sync beside the command", command_sync);
    figure::time("removal of 60,000 files", time);
    figure::time("longest sync beside that removal", removal_sync);
    let longest = command_sync.max(removal_sync);
    assert_in_time!(longest < Duration::from_secs(1), "a sync took {longest:?}");
}

#[test]
#[ignore = "a measurement, for a quiet machine"]
fn snapshots_hardly_slow_down_synced_writes() {
    const PAGES: u64 = 4096;
    let cluster = Cluster::own("snapshot_rate", Options::default());
    let (mut seed, node) = (Seed::new(), cluster.node(cluster.leader()));
    let databases = ["plain", "saved"].map(|name| {
        volume(node, &["create", name]);
        let file = node.open(&format!("volumes/{name}/database"));
        file.write_all_at(&vec![1; 4096 * PAGES as usize], 0).unwrap();
        file.sync_all().unwrap();
        file
    });
    // Short turns give both volumes the same share of the machine's other work.
    let mut ratio = || {
        let mut times = [Duration::ZERO; 2];
        for turn in 0..80 {
            let (file, began) = (&databases[turn % 2], Instant::now());
            for _ in 0..50 {
                file.write_all_at(&[2; 4096], seed.random_range(0..PAGES) * 4096)
                    .unwrap();
                file.sync_data().unwrap();
            }
            times[turn % 2] += began.elapsed();
        }
        times[0].div_duration_f64(times[1])
    };
    // Soon after a snapshot, most writes replace a page for the first time. Later, few do.
    for (when, takes_snapshots) in [("just after a snapshot", true), ("later", false)] {
        let mut round = |number| {
            if takes_snapshots {
                volume(node, &["snapshot", "saved", &format!("s{number}")]);
            }
            ratio()
        };
        let mut ratios: Vec<f64> = (0..11).map(&mut round).collect();
        ratios.sort_by(f64::total_cmp);
        let median = ratios[ratios.len() / 2];
        figure::value(format!("rate of syncs, {when}"), format!("{median:.2} x"));
        assert_in_time!(median >= 0.85, "{ratios:.2?}");
    }
}

//! Deleting makes room, `df` is steady, and what a cluster holds fits into an equal one.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use bramble_tests::cluster::second;
use bramble_tests::{Cluster, Node, Options, Seed, assert_in_time, figure, sh, wait_for, wait_for_ok};
use rand::{Rng as _, RngExt as _};

use crate::capacity::compression::{offered_bytes, wait_for_compression};
use crate::capacity::limits::succeeds;
use crate::data::backups::switch_on;
use bramble_tests::commands::admin;
use bramble_tests::commands::expect;
use bramble_tests::devices::leave_free;
use bramble_tests::devices::with_devices;
use bramble_tests::findings::wait_for_summary;
use bramble_tests::history::wait_for_snapshot;

const MIB: u64 = 1 << 20;
const PATIENCE: Duration = Duration::from_secs(120);
const PAGE_BYTES: usize = 98_000;
const PHOTO_BYTES: usize = 21_000;

/// The cluster offers about 70 MiB.
pub(crate) fn small_devices() -> Options {
    Options {
        device_mib: Some(176),
        limits: vec![
            ("journal_bytes_max", 16 << 20),
            ("journal_segment_bytes", 4 << 20),
        ],
        parents: true,
        ..Options::default()
    }
}

pub(crate) fn photo(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    Seed::new().fill_bytes(&mut bytes);
    bytes
}

/// Shrinks to about a third.
fn text(len: usize) -> Vec<u8> {
    photo(len).into_iter().map(|byte| b'a' + byte % 5).collect()
}

/// Writes pages and photos that share chunks, until `df` offers `left_bytes`. Returns the number of photos.
fn write_site(node: &Node, dir: &Path, left_bytes: u64) -> usize {
    let (page, photo, mut pairs) = (text(PAGE_BYTES), photo(PHOTO_BYTES), 0);
    while offered_bytes(node) > left_bytes {
        for _ in 0..40 {
            fs::write(dir.join(format!("{pairs}.html")), &page).unwrap();
            fs::write(dir.join(format!("{pairs}.jpg")), &photo).unwrap();
            pairs += 1;
        }
        sh(&node.mount, "sync .");
        std::thread::sleep(Duration::from_millis(200));
    }
    pairs
}

fn wait_for_room(node: &Node, bytes: u64) {
    wait_for_ok("the room of the deleted files", PATIENCE, || {
        let offered = offered_bytes(node);
        (offered >= bytes)
            .then_some(())
            .ok_or(format!("df offers {offered} of {bytes} bytes"))
    });
}

/// Returns the largest fall of `df` during `work`.
fn fall_during(node: &Node, work: impl FnOnce() + Send) -> u64 {
    let (mut most_bytes, mut fall_bytes) = (offered_bytes(node), 0);
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            let bytes = offered_bytes(node);
            most_bytes = most_bytes.max(bytes);
            fall_bytes = fall_bytes.max(most_bytes - bytes);
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    eprintln!("df fell by up to {} KiB", fall_bytes >> 10);
    fall_bytes
}

fn restart_in_turn(cluster: &Cluster) {
    for node in cluster.nodes() {
        node.restart();
        node.wait_healthy();
        std::thread::sleep(Duration::from_secs(2));
    }
}

#[test]
fn what_a_cluster_holds_returns_by_restore_and_by_import() {
    let old = Cluster::own("full_site", small_devices());
    let (source, new) = (old.node(0), second("empty", small_devices()));
    old.nodes()
        .iter()
        .chain(new.nodes())
        .for_each(wait_for_compression);
    let repository = switch_on(&old, source);
    admin(source, "volume create site", true);
    let (site, empty_bytes) = (source.path("volumes/site"), offered_bytes(source));
    // If restic allocated this file, nothing would be left for the others.
    let (mut dump, piece) = (
        fs::File::create(site.join("dump.sql")).unwrap(),
        text(MIB as usize),
    );
    for _ in 0..empty_bytes * 9 / 10 / MIB {
        dump.write_all(&piece).unwrap();
        // After the fsync of a file, the log would carry the site, and `df` would count it too late for `write_site`.
        sh(&source.mount, "sync .");
    }
    write_site(source, &site, empty_bytes / 5);
    admin(source, "backup now", true);
    let sums = |dir: &Path| sh(dir, "cksum * | cksum");
    let (saved, node) = (sums(&site), new.node(0));
    let restore = format!(
        "backup restore site --from {0} --key-file {0}/../key",
        repository.display()
    );
    let import = format!("import {} --volume imported --stopped", site.display());
    drop(dump);

    std::thread::scope(|scope| {
        scope.spawn(|| new.node(1).restart());
        expect(node, &restore, true, "only if they shrink");
    });
    assert_eq!(sums(&node.path("volumes/site")), saved);
    eprintln!(
        "of {} MiB, {} were left, and {} are left",
        empty_bytes / MIB,
        offered_bytes(source) / MIB,
        offered_bytes(node) / MIB
    );

    // A second copy really does not fit.
    new.node(1).wait_healthy();
    new.node(2).kill9();
    expect(
        node,
        &format!("{restore} --as copy"),
        false,
        "`bramble volume rm --with-snapshots restoring-copy`",
    );
    admin(node, "volume rm --with-snapshots restoring-copy", true);
    expect(node, &import, false, "has stopped before the cluster is full");
    assert!(offered_bytes(node) > 0);

    admin(node, "volume rm --with-snapshots site", true);
    wait_for_room(node, empty_bytes * 3 / 4);
    admin(node, &format!("{import} --no-space-check"), true);
    assert_eq!(sums(&node.path("volumes/imported")), saved);
    let unchecked = import.replace("imported", "more --no-space-check");
    expect(node, &unchecked, false, "No space left");
}

#[test]
fn an_import_costs_a_snapshot_only_without_its_check() {
    let options = Options {
        schedule_speed: 720,
        ..small_devices()
    };
    let cluster = Cluster::own("import_room", options);
    let (node, source) = (cluster.node(0), cluster.local_dir("photos"));
    admin(node, "volume create web", true);
    sh(&node.mount, "head -c 20M /dev/urandom >volumes/web/film");
    let snapshot = node.path(wait_for_snapshot(node, "web"));
    sh(&node.mount, "rm volumes/web/film");
    let mib = offered_bytes(node) / MIB - 8;

    // One write of each copying thread would together pass the margin of so small a cluster.
    sh(&source, &format!("head -c {mib}M /dev/urandom | split -b 1M"));
    let import = format!("import {} --volume photos --stopped", source.display());
    expect(node, &import, false, "cost snapshots that expire");
    assert!(snapshot.join("film").exists());
    admin(node, &format!("{import} --no-space-check"), true);
    assert!(!snapshot.exists());
}

#[test]
fn no_call_waits_long_beside_a_full_card_and_a_dead_node() {
    let cluster = Cluster::own("full_card", with_devices(3, 1024));
    let [writer, full, dead] = cluster.nodes() else {
        panic!("three nodes")
    };
    sh(
        &writer.mount,
        "mkdir films; head -c 1M /dev/urandom >films/old; sync films/old",
    );
    leave_free(full, 35);
    wait_for_summary(writer, "NO node may fail now");
    let (mut film, piece) = (
        fs::File::create(writer.path("films/new")).unwrap(),
        photo(200_000),
    );
    dead.kill9();
    let (accepted, longest) = std::thread::scope(|scope| {
        let recorder = scope.spawn(|| {
            let pause = || std::thread::sleep(Duration::from_millis(100));
            let (pieces, error) = (0..)
                .find_map(|pieces| Some((pieces, film.write_all(&piece).inspect(|()| pause()).err()?)))
                .unwrap();
            assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
            film.sync_all().unwrap();
            pieces
        });
        std::thread::sleep(Duration::from_secs(3));
        let timed = |node: &Node, script| {
            let begun = Instant::now();
            sh(&node.mount, script);
            begun.elapsed()
        };
        let calls = [
            (full, "ls -l films"),
            (writer, "sleep 1; rm films/old"),
            (writer, "echo x >a; sync a; mv a b; sync ."),
        ];
        let calls = calls.map(|(node, script)| scope.spawn(move || timed(node, script)));
        (
            recorder.join().unwrap(),
            calls.map(|call| call.join().unwrap()).into_iter().max().unwrap(),
        )
    });
    figure::time("longest call beside a full card and a dead node", longest);
    assert!(
        accepted > 1,
        "the recorder has got no bytes accepted that need a chunk"
    );
    assert!(fs::read(full.path("films/new")).unwrap() == piece.repeat(accepted));
    assert_in_time!(longest < Duration::from_secs(30), "{longest:?}");
    // Writes need no restart.
    cluster.start(2);
    wait_for_ok("room", PATIENCE, || {
        film.write_all(&piece).and_then(|()| film.sync_all())
    });
}

#[test]
fn photos_between_text_give_their_room_back() {
    // With less free space, the cleaner begins at once. `df` counts its copies twice until they are committed, and the test
    // would blame the restarts for that.
    const CLEANING_BELOW_BYTES: u64 = 16 * MIB;

    let cluster = Cluster::own("photos", small_devices());
    cluster.nodes().iter().for_each(wait_for_compression);
    let node = cluster.node(0);
    let deleted_bytes = (write_site(node, &node.mount, 26 * MIB) * PHOTO_BYTES) as u64;
    // `df` counts the log's last files only after the merger, which waits for three idle seconds.
    wait_for("df to count the whole site", PATIENCE, || {
        let fall_bytes = fall_during(node, || std::thread::sleep(Duration::from_secs(6)));
        (fall_bytes < MIB / 4).then_some(())
    });
    let left_bytes = offered_bytes(node);
    assert!(left_bytes > CLEANING_BELOW_BYTES, "{left_bytes}");

    let begun = Instant::now();
    let usable_bytes = left_bytes + deleted_bytes * 9 / 10;
    sh(&node.mount, "rm *.jpg");
    wait_for_room(node, usable_bytes);
    let time = begun.elapsed();
    assert!(fall_during(node, || restart_in_turn(&cluster)) < 2 * MIB);
    eprintln!(
        "nine tenths returned in {time:.1?}, and then {} of {deleted_bytes} bytes",
        offered_bytes(node) - left_bytes
    );
    let begun = Instant::now();
    sh(
        &node.mount,
        &format!("head -c {usable_bytes} /dev/urandom >film; sync film"),
    );
    eprintln!("a write into all that room took {:.1?}", begun.elapsed());
    assert_in_time!(time < Duration::from_secs(60), "{time:?}");
}

#[test]
fn df_is_steady_in_a_new_cluster_and_during_an_update() {
    let options = Options {
        device_mib: Some(512),
        parents: true,
        ..Options::default()
    };
    let cluster = Cluster::own("steady_df", options);
    let node = cluster.node(0);
    let pause = |seconds| std::thread::sleep(Duration::from_secs(seconds));
    let new_fall_bytes = fall_during(node, || pause(12));
    sh(
        &node.mount,
        "for n in $(seq 60); do dd if=/dev/urandom of=$((n % 3)).$n bs=1M count=1 conv=fsync status=none; done; rm 0.*; sync .",
    );
    pause(4);
    let update_fall_bytes = fall_during(node, || restart_in_turn(&cluster));
    assert!(new_fall_bytes.max(update_fall_bytes) < 3 * MIB);
}

#[test]
fn a_recorder_deletes_only_what_it_needs_beside_a_dead_node() {
    let options = Options {
        schedule_speed: 720,
        ..small_devices()
    };
    let cluster = Cluster::own("recorder", options);
    let (node, dead) = (cluster.node(cluster.follower()), cluster.node(cluster.leader()));
    sh(
        &node.mount,
        "for n in $(seq 20); do head -c 3M /dev/urandom >$n; sync $n; done; sleep 3",
    );
    wait_for_snapshot(node, "/");
    let needed_bytes = offered_bytes(node) + 8 * MIB;
    dead.kill9();
    let mut removed = 0;
    while removed < 20 && offered_bytes(node) < needed_bytes {
        removed += 1;
        fs::remove_file(node.path(removed.to_string())).unwrap();
    }
    eprintln!("the recorder has removed {removed} of 20 films");
    assert!(removed <= 4);
    sh(&node.mount, "head -c 8M /dev/urandom >new; sync new");
}

#[test]
fn a_program_saves_its_settings_on_a_full_cluster() {
    let cluster = Cluster::own("settings", small_devices());
    let (dir, other) = (&cluster.node(0).mount, cluster.node(1));
    let is_refused = |script| succeeds(dir, script).unwrap_err().contains("No space left");
    let save_certificates = "head -c 400K /dev/urandom >acme.json; sync acme.json";
    sh(
        dir,
        &format!("seq 700 >settings; sync settings; {save_certificates}"),
    );
    sh(dir, "head -c 4M /dev/urandom >database; sync database");
    for _ in 0..2 {
        assert!(is_refused("head -c 200M /dev/urandom >>upload"));
        sh(dir, "sleep 2");
    }
    sh(
        dir,
        "seq 701 >settings; head -c 200K /dev/urandom >new; mv new certificates; sync settings certificates",
    );
    assert_eq!(fs::read(other.path("certificates")).unwrap().len(), 200 << 10);
    // Traefik writes its file in place.
    sh(dir, save_certificates);
    assert_eq!(fs::read(other.path("acme.json")).unwrap().len(), 400 << 10);
    sh(
        dir,
        "for n in $(seq 10); do dd if=/dev/urandom of=database bs=64K count=1 seek=$n conv=notrunc,fsync status=none; done",
    );

    // Many small files meet the limit, too. Even then, a file can get back what it has given up.
    assert!(is_refused(
        "for n in $(seq 200); do head -c 64K /dev/urandom >small$n || exit; done"
    ));
    assert!(is_refused(
        "for n in $(seq 200); do head -c 1K /dev/urandom >>small1 || exit; done"
    ));
    sh(
        dir,
        "for n in 1 2 3 4; do seq 700 >settings; done; sync settings small*",
    );
    sh(&other.mount, "seq 700 | cmp - settings");
    sh(dir, "rm upload; head -c 20M /dev/urandom >again; sync again");
}

/// Journals that could grow far beyond the reserve, as on devices that have filled before their nodes were idle.
fn with_unprepared_journals() -> Options {
    Options {
        device_mib: Some(256),
        limits: vec![("journal_segment_bytes", 4 << 20), ("journal_ready_bytes", 0)],
        ..Options::default()
    }
}

fn device_free_mib(node: &Node) -> u64 {
    let space = rustix::fs::statvfs(&node.store).unwrap();
    (space.f_bavail * space.f_frsize) / MIB
}

/// Commits `count` changes that take no space, and a block of the journal each.
fn touch_and_sync(file: &fs::File, count: u64) -> std::io::Result<()> {
    (0..count).try_for_each(|_| {
        file.set_modified(SystemTime::now())
            .and_then(|()| file.sync_all())
    })
}

fn restart_all_and_delete(cluster: &Cluster) {
    cluster.nodes().iter().for_each(Node::kill9);
    (0..cluster.nodes().len()).for_each(|index| cluster.start(index));
    cluster.wait_healthy();
    sh(&cluster.node(1).mount, "rm film; sync .");
    wait_for_ok("a write into the room of the film", PATIENCE, || {
        succeeds(
            &cluster.node(2).mount,
            "sleep 1; head -c 1M /dev/urandom >new; sync new",
        )
    });
}

#[test]
fn the_journal_of_a_full_cluster_stops_growing() {
    let cluster = Cluster::own("full_journal", with_unprepared_journals());
    let node = cluster.node(cluster.leader());
    sh(&node.mount, "head -c 80M /dev/urandom >film; sync film");
    // Small files still fit, but the chunks of programs do not.
    cluster.nodes().iter().for_each(|node| leave_free(node, 47));
    wait_for("a full cluster", PATIENCE, || {
        (offered_bytes(node) == 0).then_some(())
    });
    sh(&node.mount, "head -c 60K /dev/urandom >settings; sync settings");
    let first_index = node.status().applied_index();
    // These entries take more than the devices have left.
    touch_and_sync(&node.open("settings"), 14_000).unwrap();
    assert!(node.status().log_first_index() > first_index);
    for node in cluster.nodes() {
        assert!(device_free_mib(node) > 16, "{} MiB", device_free_mib(node));
    }
    restart_all_and_delete(&cluster);
}

#[test]
fn a_journal_of_few_large_entries_returns_to_its_limit() {
    const PAGE_BYTES: u64 = 16 << 10;
    let options = Options {
        nodes: 1,
        device_mib: Some(512),
        presumed_sync_time: Some(Duration::from_millis(10)),
        ..small_devices()
    };
    let cluster = Cluster::own("large_entries", options);
    let node = cluster.node(0);
    sh(&node.mount, "head -c 16M /dev/urandom >table; sync table");
    let table = node.open("table");
    let journal_mib = || -> u64 {
        sh(&node.store, "du -sm journal | cut -f 1")
            .trim()
            .parse()
            .unwrap()
    };

    // The first purge also takes the entries of the cluster's start.
    let mut seed = Seed::new();
    let mut page = [0; PAGE_BYTES as usize];
    let mut largest_mib = 0;
    for _ in 0..2 {
        for _ in 0..50 {
            for _ in 0..28 {
                seed.fill_bytes(&mut page);
                table
                    .write_all_at(&page, seed.random_range(0..1024) * PAGE_BYTES)
                    .unwrap();
            }
            table.sync_data().unwrap();
        }
        wait_for("a journal within its limit", Duration::from_secs(60), || {
            let mib = journal_mib();
            largest_mib = largest_mib.max(mib);
            (mib < 20).then_some(())
        });
    }
    assert!(largest_mib >= 20, "the journal has not outgrown its limit");
}

#[test]
fn a_journal_that_cannot_shrink_keeps_room_for_removals() {
    let cluster = Cluster::own("last_room", with_unprepared_journals());
    let node = cluster.node(cluster.leader());
    sh(
        &node.mount,
        "head -c 80M /dev/urandom >film; sync film; head -c 60K /dev/urandom >settings; sync settings",
    );
    // No chunk takes the payload of the settings, so it keeps all later segments in use.
    cluster.nodes().iter().for_each(|node| leave_free(node, 21));
    let refusal = touch_and_sync(&node.open("settings"), 14_000).unwrap_err();
    assert_eq!(refusal.raw_os_error(), Some(libc::ENOSPC));
    assert!(node.log_contains("cannot move payloads into chunks"));
    restart_all_and_delete(&cluster);
}

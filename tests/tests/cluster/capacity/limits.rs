//! Limits of memory and devices, and the cost of idle nodes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use bramble_tests::load::Worker;
use bramble_tests::{
    Cluster, Options, assert_in_time, brief_or_full, full, outcome, sh, wait_for, wait_for_ok,
};

/// Most resident memory that a node may use.
pub const MEMORY_BYTES_MAX: u64 = 100_000_000;

#[test]
fn a_node_with_many_files_under_load_stays_small() {
    // The log of the mount takes memory, too.
    let options = Options {
        parents: true,
        ..Options::default()
    };
    let cluster = Cluster::own("memory", options);
    let files = brief_or_full(3_000, 100_000);
    std::thread::scope(|scope| {
        for (index, node) in cluster.nodes().iter().enumerate() {
            scope.spawn(move || {
                for number in (index..files).step_by(3) {
                    let dir = node.path(format!("dir{}", number / 1000));
                    fs::create_dir_all(&dir).unwrap();
                    fs::write(
                        dir.join(format!("file{number}")),
                        format!("contents of file {number}"),
                    )
                    .unwrap();
                }
            });
        }
    });
    // Large writes, listings and reads, on all nodes at once.
    std::thread::scope(|scope| {
        for node in cluster.nodes() {
            scope.spawn(|| {
                sh(
                    &node.mount,
                    &format!(
                        "dd if=/dev/zero of=large-{} bs=1M count=64 status=none; find . -type f -size -2k | head -3000 | \
                         xargs cat >/dev/null; ls -lR >/dev/null",
                        node.name
                    ),
                );
            });
        }
    });
    sh(&cluster.node(0).mount, "rm large-*");
    for node in cluster.nodes() {
        let status = node.status();
        eprintln!(
            "{}: {} MB resident at most, status: {} MB",
            node.name,
            node.rss_peak_bytes() / 1_000_000,
            status.memory_bytes() / 1_000_000
        );
        assert!(
            node.rss_peak_bytes() < MEMORY_BYTES_MAX,
            "{} took {} bytes",
            node.name,
            node.rss_peak_bytes()
        );
        assert!(status.memory_bytes() > 0 && status.written_bytes() > 0);
    }
    let found: usize = sh(&cluster.node(1).mount, "find . -type f | wc -l")
        .trim()
        .parse()
        .unwrap();
    assert_eq!(found, files);
}

/// Creates a file of `extents` bytes that do not touch each other. Copies of the first ones create the rest,
/// some thousand at a time.
fn scatter(file: &File, extents: u64) {
    const FIRST: u64 = 4096;
    for n in 0..FIRST.min(extents) {
        file.write_all_at(b"x", 2 * n).unwrap();
    }
    file.sync_all().unwrap();
    let mut end = 2 * FIRST;
    while end < 2 * extents {
        let len = usize::try_from(end.min(2 * FIRST)).unwrap();
        // The call moves `end` on by what it copied.
        let before = end;
        rustix::fs::copy_file_range(file, Some(&mut 0), file, Some(&mut end), len).unwrap();
        assert!(end > before);
    }
}

/// Each log entry changes a limited number of extents. So no node needs much memory for one, and other calls
/// are not delayed.
#[test]
fn truncating_a_file_of_very_many_extents_holds_nobody_up() {
    let cluster = Cluster::own("extents", Options::default());
    let file = cluster.node(0).open("scattered");
    scatter(&file, brief_or_full(20_000, 1_000_000));
    let mut workers = Worker::start_on_each(cluster.nodes(), "load");
    for worker in &workers {
        worker.wait_progress(20, Duration::from_secs(60));
        let _ = worker.take_longest_gap();
    }
    let began = Instant::now();
    file.set_len(1).unwrap();
    eprintln!("truncated in {:?}", began.elapsed());
    let mut longest = Duration::ZERO;
    for (worker, node) in workers.iter_mut().zip(cluster.nodes()) {
        worker.wait_progress(5, Duration::from_secs(60));
        worker.stop();
        let (gap, peak_mb) = (worker.take_longest_gap(), node.rss_peak_bytes() / 1_000_000);
        eprintln!(
            "{}: an fsync took {gap:?} at most, the daemon {peak_mb} MB",
            node.name
        );
        assert!(peak_mb < 150, "{} took {peak_mb} MB", node.name);
        assert_eq!(fs::read(node.path("scattered")).unwrap(), b"x");
        longest = longest.max(gap);
    }

    // The short version runs on busy machines.
    assert_in_time!(
        !full() || longest < Duration::from_secs(1),
        "an fsync took {longest:?}"
    );
}

#[test]
fn idle_nodes_write_nothing_and_hardly_compute() {
    let cluster = Cluster::own("idle", Options::default());
    let started = Instant::now();
    sh(
        &cluster.node(0).mount,
        "for i in $(seq 200); do echo $i >file$i; done; dd if=/dev/zero of=large bs=1M count=8 status=none",
    );
    // Compaction and flushes may continue for a while after the last write.
    let quiet = |seconds| {
        let before: Vec<_> = cluster.nodes().iter().map(|node| node.io().write_bytes).collect();
        std::thread::sleep(Duration::from_secs(seconds));
        cluster
            .nodes()
            .iter()
            .zip(before)
            .all(|(node, before)| node.io().write_bytes == before)
    };
    // A node that has just started does some work only once, half a minute and a minute later.
    std::thread::sleep(Duration::from_secs(65).saturating_sub(started.elapsed()));
    wait_for("the nodes to come to rest", Duration::from_secs(90), || {
        quiet(3).then_some(())
    });
    let seconds = brief_or_full(10, 120);
    let cpu = Vec::from_iter(cluster.nodes().iter().map(bramble_tests::Node::cpu));
    assert!(quiet(seconds), "idle nodes write to the device");
    for (node, before) in cluster.nodes().iter().zip(cpu) {
        let used = node.cpu() - before;
        eprintln!(
            "{}: {used:?} of processor time in {seconds} s of idleness",
            node.name
        );
        assert_in_time!(
            used < Duration::from_millis(seconds * 20),
            "{} used {used:?} in {seconds} s",
            node.name
        );
    }
}

#[test]
fn a_full_device_is_reported_and_survived() {
    let options = Options {
        device_mib: Some(192),
        limits: vec![("journal_bytes_max", 32 << 20)],
        ..Options::default()
    };
    let cluster = Cluster::own("full", options);
    let mount = &cluster.node(0).mount;
    sh(mount, "echo keep >keep");
    let output = bramble_tests::run::try_sh(mount, "dd if=/dev/urandom of=big bs=1M count=1000");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && text.contains("No space left"),
        "{text}"
    );
    // Existing files are unharmed.
    assert_eq!(sh(&cluster.node(1).mount, "cat keep"), "keep\n");
    cluster.wait_healthy();
    sh(&cluster.node(1).mount, "rm big");
    wait_for_ok("the room to be free again", Duration::from_secs(120), || {
        // A failed attempt leaves data that must be freed first. Without a pause, the attempts would fill the
        // device again.
        let output = bramble_tests::run::try_sh(
            mount,
            "sleep 3; dd if=/dev/urandom of=again bs=1M count=20 conv=fsync && rm again",
        );
        outcome(&output)
    });
}

/// Runs a shell script in `dir`, and returns `Some` if it succeeds.
pub(crate) fn succeeds(dir: &Path, script: &str) -> Result<String, String> {
    outcome(&bramble_tests::run::try_sh(dir, script))
}

/// Fills the device that holds `dir`, as another program would.
fn fill(dir: &Path) {
    let mut files = 0;
    wait_for("the device to be full", Duration::from_secs(60), || {
        files += 1;
        // The daemon releases space that it was about to use. So the device must stay full for a moment.
        let script = format!(
            "cat /dev/zero >filler-{files} 2>/dev/null || true
             sleep 0.3
             ! dd if=/dev/zero of=filler-{files}-more bs=64k count=1 2>/dev/null"
        );
        succeeds(dir, &script).ok()
    });
}

#[test]
fn a_device_that_another_program_fills_ends_no_daemon() {
    const FILES: usize = 4000;
    let options = Options {
        device_mib: Some(192),
        limits: vec![
            ("journal_bytes_max", 32 << 20),
            ("engine_buffer_bytes_max", 64 << 10),
        ],
        ..Options::default()
    };
    let cluster = Cluster::own("filled", options);
    let full = cluster.leader();
    let (full, other) = (cluster.node(full), cluster.node((full + 1) % 3));
    let make = format!(
        "mkdir many; cd many; seq -f a-file-with-a-name-of-some-length-%g {FILES} | xargs touch; sync .."
    );
    sh(&other.mount, &make);
    let (pid, device_dir) = (full.pid(), full.store.parent().unwrap());
    // On a slow machine, the node may already have reserved some space.
    sh(&full.store, "rm -f reserve");
    fill(device_dir);
    // Removing files frees space, so it must work on a full device.
    sh(&other.mount, "rm -r many; sync .");
    wait_for("the node to run out of space", Duration::from_secs(30), || {
        full.log_contains("the metadata stays in memory until there is space")
            .then_some(())
    });
    wait_for("another node to lead", Duration::from_secs(30), || {
        let leader = other.try_status()?.leader()?;
        (leader != full.name).then_some(())
    });
    assert!(full.status_text().contains("no space"));
    sh(device_dir, "rm filler-*");
    let has_caught_up = || succeeds(&full.mount, "test ! -e many");
    wait_for_ok("the node to go on", Duration::from_secs(120), has_caught_up);
    assert_eq!(full.pid(), pid, "the daemon has ended");

    // The daemon also starts on a full device, with the space that it has reserved for that.
    sh(&other.mount, &make);
    full.kill9();
    // A running daemon would release it, until its journal has noticed the free space.
    sh(&full.store, "fallocate -l 24M reserve");
    fill(device_dir);
    sh(&other.mount, "rm -r many; sync .");
    cluster.start(
        cluster
            .nodes()
            .iter()
            .position(|node| node.name == full.name)
            .unwrap(),
    );
    full.wait_healthy();
    wait_for_ok("the node to catch up", Duration::from_secs(120), has_caught_up);
}

#[test]
fn the_others_get_the_files_of_a_follower_whose_journal_has_no_room() {
    let options = Options {
        device_mib: Some(192),
        limits: vec![
            ("journal_segment_bytes", 4 << 20),
            ("journal_ready_bytes", 4 << 20),
        ],
        ..Options::default()
    };
    let cluster = Cluster::own("full_follower", options);
    let (full, leader) = (cluster.node(cluster.follower()), cluster.node(cluster.leader()));
    let (file, device_dir) = (
        File::create(full.path("held")).unwrap(),
        full.store.parent().unwrap(),
    );
    let (stop, is_stopped) = mpsc::channel::<()>();
    // These writes keep the lease on the full node, until its session ends.
    let writer = std::thread::spawn(move || {
        while file.write_at(b"full", 0).is_ok()
            && is_stopped.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout)
        {}
    });
    sh(&full.store, "rm -f reserve");
    fill(device_dir);
    // Small synced writes travel in the log, and use up the 8 MiB of segments that are ready. The node goes on
    // until 8 MiB more wait in its memory.
    sh(
        &leader.mount,
        "dd if=/dev/urandom of=load bs=32k count=900 oflag=dsync status=none",
    );
    assert!(full.log_contains("no room for another journal segment"));

    let began = Instant::now();
    sh(
        &leader.mount,
        "timeout -s KILL 165 sh -c 'echo other >held && sync held'",
    );
    let took = began.elapsed();
    assert!(full.log_contains("stops its heartbeats"));

    drop(stop);
    sh(device_dir, "rm filler-*");
    writer.join().unwrap();
    wait_for_ok("the node to go on", Duration::from_secs(120), || {
        // The mount ends with the session, so it cannot be the working directory of a new shell.
        let mount = full.mount.display();
        succeeds(
            device_dir,
            &format!("cd {mount} && grep -qx other held && echo again >new && sync new"),
        )
    });
    assert_in_time!(
        took < Duration::from_secs(45),
        "the other node's write took {took:?}"
    );
}

#[test]
fn one_device_that_others_fill_stops_neither_writes_nor_the_address() {
    let options = Options {
        device_mib: Some(2048),
        limits: vec![("journal_bytes_max", 32 << 20)],
        ..Options::default()
    };
    let cluster = Cluster::own("full_device", options);
    let full = cluster.node(cluster.follower());
    let device_dir = full.store.parent().unwrap();
    // As Docker's images and logs may do. One percent stays free.
    sh(
        device_dir,
        "fallocate -l $(($(stat -f -c '(%a-%b/100)*%S' .))) others",
    );
    let line = format!("URGENT    the device of {} is ", full.name);
    for node in cluster.nodes() {
        wait_for("status to name the full device", Duration::from_secs(30), || {
            node.status_text().contains(&line).then_some(())
        });
    }
    for node in cluster.nodes() {
        let _ = node.cli_ok(&["health", "--vip", "--no-docker"]);
        sh(
            &node.mount,
            &format!(
                "dd if=/dev/zero of={} bs=1M count=20 conv=fsync status=none",
                node.name
            ),
        );
    }
    assert_eq!(
        sh(&full.mount, "cat node* | wc -c").trim(),
        (60 << 20).to_string()
    );
    if !bramble_tests::full() {
        return;
    }
    let status = || cluster.node(0).status_text();
    wait_for(
        "status to show that the node is behind",
        Duration::from_secs(60),
        || status().contains("behind: full").then_some(()),
    );
    sh(device_dir, "rm others");
    wait_for("the node to have all its chunks", Duration::from_secs(90), || {
        let text = status();
        (!text.contains("behind") && !text.contains("copying")).then_some(())
    });
}

#[test]
fn copies_that_share_chunks_count_once_for_a_join() {
    let cluster = Cluster::own("shared_join", Options::one_node());
    let first = cluster.node(0);
    sh(
        &first.mount,
        "head -c 20M /dev/urandom >0; for n in $(seq 15); do cp 0 $n; done; sync .",
    );
    let small = cluster.prepare();
    let device_dir = small.store.parent().unwrap();
    cluster.janitor().add_mount(device_dir);
    bramble_tests::run(
        "mount",
        [
            "-t",
            "tmpfs",
            "-o",
            "size=200m",
            "small",
            device_dir.to_str().unwrap(),
        ],
    );
    let output = small.join(&first.listen, &first.token(&[]));
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_device_that_is_too_small_for_the_data_is_refused() {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    let cluster = Cluster::own("small_device", options);
    let first = cluster.node(0);
    sh(&first.mount, "fallocate -l 300M data; sync .");
    let small = cluster.prepare();
    let device_dir = small.store.parent().unwrap();
    let path = device_dir.to_str().unwrap();
    cluster.janitor().add_mount(device_dir);
    bramble_tests::run("mount", ["-t", "tmpfs", "-o", "size=200m", "small", path]);
    let token = first.token(&[]);
    let output = small.join(&first.listen, &token);
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && text.contains("its device has room for"),
        "{text}"
    );
    // The refused join has not used up the token.
    bramble_tests::run("mount", ["-o", "remount,size=1g", path]);
    let output = small.join(&first.listen, &token);
    assert!(output.status.success(), "{output:?}");
}

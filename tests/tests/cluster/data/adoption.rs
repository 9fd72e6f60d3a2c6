//! A directory of any size becomes a volume while its site runs.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

use bramble_tests::run::describe;
use bramble_tests::{Cluster, Options, assert_in_time, brief_or_full, sh};

use bramble_tests::devices::throttle;
use bramble_tests::devices::with_devices;

const DIRECTORIES: usize = 100;

/// Uploads a file as a mail server does, and moves a directory. Returns the time of the longest call.
fn upload(site: &Path, number: usize) -> Duration {
    let [from, to] = [number, DIRECTORIES - 1 - number % DIRECTORIES]
        .map(|at| site.join(format!("d{}/upload", at % DIRECTORIES)));
    let calls: [&dyn Fn() -> std::io::Result<()>; 8] = [
        &|| fs::write(&from, "upload"),
        &|| File::open(&from)?.sync_all(),
        &|| fs::hard_link(&from, &to),
        &|| fs::remove_file(&from),
        &|| fs::remove_file(&to),
        &|| fs::create_dir(&from),
        &|| fs::rename(&from, &to),
        &|| fs::remove_dir(&to),
    ];
    let time = |call: &dyn Fn() -> std::io::Result<()>| {
        let begun = Instant::now();
        call().unwrap();
        begun.elapsed()
    };
    calls.into_iter().map(time).max().unwrap()
}

#[test]
fn a_large_directory_becomes_a_volume_while_its_site_runs() {
    let files: usize = brief_or_full(5000, 200_000);
    let cluster = Cluster::own("adoption", Options::default());
    let (node, site) = (cluster.node(0), cluster.node(0).path("site"));
    for directory in 0..DIRECTORIES {
        fs::create_dir_all(site.join(format!("d{directory}"))).unwrap();
    }
    for file in 0..files {
        // One directory has half of the files.
        let directory = (2 * file * DIRECTORIES / files).saturating_sub(DIRECTORIES);
        fs::write(site.join(format!("d{directory}/{file}")), "x").unwrap();
    }
    sh(&node.mount, "sync .");
    // The second node takes the leases first, so that only the command can delay the site.
    let served = cluster.node(1).path("site");
    (0..DIRECTORIES).for_each(|number| _ = upload(&served, number));
    let (begun, mut times) = (Instant::now(), Vec::new());
    std::thread::scope(|scope| {
        let command =
            scope.spawn(|| node.cli_ok(&["volume", "create", "site", "--path", site.to_str().unwrap()]));
        while !command.is_finished() {
            times.push(upload(&served, times.len()));
        }
    });
    let (took, longest) = (begun.elapsed(), *times.iter().max().unwrap());
    eprintln!(
        "{files} files took {took:.1?}, beside {} uploads; the longest call took {longest:.1?}",
        times.len()
    );
    let _ = node.cli_ok(&["volume", "snapshot", "site", "first"]);
    sh(&site, "echo changed >d0/0; rm -r d99");
    let snapshot = cluster.node(2).path(".snapshots/site/first");
    sh(
        &snapshot,
        &format!("test $(cat d0/0) = x; test $(find . -type f | wc -l) = {files}"),
    );
    // Other tests share the machine with the brief version.
    assert_in_time!(
        longest < Duration::from_millis(brief_or_full(3000, 500)),
        "a call took {longest:?}"
    );
}

#[test]
fn commands_wait_for_an_adoption_on_a_slow_device() {
    /// Longer than a command waits for a request that does not depend on the number of files.
    const SLOW_TIME: Duration = Duration::from_secs(33);
    let cluster = Cluster::own("slow_adoption", with_devices(1, 1024));
    let node = cluster.node(0);
    sh(
        &node.mount,
        "for dir in site uploads; do mkdir $dir; (cd $dir; seq 10000 | xargs touch); done; sync .",
    );
    let uploads = node.path("uploads");
    let commands = [
        ["volume", "create", "site", "--path", "site"],
        ["volume", "quota", uploads.to_str().unwrap(), "--inodes", "10"],
    ];
    throttle(&cluster, node, 2);
    let were_running = std::thread::scope(|scope| {
        let running = commands.each_ref().map(|args| scope.spawn(|| node.cli(args)));
        std::thread::sleep(SLOW_TIME);
        let were_running = running.iter().all(|command| !command.is_finished());
        throttle(&cluster, node, 10_000);
        for command in running {
            let output = command.join().unwrap();
            assert!(output.status.success(), "{}", describe(&output));
        }
        were_running
    });
    let _ = node.cli_ok(&["volume", "snapshot", "site", "first"]);
    sh(&node.mount, "test $(ls .snapshots/site/first | wc -l) = 10000");
    let refused = File::create(uploads.join("more")).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::EDQUOT));
    assert_in_time!(were_running, "the device was too fast");
}

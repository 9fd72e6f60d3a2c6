//! Real daemons save volumes with the real restic, and bring them back. The tests print what the administrator sees.

mod damage;
mod expiry;
mod faults;
mod matrix;
mod odd_trees;
mod setup;
mod site;
mod undelete;
mod whole_tree;
mod wordpress;

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use bramble_tests::cluster::{OwnCluster, second};
use bramble_tests::commands::admin;
use bramble_tests::commands::expect;
use bramble_tests::janitor::Janitor;
use bramble_tests::{Cluster, Node, Options, brief_or_full, run, sh, wait_for};
use serde_json::Value;

use bramble_tests::installation::machine_with_units;

const PATIENCE: Duration = Duration::from_secs(120);
/// The key of `backups/empty-repository`. restic checks it in no time, and needs half a second for a key of its own.
const KEY: &str = "test-key";

/// Every kind of file and attribute that a backup keeps.
const FILL: &str = "mkdir -p d/e empty; head -c 3000000 /dev/urandom >d/large; echo one >d/e/a; ln d/e/a link
    ln -s d/e/a symlink; mkfifo pipe; mknod null c 1 3; : >none; echo odd >\"$(printf 'n\\377\\n x')\"
    long=$(printf 'y%.0s' $(seq 150)); mkdir $long; echo deep >$long/$long; ln -s $long/$long far
    chown 3000000:44 d/large; chmod 4755 d/large; setfattr -n user.a -v 1 d/e/a .; setfacl -m u:33:r d/e/a
    setfacl -d -m u:33:rx . d; chown 34 .; echo 1.2.3 >version; touch -d 1985-10-26 version";

/// Describes all files below `dir`, with their bytes and attributes.
fn listing(dir: &Path) -> String {
    sh(
        dir,
        "{ find . -printf '%p %y %m %U %G %n %T@ %l\\n'; find . -type f -exec cksum {} +
           find . ! -type l -print0 | sort -z | xargs -0 getfattr -d -m - -e hex | cksum; } | cat -v | sort",
    )
}

/// The exit status also depends on how full this machine's disk is.
#[track_caller]
fn expect_status(node: &Node, words: &str) {
    let text = String::from_utf8(node.cli(&["status"]).stdout).unwrap();
    eprintln!("{}# bramble status\n{text}", node.name);
    assert!(text.contains(words), "the status lacks {words:?}");
}

/// Copies the empty repository to `dir/repository`, and writes its key to `dir/key`.
fn empty_repository(dir: &Path) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/data/backups/empty-repository");
    run("cp", [Path::new("-r"), &source, &dir.join("repository")]);
    fs::write(dir.join("key"), KEY).unwrap();
    dir.join("repository")
}

/// A directory on another filesystem than the stores.
fn other_disk(cluster: &Cluster) -> PathBuf {
    let dir = cluster.local_dir("disk");
    cluster.janitor().add_mount(&dir);
    sh(&dir, "mount -t tmpfs none $PWD");
    dir
}

/// A value for `--at`, this far from now.
fn time_in(delay: &str) -> String {
    run("date", ["+%T", "-d", delay]).trim().to_owned()
}

/// Switches backups on. No nightly run begins during the test.
pub(crate) fn switch_on(cluster: &Cluster, node: &Node) -> PathBuf {
    let dir = other_disk(cluster);
    let (repository, at) = (empty_repository(&dir), time_in("12 hours"));
    let command = format!(
        "backup to {} --key-file {}/key --at {at}",
        repository.display(),
        dir.display()
    );
    admin(node, &command, true);
    repository
}

/// Lets `node` make a nightly backup into the `repository` of [`switch_on`], and waits for its success.
pub(crate) fn save_nightly(node: &Node, repository: &Path) {
    // With its idle priority, the run would take minutes beside a test's load.
    let dir = repository.parent().unwrap();
    sh(
        dir,
        r#"mkdir -p bin; echo "PATH=$PWD/bin:$PATH" >env
        printf '#!/bin/sh\nfor pid in $$ $PPID; do chrt --other --all-tasks --pid 0 $pid; done\nexec %s "$@"' \
            $(which restic) >bin/restic
        chmod +x bin/restic"#,
    );

    // The node that switches backups on gets the next run.
    admin(node, "backup off", true);
    let access = format!(
        "{0}/repository --key-file {0}/key --env-file {0}/env",
        dir.display()
    );
    admin(
        node,
        &format!("backup to {access} --at {}", time_in("12 hours")),
        true,
    );
    let earlier_s = node.status().number("/backups/since_s");
    admin(node, &format!("backup to --at {}", time_in("2 seconds")), true);

    let mut workers = BTreeSet::new();
    wait_for("the nightly run", 2 * PATIENCE, || {
        let status = node.status().0;
        let backups = &status["backups"];
        let mut parts = backups["volumes"]
            .as_array()?
            .iter()
            .chain([&backups["outside_backup"]]);
        let has_failed = parts
            .clone()
            .any(|part| !part["save_error"].is_null() || !part["trial_error"].is_null());
        assert!(backups["error"].is_null() && !has_failed, "{backups}");

        workers.extend(backups["running_on"].as_str().map(String::from));
        let is_saved = parts.all(|part| part["saved_at_s"].as_u64() > Some(earlier_s));
        (is_saved && backups["running_on"].is_null()).then_some(())
    });
    assert_eq!(workers, BTreeSet::from([node.name.clone()]));
}

/// The checksum of a file in the newest backup of a volume, or of `/`.
pub(crate) fn saved_checksum(repository: &Path, volume: &str, path: &str) -> String {
    restic(
        repository,
        KEY,
        &format!("dump -q --tag volume:{volume} latest {path} | cksum"),
    )
}

fn restic(repository: &Path, key: &str, arguments: &str) -> String {
    sh(
        repository,
        &format!("RESTIC_PASSWORD={key} restic --no-cache -r . {arguments}"),
    )
}

fn findings(node: &Node) -> Vec<String> {
    let status = node.status().0;
    let names = status["findings"].as_array().unwrap().iter();
    let names = names.map(|finding| finding["name"].as_str().unwrap().to_owned());
    names
        .filter(|name| name.starts_with("backup") || name == "files_not_saved")
        .collect()
}

/// Name, path, limits and labels of all volumes, and the number of their snapshots.
fn definitions(node: &Node) -> Vec<String> {
    let list: Value = serde_json::from_str(&node.cli_ok(&["volume", "ls", "--json"])).unwrap();
    let describe = |volume: &Value| {
        let fields = ["name", "path", "size_bytes", "inodes_max", "keep", "labels"]
            .map(|field| volume[field].to_string());
        format!(
            "{} {}",
            fields.join(" "),
            volume["snapshots"].as_array().unwrap().len()
        )
    };
    list["volumes"].as_array().unwrap().iter().map(describe).collect()
}

/// One node with the volume `web`. The shell script `hook` runs before each command of restic.
struct SavedVolume {
    cluster: OwnCluster,
    dir: PathBuf,
    repository: PathBuf,
}

impl SavedVolume {
    fn new(test: &str, options: &str) -> Self {
        let cluster = Cluster::own(
            test,
            Options {
                limit: Duration::from_secs(brief_or_full(900, 3600)),
                ..Options::one_node()
            },
        );
        let dir = other_disk(&cluster);
        let repository = empty_repository(&dir);
        sh(
            &dir,
            r#"mkdir bin; : >hook; echo "PATH=$PWD/bin:$PATH" >env
            printf '#!/bin/sh\nreal=%s\n. %s/hook\nexec $real "$@"' $(which restic) $PWD >bin/restic
            chmod +x bin/restic"#,
        );
        let (path, at) = (dir.display(), time_in("12 hours"));
        let access = format!("--key-file {path}/key --env-file {path}/env");
        admin(cluster.node(0), "volume create web", true);
        admin(
            cluster.node(0),
            &format!("backup to {path}/repository {access} --at {at} {options}"),
            true,
        );
        Self {
            cluster,
            dir,
            repository,
        }
    }

    fn node(&self) -> &Node {
        self.cluster.node(0)
    }

    fn set_hook(&self, script: &str) {
        self.set_hook_of("backup", script);
    }

    fn set_hook_of(&self, command: &str, script: &str) {
        let dir = self.dir.display();
        fs::write(
            self.dir.join("hook"),
            format!("[ $1 = {command} ] || return 0; disk={dir}\n{script}"),
        )
        .unwrap();
    }

    fn save(&self, contents: &str) -> String {
        fs::write(self.node().path("volumes/web/file"), contents).unwrap();
        admin(self.node(), "backup now", true)
    }

    fn restored(&self) -> String {
        admin(self.node(), "backup restore web --as copy", true);
        let contents = fs::read_to_string(self.node().path("volumes/copy/file")).unwrap();
        admin(self.node(), "volume rm copy", true);
        contents
    }
}

/// Runs a command on a terminal, on which somebody types `input`.
fn on_terminal(node: &Node, command: &str, input: &str) -> String {
    let (program, store) = (node.program.display(), node.store.display());
    let text = sh(
        Path::new("/"),
        &format!("echo {input} | script -qc '{program} {command} --store {store}' /dev/null"),
    );
    eprintln!("{}", text.escape_debug());
    text
}

#[test]
fn a_volume_comes_back_and_no_files_are_lost_silently() {
    let cluster = Cluster::own("backup", Options::one_node());
    let node = cluster.node(0);
    let web = node.path("volumes/web");
    expect(node, "backup now", false, "backups are off");
    expect(node, "backup to disk", false, "absolute path");
    expect(
        node,
        &format!("backup to {}", node.path("r").display()),
        false,
        "lost with the cluster",
    );
    let repository = switch_on(&cluster, node);
    expect(node, "backup now", false, "there are no volumes");

    admin(node, "volume create web --size 100M --uid 33 --label a=b", true);
    sh(&web, FILL);
    sh(
        &node.mount,
        "mkdir -p data/photos cache; echo 1 >data/photos/a; echo 1 >cache/a; sync .",
    );
    admin(node, "volume create photos --path data/photos", true);
    admin(node, "backup to --ignore cache", true);
    admin(node, "backup now", true);
    assert_eq!(findings(node), [""; 0]);
    let (first, volumes) = (listing(&web), definitions(node));

    // Only the ctime shows this change.
    sh(&web, "echo 1.2.4 >version; touch -d 1985-10-26 version");
    expect(node, "backup test web", true, "web is saved and proven");
    let second = listing(&web);
    assert_ne!(first, second);
    expect_status(node, "web      saved");
    let status = node.status();
    assert!(
        status.number("/backups/volumes/1/proven_at_s") >= status.number("/backups/volumes/1/saved_at_s")
    );
    let url = status.0["web"]["url"]
        .as_str()
        .unwrap()
        .trim_end_matches('/')
        .to_owned();
    let fetch = |path: &str| run("curl", ["-sf", "--noproxy", "*", &format!("{url}/{path}")]);
    assert!(fetch("metrics").contains("bramble_volume_proven_timestamp_seconds{volume=\"web\"}"));
    assert!(fetch("").contains("ago, proven") && !fetch("").contains(repository.to_str().unwrap()));

    let plain = cluster.local_dir("plain");
    restic(
        &repository,
        KEY,
        &format!("restore latest --tag volume:web --target {}", plain.display()),
    );
    assert_eq!(listing(&plain.join("bramble-backup")), second);

    sh(&web, "echo new >new");
    let third = listing(&web);
    expect(node, "backup restore web", false, "exists and has files");
    expect(node, "backup restore db", false, "no such backup");
    let open = node.open("volumes/web/new");
    expect(node, "backup restore web --replace", false, "Add --yes");
    drop(open);
    assert_eq!(
        (listing(&web), definitions(node)),
        (third.clone(), volumes.clone())
    );

    let list = admin(node, "backup ls web", true);
    let id = list
        .lines()
        .find(|line| line.starts_with("web"))
        .unwrap()
        .split_whitespace()
        .nth(4)
        .unwrap();
    admin(node, &format!("backup restore web --as old --id {id}"), true);
    assert_eq!(listing(&node.path("volumes/old")), first);
    admin(node, "volume rm old", true);

    let text = expect(node, "backup restore web --replace", true, "web@before-restore-");
    let snapshot = text.split_once("web@").unwrap().1.split(' ').next().unwrap();
    assert_eq!(listing(&node.path(".snapshots/web").join(snapshot)), third);
    assert_eq!(listing(&web), second);
    admin(node, "volume rm --with-snapshots web", true);
    admin(node, "backup restore web", true);
    assert_eq!((listing(&web), definitions(node)), (second, volumes));

    admin(node, "backup to --keep last:1", true);
    // A node that has died leaves such a lock. It must only put the deletion off.
    let mut command = Command::new("restic");
    command
        .args(["--no-cache", "backup", "--quiet", "--stdin", "-r"])
        .arg(&repository);
    let mut other = command
        .env("RESTIC_PASSWORD", KEY)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    wait_for("the lock", PATIENCE, || {
        fs::read_dir(repository.join("locks")).ok()?.next().map(drop)
    });
    admin(node, "backup now", true);
    assert_eq!(admin(node, "backup ls web", true).matches("\nweb ").count(), 3);
    expect(
        node,
        "backup test photos",
        true,
        "check of the repository did not run",
    );
    assert_eq!(findings(node), [""; 0]);
    admin(node, "backup test photos", true);
    expect_status(node, &format!("locked by PID {}", other.id()));
    other.stdin.take().unwrap().write_all(b"foreign").unwrap();
    assert!(other.wait().unwrap().success());
    admin(node, "backup now", true);
    assert_eq!(findings(node), [""; 0]);
    let kept: Value = serde_json::from_str(&restic(&repository, KEY, "snapshots --json")).unwrap();
    assert_eq!(
        kept.as_array().unwrap().len(),
        5,
        "files and description of two volumes, and the snapshot of another restic"
    );
    restic(&repository, KEY, "check --read-data");
    admin(node, "backup off", true);
    assert!(node.status().0["backups"]["repository"].is_null());
}

#[test]
fn a_new_cluster_gets_all_volumes_from_the_repository_alone() {
    let old = Cluster::own("burnt", Options::one_node());
    let (node, disk) = (old.node(0), old.local_dir("disk"));
    let repository = disk.join("repository");
    admin(
        node,
        "volume create web --size 100M --inodes 5000 --uid 33 --gid 44 --mode 0750 --label a=b",
        true,
    );
    admin(node, "volume create photos --path data/photos --keep", true);
    sh(&node.path("volumes/web"), FILL);
    sh(&node.path("data/photos"), "echo 1 >a");
    let to = format!("backup to {} --at {}", repository.display(), time_in("12 hours"));
    let text = expect(node, &to, true, "Keep the key outside of the cluster");
    let key = text.lines().nth(2).unwrap().trim();
    fs::write(disk.join("key"), format!("{key}\n")).unwrap();
    admin(node, "backup now", true);
    assert!(!node.log_contains(key) && !node.status().0.to_string().contains(key));
    let contents = |node: &Node| {
        (
            definitions(node),
            ["volumes/web", "data/photos"].map(|path| listing(&node.path(path))),
        )
    };
    let before = contents(node);
    node.kill9();

    let new = second("rebuilt", Options::one_node());
    let node = new.node(0);
    expect(node, "backup restore --all", false, "--key-file");
    expect(node, &to, false, "has another key");
    // Docker has started first.
    admin(node, "volume create web", true);
    fs::create_dir_all(node.path("data/photos")).unwrap();
    let restore = format!(
        "backup restore --all --from {} --key-file {}/key",
        repository.display(),
        disk.display()
    );
    expect(node, &restore, true, "Backups of this cluster are off");
    assert_eq!(contents(node), before);
    expect(node, &restore, true, "web: NOT restored");
}

/// Backups treat the record of the schedules as bytes, so this test gives them one through the repository.
#[test]
fn the_record_of_the_schedules_is_restored_and_saved_again() {
    let cluster = Cluster::own("schedules", Options::one_node());
    let node = cluster.node(0);
    let repository = switch_on(&cluster, node);
    admin(node, "volume create web", true);
    let last_description = || {
        admin(node, "backup now", true);
        restic(&repository, KEY, "dump -q --path /web.json latest /web.json")
    };
    let plant = |schedule: &str| {
        let mut description: Value = serde_json::from_str(&last_description()).unwrap();
        let record = sh(
            &repository,
            &format!(r#"printf '{{"default":"{schedule}"}}' | base64"#),
        );
        description["schedules_base64"] = record.trim().into();
        fs::write(repository.with_file_name("web.json"), description.to_string()).unwrap();
        let files: Value =
            serde_json::from_str(&restic(&repository, KEY, "snapshots --json --tag volume:web")).unwrap();
        let id = files.as_array().unwrap().last().unwrap()["id"]
            .as_str()
            .unwrap()
            .to_owned();
        restic(
            &repository,
            KEY,
            &format!(
                "backup --host bramble --tag describes:{id} --stdin --stdin-filename web.json <../web.json"
            ),
        );
        record.trim().to_owned()
    };
    let record = plant("weekly:4");
    expect(
        node,
        "backup restore --all",
        true,
        "The snapshot schedules are restored",
    );
    plant("weekly:5");
    expect(
        node,
        "backup restore --all",
        true,
        "has its own snapshot schedules",
    );
    assert!(last_description().contains(&record));
}

#[test]
fn a_backup_its_restore_and_an_alert_work_under_the_packaged_unit() {
    let janitor = Janitor::new(Duration::from_secs(900));
    let hardware = machine_with_units(&janitor, "backup");
    hardware.provide_store_dir();
    empty_repository(hardware.initial_file("srv/key").parent().unwrap());
    let machine = hardware.boot();
    machine.run(
        r#"set -e
        bramble init --store /var/lib/bramble/store --listen 127.0.0.1:7400 --mount /mnt/cluster --name one
        systemctl start bramble; install -d -o 1000 -g 1001 -m 700 /mnt/cluster/alice
        bramble volume create web --path alice/web --uid 33 --mode 0700
        cd /mnt/cluster/alice/web; echo 1 >a; chown 33 a; chmod 4700 a; truncate -s 8M image
        mkdir /srv/bin; echo PATH=/srv/bin:/usr/bin >/srv/env
        printf '#!/bin/sh\ncat /proc/$$/cgroup /proc/$$/oom_score_adj /proc/$$/status >/srv/seen
            { chrt -p $$; ionice; systemctl show $(grep -om1 "run-.*scope" /proc/$$/cgroup); } >>/srv/seen
            exec /usr/bin/restic "$@"' >/srv/bin/restic; chmod +x /srv/bin/restic
        bramble backup to /srv/repository --key-file /srv/key --env-file /srv/env --at $(date +%T -d '12 hours')
        bramble backup to --at $(date +%T -d '2 seconds')"#,
    );
    wait_for("the nightly run", 2 * PATIENCE, || {
        let status: Value = serde_json::from_str(&machine.run("bramble status --json")).unwrap();
        let backups = &status["backups"];
        assert!(
            backups["error"].is_null() && backups["volumes"][0]["save_error"].is_null(),
            "{backups}"
        );
        (backups["volumes"][0]["proven_at_s"].is_u64() && backups["running_on"].is_null()).then_some(())
    });
    let seen = machine.run("cat /srv/seen");
    for expected in [
        "\n1000\n",
        "Seccomp:\t2",
        "SCHED_IDLE",
        "\nidle\n",
        "\nCPUWeight=1\n",
        "\nMemoryMax=524288000\n",
    ] {
        assert!(seen.contains(expected), "{expected:?} is not in {seen}");
    }

    let restored = machine.run(
        "set -e; cd /mnt/cluster
        bramble volume rm --with-snapshots web >&2; rm -r alice
        bramble backup restore web >&2
        stat -c '%n %u:%g %a' alice alice/web/a; stat -c '%n %s %b' alice/web/image",
    );
    assert_eq!(
        restored,
        "alice 1000:1001 700\nalice/web/a 33:0 4700\nalice/web/image 8388608 0"
    );

    machine.run(
        r"set -e; mkdir -p /run/hook/cgi-bin; cd /run/hook/cgi-bin
        printf '#!/bin/sh\nhead -c $CONTENT_LENGTH >>got; echo Content-Type: text/plain; echo\n' >take; chmod 755 take
        systemd-run --service-type=forking busybox httpd -p 127.0.0.1:8080 -h /run/hook
        bramble alert to http://localhost:8080/cgi-bin/take; bramble alert delay backup_failing 1s
        mv /srv/repository /srv/away; ! bramble backup now",
    );
    wait_for("the alert", PATIENCE, || {
        machine
            .try_run("grep backup_failing /run/hook/cgi-bin/got")
            .then_some(())
    });
}

/// Writes a tree like that of a web application: 100 files of 4 KiB in each directory.
fn write_tree(dir: &Path, files: usize, every: usize) {
    let mut bytes = [0_u8; 4096];
    for file in (0..files).step_by(every) {
        let directory = dir.join((file / 100).to_string());
        if file % 100 == 0 {
            fs::create_dir_all(&directory).unwrap();
        }
        rand::fill(&mut bytes[..]);
        fs::write(directory.join(file.to_string()), bytes).unwrap();
    }
    // A snapshot on another node has only what this node has committed.
    sh(dir, "sync $(stat -c %m .)");
}

#[test]
fn a_second_backup_reads_only_the_changed_files() {
    let files = std::env::var("BRAMBLE_TEST_FILES")
        .map_or(brief_or_full(500, 100_000), |files| files.parse().unwrap());
    let cluster = Cluster::own("changes", brief_or_full(Options::one_node(), Options::default()));
    let node = cluster.node((cluster.leader() + 1) % cluster.nodes().len());
    admin(node, "volume create web", true);
    switch_on(&cluster, node);
    let reads = || {
        let status = node.status().0;
        let own = status["cluster"]["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|member| member["name"] == node.name);
        let buckets = own.unwrap()["vitals"]["times"]["requests"]["read"]["buckets"]
            .as_array()
            .cloned();
        buckets
            .unwrap_or_default()
            .iter()
            .filter_map(Value::as_u64)
            .sum::<u64>()
    };
    let [all, changed] = [("all", 1), ("1 %", 100)].map(|(what, every)| {
        write_tree(&node.path("volumes/web"), files, every);
        let (start, before) = (Instant::now(), reads());
        let resident_bytes = std::thread::scope(|scope| {
            let (backup, mut peak) = (scope.spawn(|| admin(node, "backup now", true)), 0);
            while !backup.is_finished() {
                peak = node.rss_bytes().max(peak);
                std::thread::sleep(Duration::from_millis(100));
            }
            peak
        });
        let (time, reads) = (start.elapsed(), reads() - before);
        eprintln!(
            "{files} files, {what} changed: {time:.1?}, {reads} reads, daemon up to {} MiB",
            resident_bytes >> 20
        );
        reads
    });
    assert!(
        all >= files as u64 && changed <= all / 20,
        "{all} and {changed} reads"
    );
    let start = Instant::now();
    expect(node, "backup test", true, "web is saved and proven");
    eprintln!("{files} files, backup and trial restore: {:.1?}", start.elapsed());
}

//! Mistakes of administrators. Each case ends with a message that says what to do and an exit status other
//! than 0, and changes nothing.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use bramble_tests::run::{bramble, describe};
use bramble_tests::{Cluster, Node, Options, cluster, sh};

/// Lists names, sizes, modes and checksums in a store, except for the socket and the lock that any start
/// leaves.
fn contents(dir: &Path) -> String {
    let script = "find . ! -name lock ! -name '*.sock' -printf '%P %s %m\\n' | sort
                  find . -type f ! -name lock -print0 | sort -z | xargs -0 -r sha256sum";
    if dir.exists() {
        sh(dir, script)
    } else {
        String::new()
    }
}

/// Checks that a command failed with a message that contains all of `words`.
fn assert_refused(output: &Output, words: &[&str]) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "this must fail: {}", describe(output));
    assert!(
        output.status.code().is_some_and(|code| code < 100),
        "a crash, not an error: {}",
        describe(output)
    );
    let lower = text.to_lowercase();
    for word in words {
        assert!(
            lower.contains(&word.to_lowercase()),
            "the message does not say {word:?}:\n{text}"
        );
    }
    assert!(
        !text.contains("panicked") && !text.contains("Error {"),
        "not a message for people:\n{text}"
    );
    assert!(text.lines().count() <= 5, "too long a message:\n{text}");
}

/// Runs the node's daemon, which must refuse to start.
fn run_refused(node: &Node, words: &[&str]) {
    let before = contents(&node.store);
    let mut command = std::process::Command::new("timeout");
    command
        .arg("30")
        .arg(bramble())
        .args(["run", "--store"])
        .arg(&node.store);
    let output = command.output().unwrap();
    assert_refused(&output, words);
    assert_eq!(contents(&node.store), before, "a refused start changed the store");
}

#[test]
fn tokens_that_are_wrong_used_or_expired() {
    let cluster = Cluster::own("bad_token", Options::one_node());
    let first = cluster.node(0);
    let joiner = cluster.prepare();
    let refused = |token: &str, words: &[&str]| {
        assert_refused(&joiner.join(&first.listen, token), words);
        assert!(!joiner.store.exists(), "a refused join left a store behind");
    };
    refused("nonsense", &["token"]);
    let good = first.token(&[]);
    // The right format, but one wrong character in the secret.
    let (head, last) = good.split_at(good.len() - 1);
    refused(
        &format!("{head}{}", if last == "0" { "1" } else { "0" }),
        &["token"],
    );
    let short = first.token(&["--valid", "1s"]);
    std::thread::sleep(Duration::from_secs(3));
    refused(&short, &["expired", "bramble token"]);
    // A token can be used once.
    assert!(joiner.join(&first.listen, &good).status.success());
    let mut again = cluster.prepare();
    again.store = joiner.store.with_file_name("again");
    again.name = "again".into();
    again.listen = joiner.listen.replace(":7400", ":7401");
    assert_refused(&again.join(&first.listen, &good), &["token"]);
    assert!(!again.store.exists());
}

#[test]
fn a_peer_that_is_not_there() {
    let cluster = Cluster::own("no_peer", Options::one_node());
    let token = cluster.node(0).token(&[]);
    let joiner = cluster.prepare();
    assert_refused(&joiner.join("127.0.0.1:9", &token), &["127.0.0.1:9"]);
    assert!(!joiner.store.exists());
    // Something listens there, but it is not a Bramble node.
    let stranger = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = stranger.local_addr().unwrap().to_string();
    assert_refused(&joiner.join(&address, &token), &[&address]);
    assert!(!joiner.store.exists());
}

#[test]
fn an_address_in_use() {
    let cluster = Cluster::own("address_in_use", Options::one_node());
    let node = cluster.node(0);
    node.stop();
    let taken = TcpListener::bind(&node.listen).unwrap();
    run_refused(node, &[&node.listen, "in use"]);
    drop(taken);
    // An address that this machine does not have.
    let mut far = cluster.prepare();
    far.listen = "192.0.2.1:7400".into();
    let output = far.init();
    if output.status.success() {
        run_refused(&far, &["192.0.2.1:7400"]);
    } else {
        assert_refused(&output, &["192.0.2.1:7400"]);
    }
}

#[test]
fn a_store_that_belongs_to_another_cluster() {
    let cluster = Cluster::own("other_cluster", Options::one_node());
    let other = cluster::second(
        "other_cluster_2",
        Options {
            nodes: 1,
            ..Options::default()
        },
    );
    let stranger = other.node(0);
    stranger.stop();
    let before = contents(&stranger.store);
    let token = cluster.node(0).token(&[]);
    assert_refused(
        &stranger.join(&cluster.node(0).listen, &token),
        &[stranger.store.to_str().unwrap()],
    );
    assert_refused(&stranger.init(), &[stranger.store.to_str().unwrap()]);
    assert_eq!(contents(&stranger.store), before);
    // A directory with other files in it must not become a store.
    let joiner = cluster.prepare();
    fs::create_dir_all(&joiner.store).unwrap();
    fs::write(joiner.store.join("holiday.jpg"), "mine").unwrap();
    assert_refused(
        &joiner.join(&cluster.node(0).listen, &token),
        &[joiner.store.to_str().unwrap(), "empty"],
    );
    assert_eq!(fs::read_dir(&joiner.store).unwrap().count(), 1);
}

#[test]
fn a_store_that_runs_already_or_is_none() {
    let cluster = Cluster::own("running_store", Options::one_node());
    let output = cluster.node(0).cli(&["run"]);
    assert_refused(&output, &["run", cluster.node(0).store.to_str().unwrap()]);
    assert!(cluster.node(0).is_healthy());
    let nothing = cluster.prepare();
    assert_refused(
        &nothing.cli(&["run"]),
        &[nothing.store.to_str().unwrap(), "init", "join"],
    );
    assert_refused(&nothing.cli(&["status"]), &[nothing.store.to_str().unwrap()]);
    assert!(!nothing.store.exists());
    cluster.node(0).stop();
    assert_refused(&cluster.node(0).cli(&["status"]), &["bramble run"]);
}

#[test]
fn a_store_from_a_newer_version() {
    let cluster = Cluster::own("newer_version", Options::one_node());
    let node = cluster.node(0);
    node.stop();
    node.edit_json("identity", |identity| identity["format_version"] = 999.into());
    run_refused(node, &["999", "newer"]);
}

#[test]
fn mount_points_that_are_missing_or_busy() {
    let cluster = Cluster::own("mount_point", Options::one_node());
    let node = cluster.node(0);
    node.stop();
    sh(&node.mount, "chattr -i .");
    fs::remove_dir(&node.mount).unwrap();
    run_refused(node, &[node.mount.to_str().unwrap(), "mkdir"]);
    fs::write(&node.mount, "a file").unwrap();
    run_refused(node, &[node.mount.to_str().unwrap(), "directory"]);
    fs::remove_file(&node.mount).unwrap();
    fs::create_dir(&node.mount).unwrap();
    sh(&node.mount, "mount -t tmpfs busy .");
    run_refused(node, &[node.mount.to_str().unwrap(), "mounted"]);
    sh(Path::new("/"), &format!("umount {}", node.mount.display()));
    // Without these problems, the daemon starts.
    cluster.start(0);
    cluster.wait_healthy();
    // `init` already checks the mount point.
    let fresh = cluster.prepare();
    fs::remove_dir(&fresh.mount).unwrap();
    let output = fresh.init();
    assert_refused(&output, &[fresh.mount.to_str().unwrap(), "mkdir"]);
    assert!(!fresh.store.exists());
}

#[test]
fn a_machine_without_fuse() {
    let cluster = Cluster::own("no_fuse", Options::one_node());
    let node = cluster.node(0);
    node.stop();
    let before = contents(&node.store);
    let script = format!(
        "mount -t tmpfs none /dev; exec timeout 30 {} run --store {}",
        bramble().display(),
        node.store.display()
    );
    let output = bramble_tests::run::try_run("unshare", ["-m", "/bin/sh", "-c", &script]);
    assert_refused(&output, &["/dev/fuse"]);
    assert_eq!(contents(&node.store), before);
}

#[test]
fn a_device_that_is_full_from_the_start() {
    let cluster = Cluster::own(
        "full_at_init",
        Options {
            nodes: 1,
            device_mib: Some(160),
            ..Options::default()
        },
    );
    let fresh = cluster.prepare();
    let device_dir = fresh.store.parent().unwrap();
    let _ = bramble_tests::run::try_sh(device_dir, "dd if=/dev/zero of=filler bs=64k 2>/dev/null");
    let output = fresh.init();
    let output = if output.status.success() {
        let mut command = std::process::Command::new("timeout");
        command
            .arg("30")
            .arg(bramble())
            .args(["run", "--store"])
            .arg(&fresh.store)
            .output()
            .unwrap()
    } else {
        output
    };
    assert_refused(&output, &["at least 64 MiB", "free some space"]);
}

#[test]
fn arguments_that_make_no_sense() {
    let cluster = Cluster::own("arguments", Options::one_node());
    let fresh = cluster.prepare();
    let case = |args: &[&str], words: &[&str]| {
        let output = bramble_tests::run::try_run(bramble(), args);
        assert!(!output.status.success(), "{args:?} must fail");
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            words.iter().all(|word| text.contains(word)),
            "{args:?}: no {words:?} in\n{text}"
        );
    };
    let (store, mount) = (fresh.store.to_str().unwrap(), fresh.mount.to_str().unwrap());
    case(
        &["init", "--store", store, "--listen", "not here", "--mount", mount],
        &["--listen"],
    );
    case(
        &[
            "init",
            "--store",
            store,
            "--listen",
            "0.0.0.0:7400",
            "--mount",
            mount,
        ],
        &["0.0.0.0"],
    );
    case(
        &[
            "init",
            "--store",
            store,
            "--listen",
            &fresh.listen,
            "--mount",
            "relative",
        ],
        &["relative"],
    );
    case(
        &[
            "init",
            "--store",
            store,
            "--listen",
            &fresh.listen,
            "--mount",
            mount,
            "--name",
            "a b",
        ],
        &["name"],
    );
    case(&["frobnicate"], &["frobnicate"]);
    assert!(!fresh.store.exists());
}

#[test]
fn waiting_for_the_filesystem_ends_at_its_limit() {
    let cluster = Cluster::own("waiting", Options::default());
    let node = cluster.node(0);
    assert!(node.cli_ok(&["wait"]).contains("healthy"));
    node.stop();
    let text = node.cli_ok(&["wait", "--limit", "2s"]);
    assert!(
        text.contains("waiting: ") && text.contains("not ready after 2 s"),
        "{text}"
    );
    let output = node
        .command(&["wait", "--store", node.store.to_str().unwrap()])
        .env("BRAMBLE_DOCKER_WAIT", "no")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains("not ready after 0 s"),
        "{text}"
    );
}

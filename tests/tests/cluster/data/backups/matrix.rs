//! Each version of restic with each kind of repository, and the previous release of Bramble.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_hosts::network::ReservedPort;
use bramble_tests::cluster::second;
use bramble_tests::{Cluster, Node, Options, sh, wait_for};

use super::{FILL, PATIENCE, SavedVolume, admin, expect, listing, other_disk, time_in};

/// Starts a server on the loopback address. Returns the `$port` that its command has got.
/// The command must name `dir`, or the janitor does not end the server.
fn serve(cluster: &Cluster, dir: &Path, command: &str) -> u16 {
    let port = ReservedPort::new().unwrap();
    let address = port.address;
    let pid = sh(
        dir,
        &format!("port={}; {command} >>log 2>&1 & echo $!", address.port()),
    );
    cluster.janitor().add_pid(pid.trim().parse().unwrap());
    wait_for(command, PATIENCE, || TcpStream::connect(address).ok());
    address.port()
}

fn round_trips(suite: &str) {
    let tools = std::env::var("BRAMBLE_TEST_BACKUP_TOOLS").expect("`scripts/test full backups` sets this");
    let cluster = Cluster::own(
        suite,
        Options {
            limit: Duration::from_secs(1200),
            ..Options::one_node()
        },
    );
    let (node, dir) = (cluster.node(0), other_disk(&cluster));
    sh(
        &dir,
        "mkdir -p bin s3 /run/sshd; ssh-keygen -qN '' -t ed25519 -f id; echo Welcome to the NAS >banner",
    );
    // sshd needs an account of its own, which this machine need not have.
    sh(
        &dir,
        "echo sshd:x:65534:65534::/:/bin/false | cat /etc/passwd - >passwd",
    );
    let ssh_port = serve(
        &cluster,
        &dir,
        &format!(
            "unshare -m sh -c 'mount --bind passwd /etc/passwd && exec \"$@\"' - \
             {tools}/sshd/usr/sbin/sshd -De -f /dev/null -h $PWD/id -o ListenAddress=127.0.0.1:$port -o PidFile=none \
             -o AuthorizedKeysFile=$PWD/id.pub -o StrictModes=no -o Banner=$PWD/banner -o 'Subsystem sftp internal-sftp'"
        ),
    );
    let s3_port = serve(
        &cluster,
        &dir,
        &format!(
            "{tools}/conda/bin/rclone serve s3 $PWD/s3 --config /dev/null --addr 127.0.0.1:$port --auth-key test,secret"
        ),
    );
    let path = dir.display();
    fs::write(
        dir.join("env"),
        format!("PATH={path}/bin:/usr/bin\nAWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY=secret"),
    )
    .unwrap();
    let version = sh(
        &dir,
        &format!(
            r#"echo "* $(cat id.pub)" >hosts; echo wrong >wrong; ln -s {tools}/{suite}/usr/bin/restic bin
            printf '#!/bin/sh\nexec /usr/bin/ssh %s "$@"' \
                "-F none -p {ssh_port} -i $PWD/id -o UserKnownHostsFile=$PWD/hosts" >bin/ssh
            chmod +x bin/ssh; bin/restic version"#
        ),
    );
    admin(node, "volume create web --size 20M", true);
    let trees = ["volumes/web", "html"].map(|tree| node.path(tree));
    for tree in &trees {
        fs::create_dir_all(tree).unwrap();
        sh(tree, &format!("{FILL}; truncate -s 50M sparse"));
    }
    let listings = || trees.each_ref().map(|tree| listing(tree));
    let before = listings();
    for repository in [
        format!("sftp:127.0.0.1:{path}/sftp"),
        format!("{path}/directory"),
        format!("s3:http://127.0.0.1:{s3_port}/bucket"),
    ] {
        let to = format!(
            "backup to {repository} --env-file {path}/env --keep last:1 --at {}",
            time_in("12 hours")
        );
        expect(node, &to, true, "was created");
        expect(
            node,
            &format!("{to} --key-file {path}/wrong"),
            false,
            "has another key",
        );
        expect(node, "backup test web", true, "saved and proven");
        admin(node, "backup now", true);
        admin(node, "volume rm web", true);
        sh(
            &node.mount,
            &format!("rm -r html {}/restic-cache", node.store.display()),
        );
        assert!(!admin(node, "backup restore --all", true).contains("WARNING"));
        assert_eq!(listings(), before);
        eprintln!("passed: {repository} with {version}");
    }
}

#[test]
#[ignore = "needs the programs in BRAMBLE_TEST_BACKUP_TOOLS"]
fn restic_of_debian_12() {
    round_trips("bookworm");
}

#[test]
#[ignore = "needs the programs in BRAMBLE_TEST_BACKUP_TOOLS"]
fn restic_of_debian_13() {
    round_trips("trixie");
}

#[test]
#[ignore = "needs the program of the previous release in BRAMBLE_PREVIOUS"]
fn the_previous_release_shares_a_repository() {
    let web = SavedVolume::new("newer", "--keep last:1");
    let new = web.node();
    sh(&new.mount, "echo key >acme.json");
    web.save("first");
    admin(new, "backup test /", true);

    let program = Some(PathBuf::from(std::env::var_os("BRAMBLE_PREVIOUS").unwrap()));
    let older = second(
        "older",
        Options {
            program,
            ..Options::one_node()
        },
    );
    let old = older.node(0);
    let files = |node: &Node| listing(&node.path("volumes/web"));
    admin(
        old,
        &format!(
            "backup to {0}/repository --key-file {0}/key --keep last:1 --at {1}",
            web.dir.display(),
            time_in("12 hours")
        ),
        true,
    );
    admin(old, "backup restore --all", true);
    assert_eq!(files(old), files(new));
    assert_eq!(sh(&old.mount, "cat acme.json"), "key\n");
    sh(&old.path("volumes/web"), FILL);
    admin(old, "backup now", true);

    sh(&new.mount, "rm acme.json");
    admin(new, "backup restore --all --replace", true);
    assert_eq!(
        (files(new), sh(&new.mount, "cat acme.json")),
        (files(old), "key\n".into())
    );
}

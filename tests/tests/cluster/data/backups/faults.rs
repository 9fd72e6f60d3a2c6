//! The repository is away, full, slow or damaged, or the node that works dies.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use bramble_tests::inbox::Inbox;
use bramble_tests::{Cluster, Node, Options, run, sh, wait_for};

use super::{
    KEY, PATIENCE, admin, definitions, empty_repository, expect, expect_status, findings, listing, restic,
    time_in,
};

/// A repository on a small disk behind SFTP. The files `away`, `mute` and `slow` in its directory cause these faults.
/// With `cut`, the server goes away after a restore has got 21 MiB.
struct SftpServer(PathBuf);

impl SftpServer {
    fn start(cluster: &Cluster, node: &Node) -> Self {
        let dir = cluster.local_dir("nas");
        cluster.janitor().add_mount(&dir.join("disk"));
        let script = r#"mkdir disk bin; mount -t tmpfs -o size=24M none disk; echo "PATH=$PWD/bin:/usr/bin" >env
            cat >bin/ssh <<END
#!/bin/sh
[ ! -e $PWD/away ] || { echo "ssh: connect to host nas port 22: No route to host" >&2; exit 255; }
[ ! -e $PWD/mute ] || exec cat 3>&1 >/dev/null
echo Welcome to the NAS >&2
if [ -e $PWD/cut ]; then
    /usr/lib/openssh/sftp-server | { stdbuf -o0 head -c 21M; [ \$(grep -c restore /proc/\$PPID/cmdline) = 0 ] ||
        { mv $PWD/cut $PWD/away; kill \$\$; }; }
    exit
fi
exec /usr/lib/openssh/sftp-server
END
            cat >bin/restic <<END
#!/bin/sh
[ ! -e $PWD/slow ] || [ \$1 != backup ] || { echo \$\$ >$PWD/pid; set -- "\$@" --limit-upload 40; }
[ \$1 != restore ] || echo "\$@" >>$PWD/restores
exec $(which restic) "\$@" -o sftp.connections=2
END
            chmod +x bin/*"#;
        sh(&dir, script);
        empty_repository(&dir.join("disk"));
        let (path, at) = (dir.display(), time_in("12 hours"));
        let options = format!("--key-file {path}/disk/key --env-file {path}/env --at {at}");
        admin(
            node,
            &format!("backup to sftp:nas:{path}/disk/repository {options}"),
            true,
        );
        Self(dir)
    }

    fn run(&self, script: &str) -> String {
        sh(&self.0, script)
    }

    /// Waits until restic sends a pack slowly. Returns its directory in `/proc`.
    fn wait_for_upload(&self) -> PathBuf {
        wait_for("an upload", PATIENCE, || {
            let pid = fs::read_to_string(self.0.join("pid")).ok()?;
            let parts = self.run("find disk/repository/data -newer pid -name '*temp*' -size +0 || true");
            (!parts.is_empty()).then(|| Path::new("/proc").join(pid.trim()))
        })
    }
}

pub(super) fn wait_for_end(process: &Path) {
    wait_for("the end of restic", PATIENCE, || {
        fs::read_link(process.join("exe")).err()
    });
}

#[test]
fn the_administrator_learns_of_each_fault_of_the_repository() {
    let cluster = Cluster::own("repository", Options::one_node());
    let node = cluster.node(0);
    let web = node.path("volumes/web");
    admin(node, "volume create web", true);
    sh(&web, "head -c 2000000 /dev/urandom >first");
    let nas = SftpServer::start(&cluster, node);
    admin(node, "backup now", true);
    let saved_at_s = node.status().number("/backups/volumes/0/saved_at_s");
    let fails = |command: &str, words: &str, finding: &str| {
        expect(node, command, false, words);
        expect_status(node, words);
        assert_eq!(findings(node), [finding]);
    };

    let inbox = Inbox::http(std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    admin(node, &format!("alert to http://{}/", inbox.address()), true);
    admin(node, "alert delay backup_failing 1s", true);
    nas.run("touch away");
    fails("backup now", "unable to start the sftp session", "backup_failing");

    nas.run("mv away mute");
    admin(node, "backup to --timeout 2s", true);
    fails("backup now", "has moved no data for 2 seconds", "backup_failing");
    admin(node, "backup to --timeout 30min", true);

    nas.run("rm mute; head -c 20M /dev/zero >disk/other");
    sh(&web, "head -c 6000000 /dev/urandom >second");
    fails("backup now", "is probably full", "backup_failing");
    assert_eq!(node.status().number("/backups/volumes/0/saved_at_s"), saved_at_s);
    let alert = wait_for("the alert", PATIENCE, || {
        inbox
            .take()
            .into_iter()
            .find(|text| text.contains("backup_failing"))
    });
    eprintln!("{}\n", alert.split_once("\r\n\r\n").unwrap().1);
    assert!(!alert.contains("nas"));

    nas.run("rm disk/other");
    expect(node, "backup test", true, "web is saved and proven");
    assert_eq!(findings(node), [""; 0]);

    nas.run(
        "for pack in $(find disk/repository/data -type f -size +1000k); do
            dd if=/dev/zero of=$pack bs=1k seek=500 count=1 conv=notrunc; done",
    );
    fails("backup test", "verification failed", "backup_unproven");
    let (files, volumes) = (listing(&web), definitions(node));
    expect(node, "backup restore web --replace", false, "verification failed");
    admin(node, "volume rm restoring-web", true);
    assert_eq!((listing(&web), definitions(node)), (files, volumes));

    // Only older backups need these packs now, so the trial cannot notice their loss.
    sh(&web, "rm first second");
    nas.run("find disk/repository/data -type f -size +1000k -delete");
    expect(
        node,
        "backup test",
        false,
        "the check of the repository has failed",
    );
}

#[test]
fn another_node_goes_on_when_one_dies() {
    let cluster = Cluster::own("takeover", Options::default());
    let (leader, first) = (cluster.node(cluster.leader()), cluster.node(cluster.follower()));
    for name in ["a", "web"] {
        admin(first, &format!("volume create {name}"), true);
    }
    sh(
        &first.path("volumes/web"),
        "head -c 8000000 /dev/urandom >large; sync large",
    );
    let nas = SftpServer::start(&cluster, first);
    nas.run("touch away");
    expect(leader, "backup now", false, &format!("on {}: restic", first.name));
    assert!(
        cluster
            .nodes()
            .iter()
            .all(|node| node.log_contains("this node cannot make the backup"))
    );

    nas.run("mv away slow");
    let text = std::thread::scope(|scope| {
        let backup = scope.spawn(|| admin(leader, "backup now", true));
        wait_for("the second volume", PATIENCE, || {
            (leader.status().0["backups"]["step"] == "saving web").then_some(())
        });
        nas.run("touch pid");
        let process = nas.wait_for_upload();
        expect_status(leader, &format!("{} is saving web", first.name));
        nas.run("rm slow");
        // The machine fails: restic gets no time to remove its lock.
        run(
            "kill",
            [
                "-KILL".as_ref(),
                process.file_name().unwrap(),
                first.pid().to_string().as_ref(),
            ],
        );
        backup.join().unwrap()
    });
    let workers: Vec<_> = text
        .lines()
        .filter_map(|line| line.strip_suffix(": saving web"))
        .collect();
    assert!(
        workers.len() == 2 && workers[0] == first.name && workers[1] != leader.name,
        "{workers:?}"
    );
    assert_eq!(
        admin(leader, "backup ls a", true)
            .lines()
            .filter(|line| line.starts_with("a "))
            .count(),
        2,
        "the second node saves all volumes again, so that they are of one moment"
    );
    admin(leader, "backup restore web --as copy", true);
    assert_eq!(
        listing(&leader.path("volumes/copy")),
        listing(&leader.path("volumes/web"))
    );
    restic(&nas.0.join("disk/repository"), KEY, "check --read-data");

    // A slow run can be stopped.
    sh(
        &leader.path("volumes/web"),
        "head -c 4000000 /dev/urandom >large; sync large",
    );
    admin(leader, "volume rm a", true);
    admin(leader, "volume rm copy", true);
    nas.run("rm pid; touch slow");
    std::thread::scope(|scope| {
        scope.spawn(|| expect(leader, "backup now", false, "the run was stopped"));
        let process = nas.wait_for_upload();
        admin(leader, "backup off", true);
        wait_for_end(&process);
    });
    assert!(definitions(leader)[0].ends_with(" 0"), "a snapshot is left");
}

#[test]
fn a_restore_goes_on_after_a_broken_connection() {
    let cluster = Cluster::own("connection", Options::one_node());
    let node = cluster.node(0);
    let web = node.path("volumes/web");
    admin(node, "volume create web", true);
    sh(&web, super::FILL);
    sh(
        &web,
        "for n in $(seq 25); do head -c 1M /dev/urandom >\"d/[$n]: x\"; ln \"d/[$n]: x\" link$n; done",
    );
    let nas = SftpServer::start(&cluster, node);
    nas.run("mount -o remount,size=40M disk");
    admin(node, "backup now", true);
    nas.run("touch cut");
    let mut restore = node.command(&["backup", "restore", "web", "--as", "copy", "--store"]);
    let mut restore = restore.arg(&node.store).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(restore.stdout.take().unwrap()).lines();
    let has_waited = lines.any(|line| line.unwrap().contains("waiting for the repository"));
    nas.run("rm away");
    assert!(restore.wait().unwrap().success() && has_waited);
    assert_eq!(listing(&node.path("volumes/copy")), listing(&web));
    let repeated = nas.run("cat restores").matches(": x").count();
    assert!(
        (1..25).contains(&repeated),
        "{repeated} of 25 files were fetched again"
    );
}

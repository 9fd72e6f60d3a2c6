//! One command takes a running stack back to one moment, wherever it keeps its files.

use std::fs;
use std::time::{Duration, Instant};

use bramble_tests::commands::{admin, expect};
use bramble_tests::docker::{DockerHost, IMAGE, docker_cluster, fetch, make_swarm};
use bramble_tests::{Cluster, Node, figure, sh, wait_for, wait_for_ok, wait_for_value};

use crate::data::backups::switch_on;

const PATIENCE: Duration = Duration::from_secs(120);
/// What the stack keeps in the cluster: a volume, a bound directory, a directory behind a `local` volume, and a single file.
const PARTS: [&str; 4] = [
    "volumes/blog_html/page",
    "uploads/page",
    "db/page",
    "conf/site.conf",
];

/// `db` keeps a file open and writes to it, as a database does. `web` serves all parts.
const STACK: &str = r#"
version: "3.8"
x-task: &task { image: busybox, stop_signal: SIGKILL, networks: [host] }
services:
  web:
    <<: *task
    command: httpd -f -p 8080 -h /data
    volumes: ["html:/data/html", "TREE/uploads:/data/uploads", "db:/data/db", "TREE/conf/site.conf:/data/site.conf"]
    deploy: { restart_policy: { delay: 1s }, placement: { constraints: ["node.hostname == node1"] } }
  db:
    <<: *task
    command: ["sh", "-c", "exec 3>>/data/log; page=$$(cat /data/page); while echo $$page >&3; do echo $$page >/data/last; usleep 20000; done"]
    volumes: ["db:/data"]
    deploy: { restart_policy: { delay: 1s }, placement: { constraints: ["node.hostname == LAST"] } }
volumes:
  html: { driver: bramble }
  db: { driver_opts: { type: none, o: bind, device: TREE/db } }
networks:
  host: { external: true }
"#;

/// Each host has the tree at this path.
fn deploy_blog(cluster: &Cluster, hosts: &[DockerHost]) {
    let node = cluster.node(0);
    admin(node, "volume create blog_html", true);
    sh(
        &node.mount,
        "mkdir uploads db conf; chown 33 conf; echo stays >conf/other",
    );
    write_parts(node, "good");
    let last = &cluster.nodes()[hosts.len() - 1].name;
    let stack = STACK
        .replace("TREE", node.mount.to_str().unwrap())
        .replace("LAST", last);
    let dir = cluster.local_dir("stack");
    fs::write(dir.join("blog.yml"), stack).unwrap();
    hosts[0].shell(&dir, "docker stack deploy --compose-file blog.yml blog");
    wait_for_value("the site", PATIENCE, Some("good\n".repeat(5)), || pages(cluster));
}

fn write_parts(node: &Node, text: &str) {
    sh(&node.mount, &format!("echo {text} | tee {}", PARTS.join(" ")));
}

/// All parts as the web server sees them, and what the database has read at its start.
fn pages(cluster: &Cluster) -> Option<String> {
    let node = cluster.node(0);
    let ip = node.listen.split(':').next().unwrap();
    let page = |path| fetch(node.netns.as_ref().unwrap(), &format!("http://{ip}:8080/{path}"));
    ["html/page", "uploads/page", "db/page", "site.conf", "db/last"]
        .into_iter()
        .map(page)
        .collect()
}

/// The database rewrites its file, so a single request can find that empty.
fn assert_site(cluster: &Cluster, text: &str) {
    wait_for_value(
        "the pages",
        Duration::from_secs(10),
        Some(format!("{text}\n").repeat(5)),
        || pages(cluster),
    );
}

fn undo_command(said: &str) -> String {
    let (_, rest) = said
        .split_once("need the room first: bramble ")
        .expect("no advice");
    format!("{} --yes", rest.lines().next().unwrap())
}

#[test]
fn a_broken_stack_comes_back_with_one_command() {
    let cluster = docker_cluster("site_back", 1);
    let hosts = [DockerHost::start(&cluster, 0)];
    make_swarm(&cluster, &hosts);
    deploy_blog(&cluster, &hosts);
    let (node, host) = (cluster.node(0), &hosts[0]);
    let services = || {
        host.docker(&[
            "service",
            "inspect",
            "-f",
            "{{.ID}} {{json .Spec}}",
            "blog_web",
            "blog_db",
        ])
    };
    let specs = services();
    switch_on(&cluster, node);
    admin(node, "backup now", true);
    expect(node, "volume snapshot --stack blog good", true, "blog_html@good");
    wait_for("the reach of the site", PATIENCE, || {
        let said = node.cli(&["status", "--verbose"]).stdout;
        String::from_utf8_lossy(&said)
            .contains("blog can go back to")
            .then_some(())
    });

    write_parts(node, "bad");
    sh(&node.mount, "echo new | tee conf/other uploads/new");
    expect(
        node,
        "volume restore --stack blag good --yes",
        false,
        "have files there: blog",
    );
    expect(
        node,
        "volume restore --stack blog --date 2001-01-01 --yes",
        false,
        "  good",
    );
    expect(
        node,
        "volume restore --stack blog good",
        false,
        "It restarts blog_db and blog_web",
    );
    assert_eq!(
        sh(&node.mount, &format!("cat {}", PARTS.join(" "))),
        "bad\n".repeat(4)
    );

    let began = Instant::now();
    let said = expect(
        node,
        "volume restore --stack blog good --yes",
        true,
        "Running with the restored files: blog_db and blog_web",
    );
    assert_site(&cluster, "good");
    figure::time("from the command until the old pages", began.elapsed());
    assert_eq!(sh(&node.mount, "ls uploads; cat conf/other"), "page\nnew\n");

    admin(node, &undo_command(&said), true);
    assert_site(&cluster, "bad");
    admin(node, "volume restore --stack blog --date today --yes", true);
    assert_site(&cluster, "good");

    // An `rm` in the wrong place.
    sh(&node.mount, "rm -r uploads conf volumes/blog_html/*");
    wait_for("the removed directory in the status", PATIENCE, || {
        node.status_text()
            .contains("a directory that was removed or restored")
            .then_some(())
    });
    expect(
        node,
        "backup restore --stack blog --yes",
        true,
        "Running with the restored files",
    );
    assert_site(&cluster, "good");
    wait_for("the end of that warning", PATIENCE, || {
        (!node.status_text().contains("removed or restored")).then_some(())
    });
    assert_eq!(services(), specs);
    assert_eq!(sh(&node.mount, "stat -c %u conf"), "33\n");
}

#[test]
fn a_project_of_compose_goes_back_unless_it_shares_a_directory() {
    let cluster = docker_cluster("site_compose", 1);
    let (node, host) = (cluster.node(0), DockerHost::start(&cluster, 0));
    sh(&node.mount, "mkdir wiki; echo good >wiki/page");
    let start = |name: &str, project: &str, restart: &str| {
        let options =
            format!("--name {name} --label com.docker.compose.project={project} --restart {restart}");
        host.shell(&node.mount, &format!("docker run -d --network none --stop-signal KILL {options} -v $PWD/wiki:/data {IMAGE} sleep 1000"));
    };
    start("app", "wiki", "unless-stopped");
    admin(node, "volume snapshot --stack wiki good", true);
    sh(&node.mount, "echo bad >wiki/page");

    start("guest", "other", "no");
    expect(
        node,
        "volume restore --stack wiki good --yes",
        false,
        "the stack other uses",
    );
    assert_eq!(sh(&node.mount, "cat wiki/page"), "bad\n");

    let by_path = format!("volume restore {} good --yes", node.path("wiki").display());
    expect(
        node,
        &by_path,
        false,
        "keep the old ones until you restart them: guest on node1",
    );
    assert_eq!(host.docker(&["exec", "app", "cat", "/data/page"]), "good");
    assert_eq!(
        host.docker(&["inspect", "-f", "{{.State.Running}} {{.RestartCount}}", "guest"]),
        "true 0"
    );
}

#[test]
fn a_volume_that_docker_has_removed_comes_back() {
    let cluster = docker_cluster("site_pruned", 1);
    let (node, host) = (cluster.node(0), DockerHost::start(&cluster, 0));
    host.docker(&["volume", "create", "-d", "bramble", "-o", "size=20M", "share"]);
    host.sh("share", "echo photo >/data/a");
    host.docker(&["volume", "rm", "share"]);
    wait_for("the removal", PATIENCE, || {
        (!node.path("volumes/share").exists()).then_some(())
    });

    let snapshot = sh(&node.path(".snapshots/share"), "ls");
    expect(node, "volume ls", true, snapshot.trim());
    admin(node, &format!("volume restore share {}", snapshot.trim()), true);
    assert_eq!(
        host.sh("share", "cat /data/a; df -k /data | awk 'END { print $(NF-4) }'"),
        "photo\n20480"
    );

    admin(node, "volume rm --with-snapshots share", true);
    wait_for_ok("the end of all snapshots", PATIENCE, || {
        let left = sh(&node.mount, "find volumes .snapshots -mindepth 1");
        left.is_empty().then_some(()).ok_or(left)
    });
}

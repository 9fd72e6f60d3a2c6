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

/// `db` keeps a file open and writes to it, as a database does. `web` serves all parts. It also reads the family's photos,
/// and has a volume without a name, as an image can declare one.
const STACK: &str = r#"
version: "3.8"
x-task: &task
  image: busybox
  stop_signal: SIGKILL
  networks: [host]
  healthcheck: { test: [CMD, "true"], interval: 1s }
services:
  web:
    <<: *task
    command: httpd -f -p 8080 -h /data
    volumes: ["html:/data/html", "TREE/uploads:/data/uploads", "db:/data/db", "TREE/conf/site.conf:/data/site.conf",
      "TREE/photos:/photos:ro", "/cache"]
    deploy: { restart_policy: { condition: on-failure, delay: 1s }, placement: { constraints: ["node.hostname == node1"] } }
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
        "mkdir uploads db conf photos; chown 33 conf; echo stays >conf/other",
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
    sh(&node.mount, "echo new | tee conf/other uploads/new photos/new");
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
    assert_eq!(
        sh(&node.mount, "ls uploads; cat conf/other photos/new"),
        "page\nnew\nnew\n"
    );
    assert!(
        said.contains("photos stays as it is, because the stack only reads it"),
        "{said}"
    );

    admin(node, &undo_command(&said), true);
    assert_site(&cluster, "bad");
    admin(node, "volume restore --stack blog --date today --yes", true);
    assert_site(&cluster, "good");
    assert!(!node.status_text().contains("again and again"));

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

/// Starts a container as Compose does. `options` have its mounts, and can replace the network and the health check.
fn compose_up(host: &DockerHost, node: &Node, project: &str, name: &str, options: &str) {
    let labels =
        format!("--label com.docker.compose.project={project} --label com.docker.compose.oneoff=False");
    let network = if options.contains("--network") {
        ""
    } else {
        "--network none"
    };
    host.shell(
        &node.mount,
        &format!(
            "docker run -d --name {name} {labels} {network} --stop-signal KILL --health-cmd true --health-interval 1s \
             {options} {IMAGE} sleep 1000"
        ),
    );
}

fn start_of(host: &DockerHost, container: &str) -> String {
    host.docker(&[
        "inspect",
        "-f",
        "{{.State.Running}} {{.State.StartedAt}}",
        container,
    ])
}

#[test]
fn a_project_of_compose_restarts_in_order_and_leaves_bystanders_alone() {
    let cluster = docker_cluster("site_compose", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    sh(
        &node.mount,
        "mkdir vpn wiki dumps; echo good | tee vpn/page wiki/page dumps/page",
    );
    // Compose's default is no restart policy. `vpn` takes longest to stop, and `proxy` has no files.
    compose_up(
        &host,
        node,
        "wiki",
        "vpn",
        "-v $PWD/vpn:/data --stop-signal TERM --stop-timeout 3",
    );
    compose_up(
        &host,
        node,
        "wiki",
        "app",
        "-v $PWD/wiki:/data --network container:vpn",
    );
    compose_up(&host, node, "wiki", "proxy", "--network container:vpn");
    compose_up(
        &host,
        node,
        "wiki",
        "dump",
        "-v $PWD/dumps:/data --label com.docker.compose.oneoff=True",
    );
    admin(node, "volume snapshot --stack wiki good", true);

    sh(
        &node.mount,
        "mkdir search; echo bad | tee vpn/page wiki/page dumps/page search/page",
    );
    compose_up(&host, node, "wiki", "search", "-v $PWD/search:/data");
    let bystanders = || ["dump", "search"].map(|name| start_of(&host, name));
    let before = bystanders();
    expect(node, "volume restore --stack wiki", false, "ago)  good");

    let restore = "volume restore --stack wiki good --yes";
    let said = expect(
        node,
        restore,
        true,
        "It restarts app on node1, proxy on node1 and vpn on node1.",
    );
    assert!(
        said.contains("search stays as it is, because it is newer"),
        "{said}"
    );
    assert_eq!(host.docker(&["exec", "app", "cat", "/data/page"]), "good");
    assert_eq!(
        sh(&node.mount, "cat vpn/page dumps/page search/page"),
        "good\nbad\nbad\n"
    );
    assert_eq!(bystanders(), before);
    let network_of = |name| host.docker(&["exec", name, "readlink", "/proc/1/ns/net"]);
    assert_eq!(["app", "proxy"].map(network_of), ["vpn"; 2].map(network_of));

    // A directory with a new name is not a new one, so the site cannot go back without it.
    sh(&node.mount, "mv dumps archive");
    compose_up(&host, node, "wiki", "archive", "-v $PWD/archive:/data");
    expect(node, restore, false, "no snapshot good has");

    // These all stop at once, so the two find no network at their first start.
    compose_up(&host, node, "quick", "owner", "-v $PWD/dumps:/data");
    for name in ["one", "two"] {
        compose_up(
            &host,
            node,
            "quick",
            name,
            "-v $PWD/dumps:/data --network container:owner",
        );
    }
    expect(
        node,
        "volume restore --stack quick good --yes",
        true,
        "Running with",
    );
    assert_eq!(["one", "two"].map(network_of), ["owner"; 2].map(network_of));
}

#[test]
fn a_project_that_cannot_go_back_whole_gets_the_command_for_its_other_parts() {
    let cluster = docker_cluster("site_refused", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    admin(node, "volume create share", true);
    let pages = "wiki/page media/page volumes/share/uploads/page";
    sh(
        &node.mount,
        &format!("mkdir wiki media volumes/share/uploads; echo good | tee {pages}"),
    );
    let mounts = "-v $PWD/wiki:/a -v $PWD/media:/b -v $PWD/volumes/share/uploads:/c -v local_db:/d";
    compose_up(&host, node, "wiki", "app", mounts);
    compose_up(&host, node, "other", "sorter", "-v $PWD/media:/data");
    switch_on(&cluster, node);
    admin(node, "backup now", true);
    expect(node, "volume snapshot --stack wiki good", true, "share@good");
    let sorter = start_of(&host, "sorter");

    for refused in [
        "volume restore --stack wiki good",
        "backup restore --stack wiki --date today",
    ] {
        sh(&node.mount, &format!("echo bad | tee {pages}"));
        let app = start_of(&host, "app");
        let said = admin(node, &format!("{refused} --yes"), false);
        for words in [
            "also writes to local_db",
            "uploads is part of share",
            "The stack other writes to",
        ] {
            assert!(said.contains(words), "{said}");
        }
        assert_eq!(sh(&node.mount, &format!("cat {pages}")), "bad\nbad\nbad\n");
        assert_eq!(start_of(&host, "app"), app);

        let (_, offer) = said.split_once("the other parts: bramble ").expect(&said);
        admin(node, &format!("{} --yes", offer.lines().next().unwrap()), true);
        assert_eq!(
            host.docker(&["exec", "app", "cat", "/a/page", "/b/page", "/c/page"]),
            "good\nbad\nbad"
        );
    }
    assert_eq!(start_of(&host, "sorter"), sorter);
}

#[test]
fn a_backup_leaves_what_it_ignores_and_what_the_project_has_gained() {
    let cluster = docker_cluster("site_ignored", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    sh(
        &node.mount,
        "mkdir -p conf cache cloud/films; echo good | tee conf/page cache/page cloud/films/page",
    );
    let repository = switch_on(&cluster, node);
    let [cache, films] = ["cache", "cloud/films"].map(|path| node.path(path).display().to_string());
    admin(
        node,
        &format!(
            "backup to {} --ignore {cache} --ignore {films}",
            repository.display()
        ),
        true,
    );
    admin(node, "backup now", true);

    admin(node, "volume create search", true);
    let pages = "conf/page cache/page cloud/films/page volumes/search/page";
    sh(&node.mount, &format!("echo bad | tee {pages}"));
    compose_up(&host, node, "cloud", "cloud", "-v $PWD/cloud:/data");
    expect(
        node,
        "backup restore --stack cloud --yes",
        false,
        "films, which no backup has",
    );

    compose_up(
        &host,
        node,
        "wiki",
        "app",
        "-v $PWD/conf:/a -v $PWD/cache:/b -v $PWD/volumes/search:/c",
    );
    let said = expect(
        node,
        "backup restore --stack wiki --yes",
        true,
        "because the backups ignore it",
    );
    assert!(
        said.contains("search stays as it is, because it is newer"),
        "{said}"
    );
    assert_eq!(sh(&node.mount, &format!("cat {pages}")), "good\nbad\nbad\nbad\n");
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

#[test]
fn a_removed_project_comes_back_with_its_removed_volumes() {
    let cluster = docker_cluster("site_removed", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    for name in ["db", "html"] {
        host.docker(&["volume", "create", "-d", "bramble", name]);
    }
    compose_up(&host, node, "wiki", "app", "-v db:/db -v html:/data");
    admin(node, "volume snapshot --stack wiki early", true);
    sh(&node.mount, "echo late | tee volumes/db/page volumes/html/page");

    host.shell(
        &node.mount,
        "docker rm -f app; docker volume rm db; sleep 1; docker volume rm html",
    );
    wait_for("the removal", PATIENCE, || {
        (!node.path("volumes/html").exists()).then_some(())
    });
    let said = expect(
        node,
        "volume restore --stack wiki --date today --yes",
        true,
        "Deploy it again",
    );
    assert!(
        said.contains("db and html back from the snapshot before-removal"),
        "{said}"
    );
    assert_eq!(sh(&node.mount, "cat volumes/*/page"), "late\nlate\n");
}

#[test]
fn no_container_gains_access_and_undelete_restarts_one_that_has_lost_its_directory() {
    let cluster = docker_cluster("site_access", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    admin(node, "volume create web", true);
    sh(
        &node.mount,
        "mkdir secret volumes/web/themes; echo good | tee secret/page volumes/web/themes/page",
    );
    admin(node, "volume snapshot / web good", true);
    compose_up(
        &host,
        node,
        "files",
        "files",
        "-v $PWD:/data --tmpfs /data/secret",
    );
    compose_up(&host, node, "blog", "blog", "-v $PWD/volumes/web/themes:/data");
    let files = start_of(&host, "files");

    let restore = format!("volume restore {} good --yes", node.path("secret").display());
    expect(node, &restore, false, "files on node1 has a mount on");
    assert_eq!(
        sh(&node.mount, "cat .snapshots/_outside/good/secret/page"),
        "good\n"
    );
    let script = "ls /data/secret; ls /data/.snapshots 2>&1 | grep -o 'Permission denied'";
    assert_eq!(
        host.docker(&["exec", "files", "sh", "-c", script]),
        "Permission denied"
    );

    // The node makes the kernel forget the old directory after a second, when its name is taken.
    sh(&node.path("volumes/web"), "rm -r themes; mkdir themes; sleep 2");
    let undelete = format!("undelete {}", node.path("volumes/web/themes").display());
    expect(
        node,
        &undelete,
        true,
        "Running with the restored files: blog on node1.",
    );
    assert_eq!(host.docker(&["exec", "blog", "cat", "/data/page"]), "good");
    assert_eq!(start_of(&host, "files"), files);
}

#[test]
fn a_shared_network_returns_after_the_end_of_a_mount() {
    let cluster = docker_cluster("site_network", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    sh(&node.mount, "mkdir vpn");
    // No new mount can replace a working directory, so `vpn` must restart.
    compose_up(
        &host,
        node,
        "media",
        "vpn",
        "--restart always -v $PWD/vpn:/data -w /data",
    );
    compose_up(
        &host,
        node,
        "media",
        "app",
        "--restart always --network container:vpn",
    );
    let first_start = start_of(&host, "vpn");

    node.stop();
    cluster.start(0);
    let script = "for name in vpn app; do docker exec $name readlink /proc/1/ns/net || echo $name; done | uniq | wc -l";
    wait_for("one network for both", PATIENCE, || {
        let has_restarted = start_of(&host, "vpn") != first_start;
        (has_restarted && host.shell(&node.mount, script).trim() == "1").then_some(())
    });
}

#[test]
fn a_container_restarts_whatever_has_happened_to_its_source() {
    let cluster = docker_cluster("site_sources", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    admin(node, "volume create db", true);
    sh(
        &node.mount,
        "mkdir html; echo good | tee conf html/page volumes/db/page",
    );
    let mounts = [
        ("proxy", "conf:/data/page"),
        ("web", "html:/data"),
        ("db", "volumes/db:/data"),
    ];
    for (name, mount) in mounts {
        compose_up(&host, node, "blog", name, &format!("-v $PWD/{mount}"));
    }
    switch_on(&cluster, node);
    admin(node, "backup now", true);
    admin(node, "volume snapshot --stack blog good", true);
    let pages = || mounts.map(|(name, _)| host.docker(&["exec", name, "cat", "/data/page"]));

    sh(&node.mount, "sed -i s/good/bad/ conf html/page; mv html broken");
    admin(node, "volume restore --stack blog good --yes", true);
    assert_eq!(pages(), ["good"; 3]);

    sh(&node.mount, "rm -r conf html");
    admin(node, "volume rm db --force", true);
    let running = "Running with the restored files: db on node1, proxy on node1 and web on node1.";
    expect(node, "backup restore --all", true, running);
    assert_eq!(pages(), ["good"; 3]);

    let labels = "--label com.docker.compose.project=blog --label com.docker.compose.oneoff=False";
    host.shell(
        &node.mount,
        &format!(
            "echo bad >html/page
             ! docker run --name worker {labels} --network none --stop-signal KILL --health-cmd true --health-interval 1s \
                 -v $PWD/html:/data {IMAGE} sh -c 'grep good /data/page && exec sleep 1000'"
        ),
    );
    let running =
        "Running with the restored files: db on node1, proxy on node1, web on node1 and worker on node1.";
    expect(node, "volume restore --stack blog good --yes", true, running);
}

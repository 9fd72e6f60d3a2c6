//! Real services, and a cable that is out for up to two minutes.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use bramble_tests::database::{Database, MARIADB};
use bramble_tests::docker::{DockerHost, IMAGE, docker_cluster, fetch, make_swarm};
use bramble_tests::gluster::beside;
use bramble_tests::{Cluster, assert_success, figure, sh, wait_for, wait_for_progress};

use super::{PATIENCE, with_links};

const CUTS_S: [u64; 3] = [15, 30, 120];

/// Each service has its files in the directory of its name, and listens only inside the node's network namespace.
const SERVERS: [(&str, &str); 3] = [
    (
        "nginx",
        "echo 'daemon off; master_process off; pid pid; events {} http { access_log access.log; \
         server { listen 127.0.0.1:8080; return 200 ok; } }' >conf; exec nginx -p \"$PWD\" -e error.log -c conf",
    ),
    (
        "redis",
        "exec redis-server --bind 127.0.0.1 --appendonly yes --appendfsync everysec",
    ),
    (
        "prometheus",
        "echo 'scrape_configs: [{job_name: own, scrape_interval: 1s, static_configs: [{targets: [\"127.0.0.1:9090\"]}]}]' \
         >conf; exec prometheus --config.file conf --storage.tsdb.path data --web.listen-address 127.0.0.1:9090",
    ),
];

fn start(cluster: &Cluster, index: usize, name: &str, script: &str) -> Child {
    let node = cluster.node(index);
    let dir = node.path(format!("services/{name}"));
    fs::create_dir_all(&dir).unwrap();
    let mut command = beside(node, "sh");
    command.args(["-c", script]).current_dir(dir);
    let pipes = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let child = pipes.spawn().unwrap();
    cluster.janitor().add_pid(child.id());
    child
}

/// Drains the nodes that must not lead, until one of the others does.
fn choose_leader(cluster: &Cluster, victim: usize, leads: bool) {
    let drained = || {
        (0..3)
            .filter(|node| (*node == victim) != leads)
            .map(|node| cluster.node(node))
    };
    drained().for_each(|node| drop(node.cli(&["drain"])));
    wait_for("the leader", PATIENCE, || {
        ((cluster.leader() == victim) == leads).then_some(())
    });
    drained().for_each(|node| drop(node.cli_ok(&["drain", "--undo"])));
}

/// Cuts the link of the node that `choose` returns, as a follower and as the leader. The other nodes upload meanwhile.
/// Calls `check` after each cut.
fn pull_cables(cluster: &Cluster, choose: impl Fn() -> usize, mut check: impl FnMut()) {
    for (role, leads) in [("follower", false), ("leader", true)] {
        for seconds in CUTS_S {
            let victim = choose();
            choose_leader(cluster, victim, leads);
            sh(
                &cluster.node(victim).mount,
                "mkdir -p uploads; sync .; ls -l uploads",
            );
            let end = Instant::now() + Duration::from_secs(seconds);
            cluster.network().cut(victim);
            assert!(!cluster.network().reaches((victim + 1) % 3, victim));
            for other in [1, 2].into_iter().cycle().take_while(|_| Instant::now() < end) {
                sh(
                    &cluster.node((victim + other) % 3).path("uploads"),
                    "date | tee picture $$; sleep 1",
                );
            }
            cluster.network().heal(victim);
            let healed = Instant::now();
            check();
            figure::time(
                format!("{role}, cut for {seconds} s: until all checks have passed"),
                healed.elapsed(),
            );
            cluster.wait_healthy();
        }
    }
}

#[test]
#[ignore = "takes seven minutes, and needs nginx and Redis"]
fn five_services_go_on_after_a_pulled_cable() {
    let cluster = with_links("five_services");
    let (node, netns) = (cluster.node(1), cluster.network().netns(1).unwrap());
    let mut servers = Vec::from(SERVERS.map(|(name, script)| start(&cluster, 1, name, script)));
    let mut sqlite = start(&cluster, 1, "sqlite", "exec sqlite3 -bail db");
    let mut statements = sqlite.stdin.take().unwrap();
    let mut answers = BufReader::new(sqlite.stdout.take().unwrap()).lines();
    servers.push(sqlite);
    let mut ask_sqlite = |statement: &str| {
        writeln!(statements, "{statement};").unwrap();
        answers.next().expect("SQLite has failed").unwrap()
    };
    assert_eq!(ask_sqlite("create table t (n); pragma journal_mode = wal"), "wal");
    MARIADB.install(&cluster, &node.path("services/mariadb"));
    let mut database = Database::start(&cluster, &MARIADB);
    wait_for("MariaDB", PATIENCE, || {
        database
            .try_query("create table t (n int)")
            .status
            .success()
            .then_some(())
    });
    let grows = |path: &str, work: &dyn Fn()| {
        let bytes = || {
            sh(
                &node.mount,
                &format!("sync services; cat services/{path} | wc -c"),
            )
        };
        let before = bytes();
        wait_for_progress(path, PATIENCE, || {
            work();
            (bytes() != before).then_some(())
        });
    };
    let mut check = || {
        grows("nginx/access.log", &|| {
            drop(fetch(&netns, "http://127.0.0.1:8080/"))
        });
        grows("redis/appendonlydir/*", &|| {
            drop(beside(node, "redis-cli").args(["incr", "n"]).output())
        });
        grows("prometheus/data/wal/0*", &|| {});
        assert_eq!(ask_sqlite("insert into t values (1) returning n"), "1");
        assert_success(&database.try_query("insert into t values (1)"), || "MariaDB");
    };
    check();
    let session = node.status().number("/node/session");
    pull_cables(&cluster, || 1, check);
    assert_eq!(node.status().number("/node/session"), session);
    for mut server in servers {
        assert_eq!(server.try_wait().unwrap(), None);
        server.kill().unwrap();
        server.wait().unwrap();
    }
}

#[test]
#[ignore = "takes ten minutes"]
fn a_service_of_swarm_runs_once_after_a_pulled_cable() {
    let cluster = docker_cluster("swarm_cable", 3);
    cluster.wait_voters();
    let hosts = [0, 1, 2].map(|index| DockerHost::start(&cluster, index));
    make_swarm(&cluster, &hosts);
    // As most services do, this one never opens its file again, and survives a failed write.
    let script = "exec 3>>/data/log; while :; do echo line >&3; sleep 1; done";
    let create = format!(
        "docker service create --detach --no-resolve-image --name web --stop-signal KILL \
         --mount source=site,target=/data,volume-driver=bramble {IMAGE} sh -c '{script}'"
    );
    hosts[0].shell(&cluster.local_dir("shell"), &create);
    let only_host = || {
        let tasks = |index: usize| {
            let ids = hosts[index].docker(&["ps", "-q", "--filter", "label=com.docker.swarm.task.id"]);
            vec![index; ids.lines().count()]
        };
        <[usize; 1]>::try_from([0, 1, 2].map(tasks).concat())
            .ok()
            .map(|[index]| index)
    };
    // Swarm may start a successor after the link is back, so one task must write for a while.
    let working_host = || {
        wait_for("one task that writes", 2 * PATIENCE, || {
            let host = only_host()?;
            let bytes = || {
                fs::metadata(cluster.node(host).path("volumes/site/log"))
                    .ok()
                    .map(|log| log.len())
            };
            let mut before = bytes()?;
            for _ in 0..5 {
                sleep(Duration::from_secs(3));
                before = bytes().filter(|bytes| *bytes > before && only_host() == Some(host))?;
            }
            Some(host)
        })
    };
    let host = std::cell::Cell::new(working_host());
    pull_cables(&cluster, || host.get(), || host.set(working_host()));
}

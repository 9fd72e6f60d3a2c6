//! The status page and the metrics, and the programs that read them.

mod browser;
mod prometheus;
mod zabbix;

use std::fs;
use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use bramble_tests::node::signal_process;
use bramble_tests::run::describe;
use bramble_tests::{Cluster, Node, Options, OwnCluster, assert_in_time, sh, wait_for};

const PATIENCE: Duration = Duration::from_secs(90);

fn monitoring_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/monitoring")
}

/// Three nodes in their own network, with the volumes `web` and `db`. Only `web` has a limit.
fn watched_cluster(test: &str) -> OwnCluster {
    // With their own devices, the nodes report nothing about the disk of this machine.
    let options = Options {
        namespaces: true,
        device_mib: Some(2048),
        limit: Duration::from_secs(1200),
        ..Options::default()
    };
    let cluster = Cluster::own(test, options);
    let node = cluster.node(0);
    let _ = node.cli_ok(&["volume", "create", "web", "--size", "10M"]);
    let _ = node.cli_ok(&["volume", "create", "db"]);
    let _ = node.cli_ok(&["alert", "to", "run:/bin/true"]);
    sh(
        &node.mount,
        "dd if=/dev/urandom of=volumes/web/private-name bs=1M count=4 conv=fsync",
    );
    cluster
}

fn web_address(node: &Node) -> String {
    node.listen.replace(":7400", ":7401")
}

/// A command that runs in the network of `node`.
fn beside(node: &Node, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    let netns = node
        .netns
        .as_ref()
        .map_or("/proc/self/ns/net".into(), |name| format!("/run/netns/{name}"));
    command
        .arg(format!("--net={netns}"))
        .arg(program)
        .stdin(Stdio::null());
    command
}

/// The body of a successful response.
fn curl(from: &Node, args: &[&str]) -> Option<String> {
    let mut command = beside(from, "curl");
    let output = command
        .args(["-sf", "--noproxy", "*", "-m", "60"])
        .args(args)
        .output()
        .unwrap();
    output
        .status
        .success()
        .then(|| String::from_utf8(output.stdout).unwrap())
}

/// Like [`wait_for`], for checks that start programs.
fn poll<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    wait_for(what, PATIENCE, || {
        check().or_else(|| {
            std::thread::sleep(Duration::from_millis(700));
            None
        })
    })
}

/// Waits until the response of `node` for `path` contains `text`, and returns it.
fn wait_for_text(node: &Node, path: &str, text: &str) -> String {
    let url = format!("{}{path}", web_address(node));
    poll(text, || curl(node, &[&url]).filter(|body| body.contains(text)))
}

/// A program that runs until this value is dropped.
pub(crate) struct Background(Child);

impl Background {
    /// The janitor ends the program only if an argument names a directory of the cluster.
    pub(crate) fn start(cluster: &Cluster, command: &mut Command) -> Self {
        let child = command.spawn().unwrap();
        cluster.janitor().add_pid(child.id());
        Self(child)
    }

    /// A program that syncs often in the volume `db`, and writes to a plain directory.
    fn writer(cluster: &Cluster) -> Self {
        let script = r#"mkdir -p "$0/private-name"; while sleep 0.5; do
            dd if=/dev/urandom of="$0/volumes/db/private-name" bs=16K count=10 oflag=dsync conv=notrunc status=none
            date >"$0/private-name/log"
        done"#;
        Self::start(
            cluster,
            Command::new("sh")
                .args(["-c", script])
                .arg(&cluster.node(0).mount),
        )
    }

    fn daemon(cluster: &Cluster, node: &Node, web_setting: &str) -> Self {
        let mut command = node.command(&["run", "--docker-plugin", "off", "--store"]);
        command
            .arg(&node.store)
            .env("BRAMBLE_WEB", web_setting)
            .env("NOTIFY_SOCKET", node.notify_socket());
        let daemon = Self::start(cluster, command.stderr(node.open_log()));
        node.wait_healthy();
        daemon
    }

    fn stop(mut self) {
        signal_process(self.0.id(), "TERM");
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn one_node_reports_on_the_cluster_also_without_a_quorum() {
    let cluster = watched_cluster("web_cluster");
    let node = cluster.node(0);
    let metrics = wait_for_text(
        node,
        "/metrics",
        "bramble_volume_limit_bytes{volume=\"web\"} 10485760\n",
    );
    prometheus::check_metrics(&cluster, &metrics);
    for member in cluster.nodes() {
        let syncs = format!("bramble_device_sync_seconds_count{{node=\"{}\"}}", member.name);
        wait_for_text(node, "/metrics", &syncs);
    }

    // keepalived adds the virtual address in the same way, while the daemon runs.
    let added = beside(node, "ip")
        .args(["addr", "add", "10.77.0.100/24", "dev", "eth0"])
        .status();
    assert!(added.unwrap().success());
    let page = curl(cluster.node(1), &["10.77.0.100:7401"]).unwrap();
    for private in ["private-name", cluster.janitor().dir().to_str().unwrap()] {
        assert!(!page.contains(private) && !metrics.contains(private));
    }

    cluster.nodes().iter().for_each(Node::kill9);
    cluster.start(0);
    let metrics = wait_for_text(node, "/metrics", "\nbramble_quorum 0\n");
    assert!(metrics.contains(&format!("bramble_node_up{{node=\"{}\"}} 0", cluster.node(2).name)));
    assert!(
        metrics.contains("bramble_alert_target_up{"),
        "the node has no address for its alert"
    );
    assert_eq!(node.status().0["node"]["mounted"], false);
    wait_for_text(node, "/", "Only 1 of 3 nodes");
}

#[test]
fn the_page_names_the_load_the_space_and_the_events() {
    let cluster = watched_cluster("web_answers");
    let (node, _writer) = (cluster.node(1), Background::writer(&cluster));
    let page = wait_for_text(node, "/", "db causes");
    for text in ["more fit", "The largest part is in web", "created the volume db"] {
        wait_for_text(node, "/", text);
    }
    let series = format!(
        "bramble_volume_syncs_total{{node=\"{}\",volume=\"/\"}}",
        cluster.node(0).name
    );
    let metrics = wait_for_text(node, "/metrics", &series);
    prometheus::check_metrics(&cluster, &metrics);
    assert!(!page.contains("private-name") && !metrics.contains("private-name"));
}

#[test]
fn the_page_helps_with_a_dead_node() {
    let cluster = watched_cluster("web_dead");
    let (node, victim) = (cluster.node(0), cluster.node(2));
    wait_for_text(node, "/", "<title>OK");
    victim.kill9();
    let page = wait_for_text(node, "/", "--token TOKEN");
    let line = format!("{}</title><path d='M", victim.name);
    let mut missing = vec!["bramble token", &victim.listen, &line, "UTC"];
    missing.retain(|text| !page.contains(text));
    assert!(missing.is_empty(), "the page lacks {missing:?}");
}

#[test]
fn a_taken_port_or_a_wrong_setting_does_not_stop_the_filesystem() {
    let cluster = Cluster::own("web_setting", Options::one_node());
    let node = cluster.node(0);
    node.stop();
    let other_program = TcpListener::bind(web_address(node)).unwrap();
    let daemon = Background::daemon(&cluster, node, "");
    assert!(node.status_text().contains("already in use") && node.log_contains("already in use"));
    drop(other_program);
    wait_for_text(node, "/metrics", "bramble_quorum");
    assert!(node.status().0["web"]["problem"].is_null());
    daemon.stop();

    for (setting, serves, is_wrong) in [("7480", true, false), ("off", false, false), ("of", false, true)] {
        let daemon = Background::daemon(&cluster, node, setting);
        let web = &node.status().0["web"];
        assert_eq!(
            web["url"].as_str().and_then(|url| curl(node, &[url])).is_some(),
            serves
        );
        assert_eq!(web["problem"].is_string(), is_wrong);
        assert!(TcpStream::connect(web_address(node)).is_err());
        daemon.stop();
    }
}

#[test]
fn another_node_of_the_machine_gets_the_port() {
    let cluster = Cluster::own("web_node_port", Options::one_node());
    let (first, mut second) = (cluster.node(0), cluster.prepare());
    wait_for_text(first, "/", "<html");
    second.listen = web_address(first);
    let joined = second.join(&first.listen, &first.token(&[]));
    assert!(joined.status.success(), "{}", describe(&joined));

    first.stop();
    cluster.start(0);
    first.wait_healthy();
    assert!(first.status_text().contains("needs port 7401"));
    let _daemon = Background::daemon(&cluster, &second, "");
}

#[test]
fn idle_clients_lock_nobody_out() {
    let cluster = Cluster::shared("web_idle");
    let address = web_address(cluster.node(0));
    let start = Instant::now();
    let mut idle: Vec<_> = (0..100).map(|_| TcpStream::connect(&address).unwrap()).collect();
    assert!(curl(cluster.node(0), &[&address]).is_some());
    assert_eq!(idle[0].read(&mut [0]).unwrap(), 0);
    assert_in_time!(
        start.elapsed() < Duration::from_secs(14),
        "the request waited for the timeout of other clients"
    );
}

#[test]
#[ignore = "measures for two minutes"]
fn a_request_every_second_costs_little() {
    const SECONDS: u32 = 60;
    let cluster = watched_cluster("web_cost");
    let node = cluster.node(cluster.follower());
    // New nodes first prepare their journals.
    std::thread::sleep(Duration::from_secs(30));
    let [idle, asked] = [false, true].map(|asks| {
        let used = || cluster.nodes().iter().map(Node::cpu).sum::<Duration>();
        let (before, start) = (used(), Instant::now());
        for second in 1..=SECONDS {
            if asks {
                wait_for_text(node, "/metrics", "bramble_quorum");
            }
            std::thread::sleep(Duration::from_secs(second.into()).saturating_sub(start.elapsed()));
        }
        (used() - before) / SECONDS
    });
    eprintln!("processor time of three nodes in a second: {idle:?} idle, {asked:?} with a request");
    assert_in_time!(
        asked < idle + Duration::from_millis(10),
        "{asked:?} of processor time"
    );
}

//! A real Traefik on each node watches one directory of rules. `BRAMBLE_TEST_TRAEFIK` names the program.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use bramble_hosts::network::ReservedPort;
use bramble_tests::{Cluster, Node, Options, assert_in_time, wait_for};

use crate::administration::web::Background;

const DELAY_MAX: Duration = Duration::from_secs(2);
const PATIENCE: Duration = Duration::from_secs(8);
/// Traefik pauses for 2 s after it has loaded its rules. One change can make it load them twice.
const THROTTLE_TIME: Duration = Duration::from_millis(4500);

/// Traefik itself answers requests for `/NAME`, with the version in a header.
fn rule(name: &str, version: &str) -> String {
    format!(
        "[http.routers.{name}]\nrule = 'Path(`/{name}`)'\nservice = 'noop@internal'\nmiddlewares = ['{name}']\n\
         [http.middlewares.{name}.headers.customResponseHeaders]\nX-Rule = '{version}'\n"
    )
}

struct Traefik {
    address: SocketAddr,
    _process: Background,
}

impl Traefik {
    fn start(cluster: &Cluster, node: &Node) -> Self {
        let program = std::env::var_os("BRAMBLE_TEST_TRAEFIK").expect("run `scripts/test full traefik`");
        let port = ReservedPort::new().unwrap();
        let address = port.address;
        let mut command = Command::new(program);
        command
            .args([
                "--global.checkNewVersion=false",
                "--global.sendAnonymousUsage=false",
            ])
            .arg(format!("--entryPoints.web.address={address}"))
            .arg(format!(
                "--providers.file.directory={}",
                node.path("rules").display()
            ))
            .stdout(File::create(cluster.local_dir("traefik").join(&node.name)).unwrap());
        let traefik = Self {
            address,
            _process: Background::start(cluster, &mut command),
        };
        wait_for("Traefik", Duration::from_secs(60), || {
            traefik.delay("ready", "X-Rule: old", Instant::now())
        });
        traefik
    }

    fn get(&self, name: &str) -> std::io::Result<String> {
        let (mut stream, mut answer) = (TcpStream::connect(self.address)?, String::new());
        stream.set_read_timeout(Some(PATIENCE))?;
        write!(stream, "GET /{name} HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    }

    /// The time from `start` to the first answer that contains `expected`.
    fn delay(&self, name: &str, expected: &str, start: Instant) -> Option<Duration> {
        while start.elapsed() < PATIENCE {
            if self.get(name).is_ok_and(|answer| answer.contains(expected)) {
                return Some(start.elapsed());
            }
            thread::sleep(Duration::from_millis(20));
        }
        None
    }
}

#[test]
#[ignore = "needs Traefik, which Debian lacks"]
fn each_traefik_uses_the_rules_that_another_node_changes() {
    let cluster = Cluster::own("traefik", Options::default());
    let path = |node: usize, name: &str| cluster.node(node).path(format!("rules/{name}.toml"));
    fs::create_dir(cluster.node(0).path("rules")).unwrap();
    for name in ["ready", "replaced", "removed"] {
        fs::write(path(0, name), rule(name, "old")).unwrap();
    }
    let proxies = [0, 1, 2].map(|node| Traefik::start(&cluster, cluster.node(node)));
    let measure = |writer: usize,
                   name: &str,
                   expected: &str,
                   change: &dyn Fn(&std::path::Path) -> std::io::Result<()>| {
        thread::sleep(THROTTLE_TIME);
        for proxy in &proxies {
            assert!(!proxy.get(name).unwrap().contains(expected), "{name}");
        }
        change(&path(writer, name)).unwrap();
        let start = Instant::now();
        let delays = thread::scope(|scope| {
            let waits = proxies
                .each_ref()
                .map(|proxy| scope.spawn(move || proxy.delay(name, expected, start)));
            waits.map(|wait| wait.join().unwrap())
        });
        eprintln!("rule {name} by node {writer}, delays on nodes 0 to 2: {delays:.0?}");
        delays
    };
    let delays = [
        measure(0, "written", "X-Rule: new", &|path| {
            fs::write(path, rule("written", "new"))
        }),
        measure(1, "replaced", "X-Rule: new", &|path| {
            let draft = path.with_extension("draft");
            fs::write(&draft, rule("replaced", "new"))?;
            // Otherwise the draft's events would make Traefik read the rules, also if the rename had none.
            thread::sleep(THROTTLE_TIME);
            fs::rename(draft, path)
        }),
        measure(2, "removed", "404 Not Found", &|path| fs::remove_file(path)),
    ];
    let delays: Option<Vec<_>> = delays.into_iter().flatten().collect();
    for delay in delays.expect("a Traefik has missed a change") {
        assert_in_time!(delay <= DELAY_MAX, "a Traefik has needed {delay:?}");
    }
}

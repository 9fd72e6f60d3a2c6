//! PostgreSQL and MariaDB with their default settings. Under short faults, their clients notice only a pause.

mod volume_commands;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use bramble_tests::run::try_sh;
use bramble_tests::{Cluster, Options, assert_in_time, brief_or_full, sh, try_run, wait_for};

const PATIENCE: Duration = Duration::from_secs(90);
const AS_NOBODY: &str = "exec setpriv --reuid nobody --regid nogroup --clear-groups";

/// The shell commands of a database. They run in a local directory, in which `data` leads to the mount.
struct Product {
    name: &'static str,
    /// Creates the directory `initial`.
    install: &'static str,
    server: &'static str,
    /// Runs the statements of its standard input, and ends at the first error.
    client: &'static str,
    /// Ends all processes of the server at once.
    abort_signal: &'static str,
}

const POSTGRESQL: Product = Product {
    name: "PostgreSQL",
    install: "$(ls -v /usr/lib/postgresql/*/bin/initdb | tail -n 1) --no-sync --no-locale -U root initial",
    server: "$(ls -v /usr/lib/postgresql/*/bin/postgres | tail -n 1) -D $PWD/data -k $PWD -h ''",
    client: "psql -XqAt -v ON_ERROR_STOP=1 -h $PWD -p 5432 -U root postgres",
    abort_signal: "-QUIT",
};

const MARIADB: Product = Product {
    name: "MariaDB",
    install: "mariadb-install-db --no-defaults --auth-root-authentication-method=normal --datadir=$PWD/initial",
    server: "/usr/sbin/mariadbd --no-defaults --skip-networking --datadir=$PWD/data --socket=$PWD/socket --pid-file=$PWD/pid",
    client: "mariadb --no-defaults --unbuffered -N -uroot -S $PWD/socket test",
    abort_signal: "-KILL",
};

struct DatabaseServer {
    product: &'static Product,
    node: usize,
    dir: PathBuf,
    process: Child,
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", &format!("{AS_NOBODY} {script}")])
        .stdin(Stdio::null());
    command
}

impl DatabaseServer {
    fn start(cluster: &Cluster, node: usize, product: &'static Product) -> Self {
        let (dir, data) = (
            cluster.local_dir(product.name),
            cluster.node(node).path(product.name),
        );
        sh(
            &dir,
            &format!("chown nobody .; chmod 755 . ..; {AS_NOBODY} {}", product.install),
        );
        sh(
            &dir,
            &format!(
                "cp -a --sparse=always initial/. {0}; ln -s {0} data; sync data/..",
                data.display()
            ),
        );
        let log = File::create(dir.join("log")).unwrap();
        let process = shell(product.server)
            .current_dir(&dir)
            .stderr(log)
            .spawn()
            .unwrap();
        cluster.janitor().add_pid(process.id());
        let mut server = Self {
            product,
            node,
            dir,
            process,
        };
        let ask = |statement| format!("echo '{statement};' | {}", product.client);
        wait_for(product.name, PATIENCE, || {
            assert_eq!(server.process.try_wait().unwrap(), None);
            try_sh(&server.dir, &ask("select 1"))
                .status
                .success()
                .then_some(())
        });
        sh(&server.dir, &ask("create table t (n int primary key)"));
        server
    }

    /// Starts a client that inserts rows over one connection. It reports when each transaction began, and how long it
    /// took. It ends if it gets an error, or misses a row.
    fn connect(&self) -> Receiver<(Instant, Duration)> {
        let mut command = shell(self.product.client);
        command
            .current_dir(&self.dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let (report, transactions) = channel();
        std::thread::spawn(move || {
            let mut client = command.spawn().unwrap();
            let mut statements = client.stdin.take().unwrap();
            let mut answers = BufReader::new(client.stdout.take().unwrap()).lines();
            for row in 1_u32.. {
                let start = Instant::now();
                let _ = writeln!(
                    statements,
                    "insert into t values ({row}); select count(*) from t;"
                );
                let has_all = answers.next().and_then(Result::ok) == Some(row.to_string());
                if !has_all || report.send((start, start.elapsed())).is_err() {
                    break;
                }
                std::thread::sleep(Duration::from_millis(40));
            }
            drop(statements);
            client.wait().unwrap();
        });
        transactions
    }
}

impl Drop for DatabaseServer {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.dir.join("log")).unwrap_or_default());
        }
        if matches!(self.process.try_wait(), Ok(None)) {
            let _ = try_run(
                "kill",
                [self.product.abort_signal, &self.process.id().to_string()],
            );
            let _ = self.process.wait();
        }
    }
}

/// Waits until a client has made some more transactions. Returns the longest one since the last call.
fn longest_pause(transactions: &Receiver<(Instant, Duration)>) -> Duration {
    let (now, mut longest, mut more) = (Instant::now(), Duration::ZERO, 0);
    while more < 10 {
        let next = transactions.recv_timeout(PATIENCE);
        assert_in_time!(
            next != Err(RecvTimeoutError::Timeout),
            "a transaction takes more than {PATIENCE:?}"
        );
        let (start, took) = next.expect("the client has failed");
        longest = longest.max(took);
        more += u32::from(start > now);
    }
    longest
}

/// Proves that the link of `node` was just cut, and returns after `seconds`.
fn stay_cut(cluster: &Cluster, node: usize, seconds: u64) {
    let start = Instant::now();
    assert!(!cluster.network().reaches((node + 1) % 3, node));
    std::thread::sleep(Duration::from_secs(seconds).saturating_sub(start.elapsed()));
}

#[test]
fn no_database_stops_and_no_client_sees_an_error() {
    let options = Options {
        namespaces: true,
        parents: true,
        ..Options::default()
    };
    let cluster = Cluster::own("databases", options);
    let (cluster, network, spare) = (&*cluster, cluster.network(), cluster.leader());
    let servers = std::thread::scope(|scope| {
        [(1, &POSTGRESQL), (2, &MARIADB)]
            .map(|(next, product)| {
                scope.spawn(move || DatabaseServer::start(cluster, (spare + next) % 3, product))
            })
            .map(|starting| starting.join().unwrap())
    });
    let clients = servers.each_ref().map(DatabaseServer::connect);
    let sessions = || {
        servers
            .each_ref()
            .map(|server| cluster.node(server.node).status().number("/node/session"))
    };
    let first_sessions = sessions();
    let mut pauses = std::collections::BTreeMap::new();
    let mut check = |fault: &'static str| {
        cluster.wait_healthy();
        for (server, client) in servers.iter().zip(&clients) {
            let longest: &mut Duration = pauses.entry((fault, server.product.name)).or_default();
            *longest = longest_pause(client).max(*longest);
        }
        assert_eq!(sessions(), first_sessions, "{fault}");
    };
    check("no fault");
    for _ in 0..brief_or_full(1, 10) {
        let leader = cluster.leader();
        if leader == spare {
            // No daemon follows, so the others must wait for the end of its session.
            cluster.node(leader).kill9();
            check("leader's daemon killed");
            cluster.start(leader);
        } else {
            cluster.node(leader).crash();
        }
        check("leader's daemon killed");

        // The leader first, if it has a database: it must also find the next leader in time.
        let (mut nodes, leader) = (servers.each_ref().map(|server| server.node), cluster.leader());
        nodes.sort_by_key(|node| *node != leader);
        for node in nodes {
            let began = Instant::now();
            network.cut(node);
            stay_cut(cluster, node, 4);
            network.heal(node);
            // A longer cut may end the session, and then the database gets errors by design.
            let took = began.elapsed();
            assert_in_time!(took < Duration::from_millis(4500), "the cut lasted {took:?}");
            check("own link away for 4 s");
        }

        network.cut_all();
        stay_cut(cluster, 0, 8);
        network.heal_all();
        check("all links away for 8 s");
    }
    for ((fault, product), pause) in pauses {
        eprintln!("{fault}: longest pause of {product} {pause:.1?}");
    }
}

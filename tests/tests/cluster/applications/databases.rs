//! PostgreSQL and MariaDB with their default settings. Under short faults, their clients notice only a pause.

mod kubernetes;
mod pid_file;
mod sizes;
mod slow_nodes;
pub mod swarm;
mod volume_commands;

use std::io::{BufRead as _, BufReader, Write as _};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use bramble_tests::database::{Database, MARIADB, POSTGRESQL, Product};
use bramble_tests::{Cluster, Options, assert_in_time, assert_success, brief_or_full, wait_for_progress};

const PATIENCE: Duration = Duration::from_secs(90);

struct DatabaseServer {
    database: Database,
    node: usize,
}

impl DatabaseServer {
    fn start(cluster: &Cluster, node: usize, product: &'static Product) -> Self {
        product.install(cluster, &cluster.node(node).path(product.name));
        let mut database = Database::start(cluster, product);
        wait_for_progress(product.name, PATIENCE, || {
            database.try_query("select 1").status.success().then_some(())
        });
        assert_success(&database.try_query("create table t (n int primary key)"), || {
            product.name
        });
        Self { database, node }
    }

    /// Starts a client that inserts rows over one connection. It reports when each transaction began, and how long it
    /// took. It ends if it gets an error, or misses a row.
    fn connect(&self) -> Receiver<(Instant, Duration)> {
        let mut command = self.database.client();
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

/// Waits until a client has made some more transactions. Returns the longest one since the last call.
fn longest_pause(transactions: &Receiver<(Instant, Duration)>) -> Duration {
    let (now, mut longest, mut more) = (Instant::now(), Duration::ZERO, 0);
    while more < 10 {
        let (start, took) = wait_for_progress("a transaction", PATIENCE, || match transactions.try_recv() {
            Err(TryRecvError::Empty) => None,
            next => Some(next.expect("the client has failed")),
        });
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
            let longest: &mut Duration = pauses.entry((fault, server.database.product.name)).or_default();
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

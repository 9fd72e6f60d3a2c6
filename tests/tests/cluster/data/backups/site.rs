//! A site with two databases and many files is removed, and comes back with all that it had confirmed.

use std::io::{BufRead as _, BufReader, Write as _};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bramble_tests::database::{Database, MARIADB, POSTGRESQL, Product};
use bramble_tests::{Cluster, Options, brief_or_full, outcome, sh, wait_for_ok, wait_for_progress};

use super::{PATIENCE, admin, listing, switch_on, write_tree};

/// Each has the name of its volume. MariaDB gets a small log, which is quick to save.
const PRODUCTS: [Product; 2] = [
    Product {
        name: "postgresql",
        ..POSTGRESQL
    },
    Product {
        name: "mariadb",
        install: bramble_hosts::install_mariadb!("--innodb-log-file-size=8M --datadir=$PWD/initial"),
        server: "/usr/sbin/mariadbd --no-defaults --skip-networking --innodb-log-file-size=8M --datadir=$PWD/data \
                 --socket=$PWD/socket --pid-file=$PWD/pid",
        ..MARIADB
    },
];

/// Waits until the server takes the statement.
fn query(server: &mut Database, statement: &str) -> String {
    wait_for_ok(server.product.name, PATIENCE, || {
        outcome(&server.try_query(statement))
    })
}

/// Inserts the rows 1, 2, 3 and so on, each in its own transaction.
fn insert(server: &Database, confirmed: &AtomicU64, goes_on: &AtomicBool) {
    let mut client = server.client().spawn().unwrap();
    let mut statements = client.stdin.take().unwrap();
    let mut answers = BufReader::new(client.stdout.take().unwrap()).lines();
    for row in (1..).take_while(|_| goes_on.load(Ordering::SeqCst)) {
        writeln!(statements, "insert into t values ({row}); select {row};").unwrap();
        assert_eq!(answers.next().unwrap().unwrap(), row.to_string());
        confirmed.store(row, Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(20));
    }
    drop(statements);
    client.wait().unwrap();
}

#[test]
fn a_removed_site_comes_back_from_a_snapshot_and_from_the_repository() {
    let cluster = Cluster::own("site", brief_or_full(Options::one_node(), Options::default()));
    let (cluster, files) = (&*cluster, brief_or_full(300, 30_000));
    // With three nodes, the databases run on another node than the backup.
    let (node, other) = (cluster.node(0), cluster.nodes().last().unwrap());
    let volumes = ["files", "postgresql", "mariadb"];
    // Only root can enter the usual directory of volumes.
    let path = |volume: &str| format!("--path site/{volume}");
    for volume in volumes {
        admin(node, &format!("volume create {volume} {}", path(volume)), true);
    }
    write_tree(&node.path("site/files"), files, 1);
    let tree = listing(&node.path("site/files"));
    let mut servers = PRODUCTS.each_ref().map(|product| {
        let data = node.path("site").join(product.name);
        product.install(cluster, &data);
        sh(&data, "find . -exec sync {} +");
        Database::start(cluster, product)
    });
    for server in &mut servers {
        query(server, "create table t (n int primary key)");
    }
    switch_on(cluster, other);

    let (confirmed, goes_on) = ([0, 0].map(AtomicU64::new), AtomicBool::new(true));
    let rows = || confirmed.each_ref().map(|rows| rows.load(Ordering::SeqCst));
    let (before_snapshot, before_backup) = std::thread::scope(|scope| {
        for (server, confirmed) in servers.iter().zip(&confirmed) {
            scope.spawn(|| insert(server, confirmed, &goes_on));
        }
        let saving = scope.spawn(|| {
            let after_more = || {
                let old = rows();
                wait_for_progress("transactions", PATIENCE, || {
                    Some(rows()).filter(|new| (0..2).all(|i| new[i] > old[i] + 20))
                })
            };
            let before_snapshot = after_more();
            for volume in volumes {
                admin(other, &format!("volume snapshot {volume} good"), true);
            }
            let before_backup = after_more();
            admin(other, "backup now", true);
            after_more();
            (before_snapshot, before_backup)
        });
        // The clients must also end if the backup fails.
        let saved = saving.join();
        goes_on.store(false, Ordering::SeqCst);
        saved.unwrap()
    });
    drop(servers);

    let from_snapshots =
        volumes.map(|volume| format!("volume clone {volume}@good {volume} {}", path(volume)));
    for (source, commands, confirmed) in [
        ("snapshots", &from_snapshots[..], before_snapshot),
        (
            "the repository",
            &["backup restore --all".to_owned()],
            before_backup,
        ),
    ] {
        for volume in volumes {
            admin(node, &format!("volume rm {volume} --purge --force"), true);
        }
        assert_eq!(sh(&node.path("site"), "ls"), "");
        let start = Instant::now();
        for command in commands {
            admin(other, command, true);
        }
        let restored = start.elapsed();
        let mut servers = PRODUCTS
            .each_ref()
            .map(|product| Database::start(cluster, product));
        for (server, rows) in servers.iter_mut().zip(confirmed) {
            let found = query(server, &format!("select count(*) from t where n <= {rows}"));
            assert_eq!(
                found.trim(),
                rows.to_string(),
                "{} from {source}",
                server.product.name
            );
        }
        eprintln!(
            "from {source}: {files} files and two databases restored in {restored:.1?}; all {confirmed:?} confirmed rows \
             read after {:.1?}",
            start.elapsed()
        );
        assert_eq!(listing(&node.path("site/files")), tree);
    }
}

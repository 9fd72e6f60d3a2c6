//! A site with two databases and many files is removed, and comes back with all that it had confirmed.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bramble_tests::run::try_sh;
use bramble_tests::{Cluster, Options, brief_or_full, outcome, sh, try_run, wait_for, wait_for_ok};

use super::{PATIENCE, admin, listing, one_node, switch_on, write_tree};

const AS_NOBODY: &str = "exec setpriv --reuid nobody --regid nogroup --clear-groups";

/// The shell commands of a database. They run in a local directory, in which `data` leads to its volume.
struct Engine {
    volume: &'static str,
    install: &'static str,
    server: &'static str,
    client: &'static str,
    abort_signal: &'static str,
}

const ENGINES: [Engine; 2] = [
    Engine {
        volume: "postgresql",
        install: "$(ls -v /usr/lib/postgresql/*/bin/initdb | tail -n 1) --no-sync --no-locale -U root initial",
        server: "$(ls -v /usr/lib/postgresql/*/bin/postgres | tail -n 1) -D $PWD/data -k $PWD -h ''",
        client: "psql -XqAt -v ON_ERROR_STOP=1 -h $PWD -p 5432 -U root postgres",
        abort_signal: "-QUIT",
    },
    Engine {
        volume: "mariadb",
        install: "mariadb-install-db --no-defaults --auth-root-authentication-method=normal --innodb-log-file-size=8M \
                  --datadir=$PWD/initial",
        server: "/usr/sbin/mariadbd --no-defaults --skip-networking --innodb-log-file-size=8M --datadir=$PWD/data \
                 --socket=$PWD/socket --pid-file=$PWD/pid",
        client: "mariadb --no-defaults --unbuffered -N -uroot -S $PWD/socket test",
        abort_signal: "-KILL",
    },
];

struct RunningEngine {
    engine: &'static Engine,
    dir: PathBuf,
    process: Child,
}

impl RunningEngine {
    fn start(cluster: &Cluster, engine: &'static Engine) -> Self {
        let dir = cluster.local_dir(engine.volume);
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", &format!("{AS_NOBODY} {}", engine.server)])
            .current_dir(&dir);
        let process = command
            .stdin(Stdio::null())
            .stderr(File::create(dir.join("log")).unwrap())
            .spawn()
            .unwrap();
        cluster.janitor().add_pid(process.id());
        Self { engine, dir, process }
    }

    /// Waits until the server takes the statement.
    fn query(&mut self, statement: &str) -> String {
        wait_for_ok(self.engine.volume, PATIENCE, || {
            assert_eq!(
                self.process.try_wait().unwrap(),
                None,
                "{}",
                sh(&self.dir, "cat log")
            );
            let output = try_sh(
                &self.dir,
                &format!("echo '{statement};' | {}", self.engine.client),
            );
            outcome(&output)
        })
    }

    /// Inserts the rows 1, 2, 3 and so on, each in its own transaction.
    fn insert(&self, confirmed: &AtomicU64, goes_on: &AtomicBool) {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", self.engine.client]).current_dir(&self.dir);
        let mut client = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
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
}

impl Drop for RunningEngine {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            let _ = try_run("kill", [self.engine.abort_signal, &self.process.id().to_string()]);
            let _ = self.process.wait();
        }
    }
}

#[test]
fn a_removed_site_comes_back_from_a_snapshot_and_from_the_repository() {
    let cluster = Cluster::own("site", brief_or_full(one_node(), Options::default()));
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
    let mut servers = ENGINES.each_ref().map(|engine| {
        let (dir, data) = (
            cluster.local_dir(engine.volume),
            node.path("site").join(engine.volume),
        );
        sh(
            &dir,
            &format!("chown nobody .; chmod 755 . ..; {AS_NOBODY} {}", engine.install),
        );
        sh(
            &dir,
            &format!(
                "cp -a --sparse=always initial/. {0}; ln -s {0} data; find data/ -exec sync {{}} +",
                data.display()
            ),
        );
        RunningEngine::start(cluster, engine)
    });
    for server in &mut servers {
        server.query("create table t (n int primary key)");
    }
    switch_on(cluster, other);

    let (confirmed, goes_on) = ([0, 0].map(AtomicU64::new), AtomicBool::new(true));
    let rows = || confirmed.each_ref().map(|rows| rows.load(Ordering::SeqCst));
    let (before_snapshot, before_backup) = std::thread::scope(|scope| {
        for (server, confirmed) in servers.iter().zip(&confirmed) {
            scope.spawn(|| server.insert(confirmed, &goes_on));
        }
        let saving = scope.spawn(|| {
            let after_more = || {
                let old = rows();
                wait_for("transactions", PATIENCE, || {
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
        let mut servers = ENGINES
            .each_ref()
            .map(|engine| RunningEngine::start(cluster, engine));
        for (server, rows) in servers.iter_mut().zip(confirmed) {
            let found = server.query(&format!("select count(*) from t where n <= {rows}"));
            assert_eq!(
                found.trim(),
                rows.to_string(),
                "{} from {source}",
                server.engine.volume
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

//! Databases that share memory through a file, and that two nodes want to use: SQLite in WAL mode, and LMDB.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use bramble_tests::background::BackgroundScript;
use bramble_tests::sys::{RangeLock, try_lock_range};
use bramble_tests::{Cluster, Meeting, Node, Options, brief_or_full, run, sh, wait_for, wait_for_progress};

const PATIENCE: Duration = Duration::from_secs(120);
const INSERT: &str = "insert into t values (randomblob(900))";
const COUNT: &str = "select count(*) from t";

/// One process, which keeps its database open.
struct Connection {
    process: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Connection {
    fn open(path: &Path) -> Self {
        let mut command = Command::new("sh");
        command.args(["-c", "exec sqlite3 \"$0\" 2>&1"]).arg(path);
        Self::of(command)
    }

    fn of(mut command: Command) -> Self {
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let answers = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, answers }
    }

    fn create(path: &Path) -> Self {
        let mut connection = Self::open(path);
        connection
            .execute("pragma journal_mode=wal; create table t(v)")
            .unwrap();
        connection
    }

    /// Returns the output, or `None` if SQLite reports that the database is in use.
    fn execute(&mut self, statement: &str) -> Option<String> {
        writeln!(self.process.stdin.as_ref().unwrap(), "{statement};\n.print end").unwrap();
        let lines = std::iter::repeat_with(|| self.answers.next().expect("sqlite3 has ended").unwrap());
        let output: String = lines.take_while(|line| line != "end").collect();
        if output.contains("locking protocol") || output.contains("database is locked") {
            return None;
        }
        assert!(!output.to_lowercase().contains("error"), "{statement}: {output}");
        Some(output)
    }

    fn execute_when_free(&mut self, statement: &str) -> String {
        wait_for_progress("the database to be free", PATIENCE, || self.execute(statement))
    }

    /// Repeats a statement for `time`, and until it has succeeded. Returns the number of successes.
    fn repeat(mut self, statement: &str, time: Duration) -> u64 {
        let (start, mut confirmed) = (Instant::now(), 0);
        while start.elapsed() < time {
            confirmed += u64::from(self.execute(statement).is_some());
            std::thread::sleep(Duration::from_millis(5));
        }

        if confirmed == 0 {
            self.execute_when_free(statement);
            return 1;
        }

        confirmed
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // `wait` closes the input first, so SQLite closes the database.
        let _ = self.process.wait();
    }
}

#[test]
fn twelve_databases_that_two_nodes_use_lose_no_row() {
    const DATABASES: usize = 12;
    let cluster = Cluster::own("wal_rows", Options::default());
    let (nodes, start) = (cluster.nodes(), Meeting::new(DATABASES));
    let time = Duration::from_secs(brief_or_full(15, 120));
    let use_database = |number: usize| {
        let name = format!("{number}.db");
        let first = Connection::create(&nodes[0].path(&name));
        let second = Connection::open(&nodes[1].path(&name));
        // An exporter only reads. The new container of a rolling update also writes.
        let statement = [COUNT, INSERT][number % 2];
        start.wait();
        let (of_first, of_second) = std::thread::scope(|scope| {
            let second = scope.spawn(|| second.repeat(statement, time));
            (first.repeat(INSERT, time), second.join().unwrap())
        });
        let confirmed = of_first + if statement == INSERT { of_second } else { 0 };
        let found = sh(
            &nodes[2].mount,
            &format!("sqlite3 {name} 'pragma integrity_check; {COUNT}'"),
        );
        assert_eq!(found, format!("ok\n{confirmed}\n"), "{name}");
        confirmed
    };
    let rows: [u64; DATABASES] = std::thread::scope(|scope| {
        std::array::from_fn(|number| scope.spawn(move || use_database(number)))
            .map(|thread| thread.join().unwrap())
    });
    eprintln!("rows confirmed and found: {rows:?}");
}

fn wait_for_warning(seen_by: &Node, name: &str, holder: &Node) -> String {
    let parts = [
        format!("database \"/{name}\", because "),
        format!(" on {} has it open", holder.name),
    ];
    wait_for_status(seen_by, &parts)
}

fn wait_for_status(seen_by: &Node, parts: &[String]) -> String {
    wait_for(&parts.concat(), PATIENCE, || {
        let status = String::from_utf8(seen_by.cli(&["status"]).stdout).unwrap();
        let status = Vec::from_iter(status.split_whitespace()).join(" ");
        parts.iter().all(|part| status.contains(part)).then_some(status)
    })
}

/// Checks that a reader on `second` waits until the writer on `first` has closed the new database `name`.
pub(crate) fn check_second_node_waits(first: &Node, second: &Node, name: &str) {
    let mut writer = Connection::create(&first.path(name));
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| Connection::open(&second.path(name)).execute_when_free(COUNT));
        wait_for_warning(second, name, first);
        writer.execute(INSERT).unwrap();
        drop(writer);
        assert_eq!(reader.join().unwrap(), "1");
    });
    assert!(!second.status_text().contains(name));
}

#[test]
fn the_second_node_waits_through_restarts_and_status_names_the_file() {
    let cluster = Cluster::own(
        "wal_waits",
        Options {
            parents: true,
            ..Options::default()
        },
    );
    let leader = cluster.leader();
    let [third, first, second] = [0, 1, 2].map(|next| cluster.node((leader + next) % 3));
    check_second_node_waits(first, second, "closed.db");

    let _ = first.cli_ok(&["volume", "create", "app"]);
    let name = "volumes/app/private.db";
    let mut writer = Connection::create(&first.path(name));
    // The next daemon gets this open file without its name.
    let index = second.open(&format!("{name}-shm"));
    for node in [first, second] {
        node.crash();
        cluster.wait_healthy();
        writer.execute(INSERT).unwrap();
    }
    assert!(!try_lock_range(&index, RangeLock::Read, 128, 1));
    Connection::open(&first.path(name))
        .execute(INSERT)
        .expect("processes of one node share a database");

    std::thread::scope(|scope| {
        let reader = scope.spawn(|| Connection::open(&second.path(name)).execute_when_free(COUNT));
        wait_for_warning(third, name, first);
        let url = second.listen.replace(":7400", ":7401");
        let public = run("curl", ["-sf", "--noproxy", "*", &url, &format!("{url}/metrics")]);
        assert!(
            public.contains("has a warning") && !public.contains("private.db") && !public.contains("sqlite3"),
            "{public}"
        );
        (0..20).for_each(|_| drop(writer.execute(INSERT).unwrap()));
        first.kill9();
        // A notification that waits for a mapped page keeps the connection open. The next daemon would abort it like this.
        let _ = Command::new("umount")
            .args(["-f", "-c"])
            .arg(&first.mount)
            .output();
        writer.process.kill().unwrap();
        assert_eq!(reader.join().unwrap(), "23");
    });
}

#[test]
fn a_service_waits_for_a_viewer_without_an_error_and_a_signal_ends_the_wait() {
    let cluster = Cluster::own("wal_viewer", Options::default());
    let [first, second, third] = cluster.nodes() else {
        panic!("three nodes")
    };
    let viewer = Connection::create(&first.path("db"));
    std::thread::scope(|scope| {
        let service = scope.spawn(|| Connection::open(&second.path("db")).execute(COUNT));
        let status = wait_for_warning(third, "db", first);
        assert_eq!(status.matches("sqlite3 (process").count(), 2, "{status}");
        // SQLite handles SIGINT. Its own retries would end after ten seconds.
        for signal in ["INT", "TERM"] {
            let script = format!(
                "timeout --signal={signal} --kill-after=20 6 sqlite3 db '{COUNT}' 2>/dev/null || echo $?"
            );
            assert_eq!(sh(&third.mount, &script), "124\n", "{signal}");
        }
        drop(viewer);
        assert_eq!(service.join().unwrap().as_deref(), Some("0"));
    });
}

#[test]
fn lmdb_on_a_second_node_waits_and_loses_no_row() {
    const PROGRAM: &str = "import lmdb, sys\ndb = lmdb.open(sys.argv[1], subdir=sys.argv[1] == 'env')\nfor key in sys.stdin:\n \
        with db.begin(write=True) as txn: txn.put(key.encode(), b'x' * 5000)\n print(db.stat()['entries'], flush=True)";
    let cluster = Cluster::own("lmdb", Options::default());
    for (name, shown) in [("env", "env/"), ("file", "file")] {
        let start = |index: usize| {
            let mut command = Command::new("/usr/bin/python3");
            command
                .args(["-c", PROGRAM, name])
                .current_dir(&cluster.node(index).mount);
            Connection::of(command)
        };
        let put = |program: &mut Connection, key: usize| {
            writeln!(program.process.stdin.as_ref().unwrap(), "{key}").unwrap();
            assert_eq!(program.answers.next().unwrap().unwrap(), key.to_string());
        };
        let mut first = start(0);
        put(&mut first, 1);
        let mut second = start(1);
        let status = wait_for_warning(cluster.node(2), shown, cluster.node(0));
        assert!(
            status.contains("LMDB") && status.matches("python3 (process").count() == 2,
            "{status}"
        );
        (2..=5).for_each(|key| put(&mut first, key));
        drop(first);
        (6..=10).for_each(|key| put(&mut second, key));
    }
}

#[test]
fn readers_wait_and_let_a_restarting_service_go_first() {
    const LMDB: &str = "import lmdb, sys\ndb = lmdb.open('env', readonly=sys.argv[1] == 'reader')\n\
        print('open', flush=True)\nsys.stdin.read()";
    let cluster = Cluster::own("wal_readers", Options::default());
    let (first, second) = (cluster.node(0), cluster.node(1));
    let lmdb_writer = |node: &Node| {
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-c", LMDB, "writer"]).current_dir(&node.mount);
        Connection::of(command)
    };
    let start_services = |node: &Node| {
        let mut sqlite = Connection::open(&node.path("db"));
        sqlite.execute(INSERT).unwrap();
        let mut lmdb = lmdb_writer(node);
        lmdb.answers.next().unwrap().unwrap();
        [sqlite, lmdb]
    };
    let read = |command: &str| BackgroundScript::start(&cluster, &second.mount, command);
    drop(Connection::create(&first.path("db")));
    let services = start_services(first);
    let mut readers = [
        read("exec sqlite3 -readonly db .dump"),
        read(&format!("exec /usr/bin/python3 -c \"{LMDB}\" reader")),
    ];
    wait_for_warning(second, "db", first);
    wait_for_warning(second, "env/", first);
    let mut assert_waiting = |time| {
        for reader in &mut readers {
            assert_eq!(reader.output_within(time), None);
        }
    };
    // Longer than SQLite's own retries.
    assert_waiting(Duration::from_secs(6));

    let stop_services = |services: [Connection; 2]| {
        drop(services);
        let reasons = ["db", "env/"].map(|name| format!("\"/{name}\", and waits until that has been free"));
        wait_for_status(second, &reasons);
    };
    stop_services(services);
    let services = start_services(first);
    wait_for_warning(second, "db", first);
    wait_for_warning(second, "env/", first);
    assert_waiting(Duration::ZERO);

    // On their own node, the readers share the databases with the services.
    stop_services(services);
    let index = std::fs::File::options()
        .read(true)
        .write(true)
        .open(second.path("db-shm"))
        .unwrap();
    // These are SQLite's locks during a recovery. A reader would fail beside it.
    assert!(try_lock_range(&index, RangeLock::Write, 120, 3));
    assert!(try_lock_range(&index, RangeLock::Read, 128, 1));
    assert_waiting(Duration::from_secs(2));
    drop(index);
    assert_waiting(Duration::from_secs(1));
    let _services = start_services(second);
    let [dump, opened] = readers.map(|mut reader| {
        let output = reader.output_within(PATIENCE).expect("a reader still waits");
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    });
    assert!(
        dump.matches("INSERT INTO").count() >= 2 && dump.ends_with("COMMIT;\n"),
        "{dump}"
    );
    assert_eq!(opened, "open\n");
}

#[test]
fn the_documented_job_dumps_a_database_that_another_node_uses() {
    let cluster = Cluster::own("wal_dump", Options::default());
    let (first, second) = (cluster.node(0), cluster.node(1));
    let manual = include_str!("../../../../docs/APPLICATIONS.md");
    let job = manual
        .split("```")
        .find_map(|block| block.strip_prefix("sh\n"))
        .unwrap();
    let script = format!(
        "bramble() {{ '{}' \"$@\" --store '{}' >&2; }}\n{}",
        second.program.display(),
        second.store.display(),
        job.replace("/mnt/cluster", second.mount.to_str().unwrap())
    );
    let dumped_rows = || {
        sh(&second.mount, &script);
        sh(
            &second.mount,
            &format!("sqlite3 :memory: '.read app.sql' '{COUNT}'"),
        )
    };
    let _ = first.cli_ok(&["volume", "create", "app"]);
    let mut service = Connection::create(&first.path("volumes/app/app.db"));
    // Without a sync, and only in the WAL.
    service.execute("pragma synchronous=normal").unwrap();
    (0..40).for_each(|_| drop(service.execute(INSERT).unwrap()));
    assert_eq!(dumped_rows(), "40\n");
    service.execute(INSERT).unwrap();
    drop(service);
    assert_eq!(dumped_rows(), "41\n");
}

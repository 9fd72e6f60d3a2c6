//! The services that judge, and their clients.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use bramble_tests::images::DATABASES;

use super::{PATIENCE, ROW_INTERVAL};
use bramble_tests::home::hosts::Host;

/// The shell commands of a program's clients. They get `$port`, and `$dir` with the program's files.
pub(crate) struct Program {
    /// For `tests/stack/judged.sh`.
    name: &'static str,
    /// As in the program's official image.
    stop_signal: &'static str,
    /// The body of the function `ask`, which sends `$1` to the server.
    ask: &'static str,
    /// Stores the row `$n`, and then prints its number.
    insert: &'static str,
    /// Fails if the program finds damage. Then prints all rows.
    check: &'static str,
}

const SQL_INSERT: &str = r#"ask "insert into t values ($n); select $n""#;

const POSTGRES: Program = Program {
    name: "postgres",
    stop_signal: "INT",
    ask: r#"for psql in /usr/lib/postgresql/*/bin/psql; do :; done; $psql -XqAt -h 127.0.0.1 -p $port -U root postgres -c "$1""#,
    insert: SQL_INSERT,
    check: r#"damage=$(ask "select msg from pg_class, verify_heapam(oid) where relkind = 'r'"); test -z "$damage"
        ask "select bt_index_parent_check(indexrelid, true) from pg_index"; ask 'select n from t'"#,
};

const MARIADB: Program = Program {
    name: "mariadb",
    stop_signal: "TERM",
    ask: r#"mariadb --no-defaults -N -uroot -h 127.0.0.1 -P $port test -e "$1""#,
    insert: SQL_INSERT,
    check: "ask 'check table t extended' | grep -q 'status.OK'; ask 'select n from t'",
};

const SQLITE: Program = Program {
    name: "sqlite",
    stop_signal: "KILL",
    ask: r#"printf '%s;\n.quit\n' "$1" | busybox nc 127.0.0.1 $port"#,
    insert: SQL_INSERT,
    check: "ask 'pragma integrity_check' | grep -qx ok; ask 'select n from t'",
};

const REDIS: Program = Program {
    name: "redis",
    stop_signal: "TERM",
    ask: "redis-cli -e -p $port $1",
    insert: r#"ask "sadd t $n" | grep -qx 1; echo $n"#,
    // The check opens its files for writing, and must not see them grow.
    check: r#"copy=$(mktemp -d); trap 'rm -r $copy' EXIT; cp $dir/appendonlydir/* $copy
        redis-check-aof $copy/appendonly.aof.manifest >&2; ask 'smembers t'"#,
};

const SITE: Program = Program {
    name: "site",
    stop_signal: "KILL",
    ask: r#"busybox wget -q -O - "http://127.0.0.1:$port/cgi-bin/$1""#,
    insert: r#"ask "upload?$n""#,
    check: "cd $dir; cat *.txt | tr -d ' '",
};

pub(crate) struct Service {
    pub(crate) name: String,
    program: &'static Program,
    pub(crate) port: u16,
    has_volume: bool,
    pub(crate) is_busy: bool,
    next_row: AtomicU32,
    confirmed: Mutex<BTreeSet<u32>>,
}

impl Service {
    /// The first one is a busy PostgreSQL.
    pub(crate) fn all() -> Vec<Self> {
        let kinds = [
            (&POSTGRES, true, true),
            (&POSTGRES, false, false),
            (&MARIADB, false, true),
            (&SQLITE, true, true),
            (&SQLITE, false, false),
            (&REDIS, true, true),
            (&REDIS, true, false),
            (&SITE, true, true),
        ];
        let services = (8001..)
            .zip(kinds)
            .map(|(port, (program, has_volume, is_busy))| Self {
                name: format!("{}-{}", if is_busy { "busy" } else { "idle" }, program.name),
                program,
                port,
                has_volume,
                is_busy,
                next_row: AtomicU32::new(1),
                confirmed: Mutex::default(),
            });
        services.collect()
    }

    /// Whether each node runs the service.
    pub(crate) fn is_global(&self) -> bool {
        self.program.name == SITE.name
    }

    /// The other programs must keep a second instance out by themselves.
    fn needs_exclusive_volume(&self) -> bool {
        self.program.name == REDIS.name
    }

    pub(crate) fn program_name(&self) -> &'static str {
        self.program.name
    }

    /// A pattern for the shell, because the volume of a claim has a longer name.
    fn directory(&self) -> String {
        if self.has_volume {
            format!("/mnt/cluster/volumes/*{}*", self.name)
        } else {
            format!("/mnt/cluster/plain/{}", self.name)
        }
    }

    pub(crate) fn deploy(&self, host: &Host<'_>) {
        let (name, directory) = (&self.name, self.directory());
        let mount = if self.has_volume {
            let exclusive = self.needs_exclusive_volume();
            host.run(&format!(
                "docker volume create --driver bramble -o exclusive={exclusive} {name}"
            ));
            format!("volume-driver=bramble,source={name}")
        } else {
            format!("type=bind,source={directory}")
        };
        host.run(&format!(
            "mkdir -p {directory}; chown 65534 {directory}; (cd {directory}; touch .keep); sync {directory}
             docker service create --detach --no-resolve-image --name {name} --mode {} --network host --user 65534 \
             --mount {mount},target=/data --restart-delay 2s --stop-grace-period 60s --stop-signal {} \
             {DATABASES} sh /judged.sh {} {}",
            if self.is_global() { "global" } else { "replicated" },
            self.program.stop_signal,
            self.program.name,
            self.port
        ));
    }

    pub(crate) fn listens_on(&self, host: &Host<'_>) -> bool {
        host.has_server_on(self.port)
    }

    fn run_client(&self, host: &Host<'_>, limit_s: u32, script: &str) -> Result<String, String> {
        let (port, directory, ask) = (self.port, self.directory(), self.program.ask);
        host.try_run(&format!(
            "port={port} dir={directory} timeout {limit_s} sh -e <<'END'\nask() {{ {ask}; }}; {{ {script}; }} </dev/null\nEND"
        ))
    }

    /// Returns whether a server on `host` has confirmed a new row.
    pub(crate) fn insert_on(&self, host: &Host<'_>) -> bool {
        if !self.listens_on(host) {
            return false;
        }
        let row = self.next_row.fetch_add(1, Ordering::Relaxed);
        let answer = self.run_client(host, 30, &format!("n={row}; {}", self.program.insert));
        answer.is_ok_and(|answer| answer.trim() == row.to_string())
            && self.confirmed.lock().unwrap().insert(row)
    }

    /// Returns the one of `nodes` whose server has confirmed a new row, or `None` after a long time.
    pub(crate) fn await_row(&self, hosts: &[Host<'_>], nodes: &[usize]) -> Option<usize> {
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE {
            if let Some(node) = nodes.iter().find(|node| self.insert_on(&hosts[**node])) {
                return Some(*node);
            }
            std::thread::sleep(ROW_INTERVAL);
        }
        None
    }

    /// Checks the integrity and the rows through the server on `host`. Returns the number of confirmed rows.
    pub(crate) fn check_on(&self, host: &Host<'_>) -> usize {
        let (name, confirmed) = (&self.name, self.confirmed.lock().unwrap().clone());
        let rows = self.run_client(host, 200, self.program.check);
        let rows = rows.unwrap_or_else(|error| panic!("{name} fails its check: {error}"));
        let rows = BTreeSet::from_iter(rows.split_whitespace().map(|row| row.parse().expect(name)));
        let lost = Vec::from_iter(confirmed.difference(&rows));
        assert!(lost.is_empty(), "{name} has lost confirmed rows: {lost:?}");
        confirmed.len()
    }
}

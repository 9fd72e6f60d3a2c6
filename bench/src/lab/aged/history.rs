//! A monitoring system adds values to a table, at a fixed rhythm. Counts what the devices write for that.

use std::path::Path;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::rig::{PROGRESS, Rig};
use crate::clock::{Clock as _, SystemClock};
use crate::lab::command::wait_for;
use crate::lab::database::Shell;
use crate::lab::figures::{Figures, mib};
use crate::lab::host::Host;
use crate::report::HostUse;
use crate::{Error, Result, files};

const ITEMS: u64 = 1000;
/// The values of each item before the load.
const OLD_VALUES: u64 = 1000;
/// After so many transactions, the load has a gap of nearly two. MySQL 5.7 flushes pages when a second looks idle. At one
/// transaction a second that would depend on chance, and no two runs would agree.
const RHYTHM_TRANSACTIONS: u64 = 30;
const SOCKET: &str = "/run/lab-history.sock";
const PID_FILE: &str = "/run/lab-history.pid";
const PREPARATION_TIME_MAX: Duration = Duration::from_secs(900);

/// The database that keeps the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum HistoryDatabase {
    /// MySQL 5.7 or 8 from --mysql: a table like Zabbix's history, 30 values in a transaction.
    Mysql,
    /// The same table in MariaDB.
    Mariadb,
    /// SQLite in WAL mode: readings of sensors with three indexes, 10 in a transaction.
    Sqlite,
}

impl HistoryDatabase {
    pub fn programs(self) -> &'static [&'static str] {
        match self {
            Self::Mysql => &["mariadb"],
            Self::Mariadb => &["mariadbd", "mariadb-install-db", "mariadb"],
            Self::Sqlite => &["sqlite3"],
        }
    }

    fn schema(self) -> &'static str {
        match self {
            Self::Mysql | Self::Mariadb => {
                "CREATE DATABASE zabbix; USE zabbix;
                 CREATE TABLE history (itemid BIGINT UNSIGNED NOT NULL, clock INT NOT NULL, value DOUBLE NOT NULL,
                   ns INT NOT NULL, INDEX (itemid, clock)) ENGINE=InnoDB;"
            }
            // With less cache, the first transaction would write each page of the indexes many times.
            Self::Sqlite => {
                ".bail on\nPRAGMA journal_mode=wal; PRAGMA synchronous=full; PRAGMA cache_size=-200000;
                 CREATE TABLE history (itemid INTEGER, clock INTEGER, value REAL, ns INTEGER);
                 CREATE INDEX by_item ON history (itemid, clock); CREATE INDEX by_time ON history (clock);
                 CREATE INDEX by_value ON history (value);"
            }
        }
    }

    fn values_per_transaction(self) -> u64 {
        if self == Self::Sqlite { 10 } else { 30 }
    }

    /// Starts the database with its files in `data`. Returns its client, and the process that writes the files.
    fn start(self, host: &Host, data: &Path, mysql: &Path, limit: Duration) -> Result<(Shell, String)> {
        // Creating the system tables takes thousands of small writes, so this happens in memory.
        let (server, install) = match self {
            Self::Sqlite => {
                host.sh(&format!("mkdir {}", data.display()))?;
                let shell = Shell::sqlite(host, &data.join("history.db"), limit)?;
                let pid = shell.pid()?;
                return Ok((shell, pid));
            }
            Self::Mariadb => (
                "mariadbd".to_owned(),
                bramble_hosts::install_mariadb!("--user=root --skip-test-db").to_owned(),
            ),
            Self::Mysql => (
                mysql.display().to_string(),
                format!(
                    "{} --no-defaults --user=root --initialize-insecure",
                    mysql.display()
                ),
            ),
        };
        // The kernel does not count asynchronous writes for their process.
        host.sh(&format!(
            "{install} --datadir=/run/history >>{log} 2>&1
             cp -r /run/history {data}; rm -r /run/history; find {data} -exec sync {{}} +
             {server} --no-defaults --user=root --datadir={data} --socket={SOCKET} --skip-networking \
               --pid-file={PID_FILE} --innodb-use-native-aio=0 >>{log} 2>&1 </dev/null &",
            data = data.display(),
            log = host.log.display()
        ))?;
        let client = format!("mariadb --no-defaults --socket={SOCKET} --user=root --batch --unbuffered -N");
        wait_for("the database to answer", PREPARATION_TIME_MAX, || {
            Ok(host.sh(&format!("{client} -e 'DO 0'")).is_ok())
        })?;
        let pid = host.sh(&format!("cat {PID_FILE}"))?.trim().to_owned();
        Ok((Shell::start(host, client.split(' '), limit)?, pid))
    }
}

/// The values of all items in turn. Each item has a value every 30 seconds, which drifts as a temperature does.
struct HistoryValues {
    rng: StdRng,
    count: u64,
    hundredths: Vec<i64>,
}

impl HistoryValues {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        Self {
            hundredths: (0..ITEMS).map(|_| rng.random_range(0..10_000)).collect(),
            count: 0,
            rng,
        }
    }

    /// One statement that adds the next values.
    fn insert(&mut self, count: u64) -> String {
        let row = |_| {
            let (item, clock) = (self.count % ITEMS, 1_700_000_000 + self.count * 30 / ITEMS);
            self.count += 1;
            let hundredths = &mut self.hundredths[item as usize];
            *hundredths += self.rng.random_range(-50..=50);
            let ns = self.rng.random_range(0..1_000_000_000);
            format!("({},{clock},{},{ns})", 10_000 + item, *hundredths as f64 / 100.0)
        };
        let rows = Vec::from_iter((0..count).map(row));
        format!("INSERT INTO history VALUES {};", rows.join(","))
    }
}

/// When a transaction is due, in mean distances of two transactions.
fn due(transaction: u64) -> f64 {
    let within = transaction % RHYTHM_TRANSACTIONS;
    (transaction - within) as f64 + (within * RHYTHM_TRANSACTIONS) as f64 / (RHYTHM_TRANSACTIONS + 1) as f64
}

/// The bytes that a process has passed to `write` and its relatives.
fn bytes_written_by(pid: &str) -> Result<u64> {
    let counters = files::read(Path::new(&format!("/proc/{pid}/io")))?;
    let bytes = counters.lines().find_map(|line| line.strip_prefix("wchar: "));
    bytes
        .and_then(|bytes| bytes.parse().ok())
        .ok_or_else(|| Error::Usage(format!("cannot read the counters of process {pid}: {counters:?}")))
}

pub fn measure(rig: &Rig, database: HistoryDatabase, figures: &mut Figures) -> Result<()> {
    let (options, host) = (rig.options, rig.hosts.first()?);
    let load_time = Duration::from_secs(options.seconds.unwrap_or(0));
    let limit = PREPARATION_TIME_MAX + load_time + Duration::from_secs(2 * options.rest);
    let data = rig.system.mount(host).join("history");
    let (mut shell, pid) = database.start(host, &data, &options.mysql, limit)?;
    let mut ask = |sql: &str| shell.ask(sql).map_err(Error::io("change the database in", &data));
    let mut values = HistoryValues::new(options.seed);
    ask(database.schema())?;
    ask("BEGIN;")?;
    for _ in 0..OLD_VALUES {
        ask(&values.insert(ITEMS))?;
    }
    ask("COMMIT;")?;
    // The measurement begins and ends at rest. So it includes the merger's and the cleaner's work for all its bytes.
    let settle = || {
        let mut before = None;
        wait_for("the database to write its pages", PREPARATION_TIME_MAX, || {
            SystemClock.sleep(PROGRESS);
            let now = Some(bytes_written_by(&pid)?);
            Ok(std::mem::replace(&mut before, now) == now)
        })?;
        super::rest(rig, options.rest)
    };
    settle()?;

    let (stopwatch, bytes_before) = (rig.stopwatch()?, bytes_written_by(&pid)?);
    super::snapshots::set_schedule(rig)?;
    let per_s = f64::from(options.transactions_per_s);
    let transactions = load_time.as_secs() * u64::from(options.transactions_per_s);
    for transaction in 0..transactions {
        SystemClock
            .sleep(Duration::from_secs_f64(due(transaction) / per_s).saturating_sub(stopwatch.elapsed()));
        ask(&values.insert(database.values_per_transaction()))?;
        if transaction.is_multiple_of(6 * PROGRESS.as_secs() * u64::from(options.transactions_per_s)) {
            let sample = stopwatch.sample(transaction)?;
            let text = format!(
                "the database has written {:.1} MiB, the device {:.1} MiB",
                mib(bytes_written_by(&pid)? - bytes_before),
                mib(sample.written_bytes)
            );
            rig.show_progress(&sample, &text);
        }
    }
    figures.add(
        "transactions/s",
        transactions as f64 / stopwatch.elapsed().as_secs_f64(),
    );
    settle()?;
    let database_bytes = (bytes_written_by(&pid)? - bytes_before) as f64;
    let device = busiest(stopwatch.devices()?);
    let each = |total: f64| total / transactions as f64;
    for (name, value) in [
        (
            "the database writes, KiB a transaction",
            each(database_bytes) / 1024.0,
        ),
        (
            "the device writes, KiB a transaction",
            each(device.written_bytes as f64) / 1024.0,
        ),
        ("write requests a transaction", each(device.write_requests as f64)),
        ("wear", device.written_bytes as f64 / database_bytes),
    ] {
        figures.add(name, value);
    }
    shell.end();
    super::snapshots::add_held_space(rig, figures)
}

fn busiest(devices: Vec<HostUse>) -> HostUse {
    let busiest = devices.into_iter().max_by_key(|device| device.written_bytes);
    busiest.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_half_minute_has_one_idle_second() {
        let gaps = Vec::from_iter((0..90).map(|number| due(number + 1) - due(number)));
        assert_eq!(due(90), 90.0);
        assert_eq!(gaps.iter().filter(|gap| **gap >= 1.0).count(), 3);
        assert!(gaps.iter().all(|gap| *gap < 2.0));
    }

    #[test]
    fn the_items_take_turns() {
        let mut values = HistoryValues::new(1);
        values.insert(ITEMS - 1);
        let insert = values.insert(2);
        assert!(insert.contains("VALUES (10999,1700000029,") && insert.contains("),(10000,1700000030,"));
    }
}

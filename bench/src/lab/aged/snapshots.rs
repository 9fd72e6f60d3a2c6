//! Runs MariaDB on full devices while snapshots come and go, and then checks its tables.

use std::time::Duration;

use serde_json::Value;

use super::pages::{BLOCK_BYTES, PageFile};
use super::rig::{PROGRESS, Rig, join};
use super::timeline::Timeline;
use crate::clock::{Clock as _, SystemClock};
use crate::lab::command::run;
use crate::lab::figures::{Figures, mib};
use crate::lab::mariadb::{self, Database, TABLES};
use crate::{Error, Result};

/// With its index.
const ROW_BYTES: u64 = 250;
/// Each snapshot can hold a whole copy of the tables, and these copies must fit too.
const TABLES_DEVICE_PERCENT: u64 = 4;
const SNAPSHOTS_MAX: u64 = 2;
const ROUNDS_PER_SNAPSHOT: u64 = 2;

pub fn measure(rig: &Rig, fill_bytes: u64, figures: &mut Figures) -> Result<()> {
    let on_host = |index: usize| {
        let host = &rig.hosts.all()[index];
        let database = Database {
            host,
            limit: Duration::from_secs(600),
            rows: rig.options.device_bytes / 100 * TABLES_DEVICE_PERCENT / ROW_BYTES / u64::from(TABLES),
            // With little memory, the server writes its pages and reads them again all the time.
            settings: "--innodb-buffer-pool-size=32M --innodb-log-file-size=32M",
        };
        (database, rig.system.mount(host).join("volumes/db/data"))
    };
    let (database, data) = on_host(0);
    if rig.nodes.is_some() {
        volume(rig, &["create", "db"])?;
    } else {
        database.host.sh(&format!(
            "mkdir -p {}/volumes/db",
            rig.system.mount(database.host).display()
        ))?;
    }
    database.start(&data)?;
    // The devices' use would include the garbage of loading the tables, which goes away.
    let usage = database
        .host
        .sh(&format!("du -sb {} | cut -f 1", data.display()))?;
    let database_bytes: u64 = usage.trim().parse().map_err(|_| Error::Command {
        command: "du".to_owned(),
        what: usage,
    })?;
    figures.add("database, MiB", mib(database_bytes));
    let ballast_bytes = fill_bytes.saturating_sub(database_bytes);
    let ballast = PageFile::create(
        &rig.mounts[0],
        "ballast".to_owned(),
        ballast_bytes,
        BLOCK_BYTES,
        rig.options.seed,
    )?;
    rig.wait_for_quiet()?;

    let snapshots = update(rig, &database, figures)?;
    let checksums = check_tables(&database)?;
    database.kill()?;
    if rig.nodes.is_none() {
        return Ok(());
    }

    let (database, data) = on_host(1);
    database.run_server(&data)?;
    expect("CHECKSUM TABLE on host 2", &check_tables(&database)?, &checksums)?;
    database.kill()?;
    figures.add("tables verified on host 2", f64::from(TABLES));

    volume(rig, &["restore", "db", &format!("s{snapshots}")])?;
    let (database, data) = on_host(2);
    database.run_server(&data)?;
    check_tables(&database)?;
    figures.add(
        "tables of the last snapshot verified on host 3",
        f64::from(TABLES),
    );
    ballast.verify(&rig.mounts[0])
}

/// Returns the number of snapshots that it has taken.
fn update(rig: &Rig, database: &Database, figures: &mut Figures) -> Result<u64> {
    let options = rig.options;
    let stopwatch = rig.stopwatch()?;
    let mut samples = vec![stopwatch.sample(0)?];
    let (mut transactions, mut snapshots, mut longest_ns) = (0, 0, 0);
    let distribution = if options.skewed { "pareto" } else { "uniform" };
    let seconds = if rig.nodes.is_some() {
        options.seconds.unwrap_or(0)
    } else {
        options.ext4_seconds
    };
    for round in 0..seconds.div_ceil(PROGRESS.as_secs()).max(1) {
        // sysbench takes 31 bits, and 0 means the time.
        let choice = format!(
            "--rand-type={distribution} --rand-seed={}",
            options.seed % (1 << 30) + round + 1
        );
        let outcome = std::thread::scope(|scope| {
            let load = scope.spawn(|| database.transact(mariadb::job(options.writers, PROGRESS), &choice));
            if rig.nodes.is_some() && round.is_multiple_of(ROUNDS_PER_SNAPSHOT) {
                SystemClock.sleep(PROGRESS / 2);
                snapshots += 1;
                if snapshots > SNAPSHOTS_MAX {
                    volume(rig, &["rm", &format!("db@s{}", snapshots - SNAPSHOTS_MAX)])?;
                }
                volume(rig, &["snapshot", "db", &format!("s{snapshots}")])?;
            }
            join(load)
        })?;
        let tally = outcome.stats.write;
        transactions += tally.count();
        longest_ns = tally.max_ns.max(longest_ns);
        let sample = stopwatch.sample(transactions)?;
        samples.push(sample);
        let recent = Timeline(&samples[samples.len() - 2..]);
        let text = format!(
            "{:.0} transactions/s, {:.0} KiB written for each, longest {} ms",
            recent.rate(),
            recent.wear() / 1024.0,
            tally.max_ns / 1_000_000
        );
        rig.show_progress(&sample, &text);
    }
    let all = Timeline(&samples);
    let percent = |bytes| bytes as f64 * 100.0 / options.device_bytes as f64;
    for (name, value) in [
        ("transactions/s, mean", all.rate()),
        ("transactions/s, worst minute", all.worst_minute()),
        ("longest transaction, ms", longest_ns as f64 / 1e6),
        ("written for a transaction, KiB", all.wear() / 1024.0),
        ("device used before, %", percent(samples[0].used_bytes)),
        ("device used at most, %", percent(all.used_bytes_max())),
        ("snapshots taken", snapshots as f64),
    ] {
        figures.add(name, value);
    }
    Ok(snapshots)
}

/// Returns the tables' checksums.
fn check_tables(database: &Database) -> Result<String> {
    let check = |number| {
        let table = format!("sbtest.sbtest{number}");
        // Each transaction inserts the row that it has deleted, so the count never changes.
        let query = format!("CHECK TABLE {table}; SELECT COUNT(*) FROM {table}");
        let intact = format!("{table}\tcheck\tstatus\tOK\n{}\n", database.rows);
        expect(&query, &database.sql(&query)?, &intact)?;
        database.sql(&format!("CHECKSUM TABLE {table}"))
    };
    (1..=TABLES).map(check).collect()
}

fn expect(query: &str, found: &str, expected: &str) -> Result<()> {
    if found == expected {
        return Ok(());
    }
    Err(Error::Command {
        command: query.to_owned(),
        what: format!("WRONG DATA: {found:?} instead of {expected:?}"),
    })
}

pub fn set_schedule(rig: &Rig) -> Result<()> {
    if let (Some(schedule), Some(_)) = (&rig.options.schedule, &rig.nodes) {
        volume(rig, &["set", "--all", "--snapshots", schedule])?;
    }
    Ok(())
}

/// For the files outside of volumes.
pub fn add_held_space(rig: &Rig, figures: &mut Figures) -> Result<()> {
    let has_snapshots = rig
        .options
        .schedule
        .as_ref()
        .is_some_and(|schedule| schedule != "none");
    if has_snapshots && rig.nodes.is_some() {
        let list: Value = serde_json::from_str(&volume(rig, &["ls", "--json"])?).unwrap_or_default();
        for (name, field) in [
            ("in the first snapshot, MiB", "bytes"),
            ("only in that snapshot, MiB", "saved_bytes"),
        ] {
            let bytes = list["outside"][0][field].as_u64();
            figures.add(
                name,
                mib(bytes.ok_or_else(|| Error::Usage("the schedule has taken no snapshot".to_owned()))?),
            );
        }
    }
    Ok(())
}

fn volume(rig: &Rig, words: &[&str]) -> Result<String> {
    let nodes = rig
        .nodes
        .as_ref()
        .ok_or_else(|| Error::Usage("only Bramble has volumes".to_owned()))?;
    run(&mut nodes.command(rig.hosts.first()?, &[&["volume"], words].concat()))
}

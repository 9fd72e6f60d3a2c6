//! Programs beside a card that stops for seconds, as real cards do.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{SingleRow, SiteLab, random_bytes, synced_file, timed_ms};
use crate::clock::{Clock as _, SystemClock};
use crate::lab::aged::{in_parallel, join};
use crate::lab::database::Shell;
use crate::lab::device::Limits;
use crate::lab::figures::percentile;
use crate::lab::host::Host;
use crate::lab::mariadb::{self, Database};
use crate::{Error, Result};

pub(super) const STALL_ROWS: [(&str, SingleRow); 5] = [
    ("stall_sync", |lab, paths, add| {
        one_stall(lab, add, |host| page_writer(paths, host, 1, 4096))
    }),
    ("stall_pages", |lab, paths, add| {
        one_stall(lab, add, |host| page_writer(paths, host, 40, PAGE_BYTES))
    }),
    ("stall_sqlite", |lab, paths, add| {
        one_stall(lab, add, |host| sqlite_writer(lab, paths, host))
    }),
    ("stall_read", |lab, paths, add| {
        one_stall(lab, add, |host| cold_reader(lab, paths, host))
    }),
    ("stall_mariadb", mariadb_on_stalling_cards),
];

const PAGE_BYTES: usize = 16 << 10;
const STALL_TIME: Duration = Duration::from_secs(4);
const CALL_INTERVAL: Duration = Duration::from_millis(200);
/// Requests that have passed the throttle end within this time.
const DRAIN_TIME: Duration = Duration::from_millis(250);
const LONG_WAIT_MIN: Duration = Duration::from_millis(500);
const PROGRAM_TIME_MAX: Duration = Duration::from_secs(4000);

type LoadCall = Box<dyn FnMut() -> io::Result<()>>;

fn page_writer(paths: &[PathBuf], host: usize, pages: usize, page_bytes: usize) -> Result<LoadCall> {
    let bytes = random_bytes(16 * pages * page_bytes);
    let (file, mut rng) = (
        synced_file(&paths[host].join(host.to_string()), &bytes)?,
        StdRng::seed_from_u64(0),
    );
    Ok(Box::new(move || {
        for page in bytes.chunks(page_bytes).take(pages) {
            file.write_all_at(page, (rng.random_range(0..16 * pages) * page_bytes) as u64)?;
        }
        file.sync_data()
    }))
}

fn sqlite_writer(lab: &SiteLab, paths: &[PathBuf], number: usize) -> Result<LoadCall> {
    let (host, directory) = lab.on_host(number, paths);
    let mut shell = Shell::sqlite(host, &directory.join(number.to_string()), PROGRAM_TIME_MAX)?;
    timed_ms(|| shell.ask(".bail on\ncreate table t(x);"))?;
    Ok(Box::new(move || {
        shell.ask("insert into t values (randomblob(100));")
    }))
}

fn cold_reader(lab: &SiteLab, paths: &[PathBuf], host: usize) -> Result<LoadCall> {
    const PLACES: u64 = 127;
    let file = synced_file(&paths[host].join(host.to_string()), &random_bytes(32 << 20))?;
    lab.hosts.all().iter().try_for_each(Host::drop_cache)?;
    timed_ms(|| Ok(rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?))?;
    let mut place = 0;
    Ok(Box::new(move || {
        // No place comes twice, and no read-ahead finds the next one.
        place = (place + 50) % PLACES;
        file.read_exact_at(&mut [0; PAGE_BYTES], place * (256 << 10))
    }))
}

/// Fails if the card has gone on working.
fn stall(lab: &SiteLab, host: &Host, time: Duration) -> Result<()> {
    let limits = lab
        .options
        .device_kind
        .limits()
        .ok_or_else(|| Error::Usage("stalls need --device sd or usb".into()))?;
    let moved_bytes = || {
        host.device_counters()
            .map(|used| used.read_bytes + used.written_bytes)
    };
    host.limit_device(
        lab.hosts.janitor(),
        Limits {
            write_bytes: 2,
            read_bytes: 2,
            ..limits
        },
    )?;
    SystemClock.sleep(DRAIN_TIME);
    let before = moved_bytes();
    SystemClock.sleep(time.saturating_sub(DRAIN_TIME));
    let after = moved_bytes();
    host.limit_device(lab.hosts.janitor(), limits)?;
    // The kernel lets a card use what it has saved up in the last slice of time.
    if after? - before? > limits.read_bytes / 10 {
        return Err(Error::Usage(format!("the card of {} has not stalled", host.name)));
    }
    Ok(())
}

/// Runs `load`, and adds whether Bramble has had an election or a new finding.
fn watched<T>(lab: &SiteLab, add: &mut dyn FnMut(&str, f64), load: impl FnOnce() -> Result<T>) -> Result<T> {
    let Some(nodes) = &lab.nodes else { return load() };
    let findings = || {
        nodes
            .findings(lab.hosts.first()?)
            .ok_or_else(|| Error::Usage("host 1 has no status".into()))
    };
    let (term, earlier) = (nodes.make_first_lead(&lab.hosts)?, findings()?);
    let outcome = load()?;
    let new = Vec::from_iter(findings()?.into_iter().filter(|name| !earlier.contains(name)));
    new.iter().for_each(|name| eprintln!("new finding: {name}"));
    add("new findings", new.len() as f64);
    add(
        "had an election",
        f64::from(nodes.term_of_first(&lab.hosts) != Some(term)),
    );
    Ok(outcome)
}

/// A program on the leader, and then one on a follower, meets a stall of each of their two cards.
fn one_stall(
    lab: &SiteLab,
    add: &mut dyn FnMut(&str, f64),
    start: impl Fn(usize) -> Result<LoadCall>,
) -> Result<()> {
    let hosts = &lab.hosts.all()[..lab.hosts.all().len().min(2)];
    let mut calls = (0..hosts.len()).map(start).collect::<Result<Vec<_>>>()?;
    lab.settle()?;
    let mut waits_ms = [Vec::new(), Vec::new()];
    watched(lab, add, || {
        for (own, call) in calls.iter_mut().enumerate() {
            for (stalled, host) in hosts.iter().enumerate() {
                std::thread::scope(|scope| {
                    let card = scope.spawn(|| {
                        SystemClock.sleep(STALL_TIME / 4);
                        stall(lab, host, STALL_TIME).inspect(|()| SystemClock.sleep(STALL_TIME / 2))
                    });
                    while !card.is_finished() {
                        let next = SystemClock.now() + CALL_INTERVAL;
                        waits_ms[usize::from(own != stalled)].push(timed_ms(&mut *call)?);
                        SystemClock.sleep(next.saturating_sub(SystemClock.now()));
                    }
                    join(card)
                })?;
            }
        }
        Ok(())
    })?;
    for (card, waits_ms) in ["own card", "another card"].into_iter().zip(waits_ms) {
        add(&format!("{card}, longest, ms"), percentile(waits_ms, 100));
    }
    Ok(())
}

/// Each card stalls for 0.3 to 7 s, a twentieth of the time. The database's card has the same stalls on each filesystem.
fn mariadb_on_stalling_cards(lab: &SiteLab, paths: &[PathBuf], add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    const CLIENTS: u32 = 4;
    crate::lab::check_tools(&mariadb::PROGRAMS)?;
    let (host, directory) = lab.on_host(1, paths);
    let database = Database {
        host,
        limit: PROGRAM_TIME_MAX,
        rows: 25_000,
        settings: "",
    };
    database.start(&directory.join("mariadb"))?;
    lab.settle()?;
    let stall_until = |end: Duration, number: usize| {
        let mut rng = StdRng::seed_from_u64(number as u64);
        loop {
            let time = Duration::from_millis(rng.random_range(300..7000));
            let pause = time.mul_f64(rng.random_range(0.0..19.0));
            if SystemClock.now() + pause + time > end {
                return Ok(());
            }
            SystemClock.sleep(pause);
            stall(lab, lab.on_host(number, paths).0, time)?;
            SystemClock.sleep((19 * time - pause).min(end.saturating_sub(SystemClock.now())));
        }
    };
    let outcome = watched(lab, add, || {
        let (end, job) = (
            lab.end_of_row(),
            mariadb::job(CLIENTS, Duration::from_secs(lab.options.seconds)),
        );
        std::thread::scope(|scope| {
            let cards =
                scope.spawn(|| in_parallel(1..=lab.hosts.all().len(), |number| stall_until(end, number)));
            let outcome = database.transact(job, "--rand-seed=2");
            join(cards).and(outcome)
        })
    })?;
    database.kill()?;
    let (latency_ns, seconds) = (
        &outcome.stats.write.latency_ns,
        outcome.stats.elapsed.as_secs_f64(),
    );
    let long = latency_ns
        .iter_recorded()
        .filter(|bucket| u128::from(bucket.value_iterated_to()) > LONG_WAIT_MIN.as_nanos());
    let long_ns: u64 = long
        .map(|bucket| bucket.value_iterated_to() * bucket.count_at_value())
        .sum();
    add("transactions/s", latency_ns.len() as f64 / seconds);
    add("p99, ms", latency_ns.value_at_quantile(0.99) as f64 / 1e6);
    add("longest, ms", latency_ns.max() as f64 / 1e6);
    add(
        "a client's time in long waits, s",
        long_ns as f64 / 1e9 / f64::from(CLIENTS),
    );
    Ok(())
}

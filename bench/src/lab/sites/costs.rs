//! Counts what short workloads cost, so that a release can be compared with the last one on a noisy machine.
//!
//! Each workload does a fixed amount of work. Its counts are the sums of all hosts, and end when its changes are durable.

use std::path::PathBuf;
use std::time::Duration;

use super::{SiteLab, everyday, wear};
use crate::clock::{Clock as _, SystemClock};
use crate::lab::aged::in_parallel;
use crate::lab::figures::Figures;
use crate::lab::growth::{ALL_WORKLOADS, Cost};
use crate::lab::mariadb::Database;
use crate::lab::web::{INTERVAL, WARM_TIME, add_site, open_site, wait_for_site};
use crate::report::HostUse;
use crate::{Error, Result};

pub(super) const COSTS_ROW: &str = "costs";

const SETUP_TIME_MAX: Duration = Duration::from_secs(600);
const PAGES: u32 = 30;

/// Each runs on host 2, which follows the leader.
const SCRIPTS: [(&str, &str); 6] = [
    (
        "SQLite with a log",
        "{ echo 'pragma journal_mode=wal; pragma synchronous=full; create table t(x);'
           yes 'insert into t values (randomblob(100));' | head -n 500; } | sqlite3 wal.db",
    ),
    (
        "SQLite with a journal",
        "{ echo 'create table t(x);'; yes 'insert into t values (randomblob(100));' | head -n 200; } | sqlite3 journal.db",
    ),
    (
        "a shell loop with a log",
        // A script that has run for a while has written much since it opened its log.
        "{ seq 2000; for line in $(seq 60); do date; sleep 0.5; done; } >>loop.log",
    ),
    (
        "a session",
        "for request in $(seq 40); do dd if=/dev/urandom of=session bs=5000 count=1 conv=notrunc status=none; sleep 0.5; done",
    ),
    (
        "a recorder",
        "for part in $(seq 60); do head -c 1M /dev/urandom >part$part; rm -f part$((part - 10)); sleep 0.25; done",
    ),
    ("an idle minute", "sleep 60"),
];

impl SiteLab<'_> {
    /// `host` is the one on which `work` makes its changes.
    pub(super) fn add_costs(
        &self,
        figures: &mut Figures,
        workload: &str,
        host: usize,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let log_index = || {
            let unknown = || Error::Usage(format!("the row {COSTS_ROW} needs a Bramble that answers"));
            self.log_index().ok_or_else(unknown)
        };
        let first_index = log_index()?;
        let before = self.hosts.used()?;
        self.hosts.count_fuse_requests(work)?;
        self.sync_all(host)?;
        self.wait_for_devices()?;

        let after = self.hosts.used()?;
        let used = Vec::from_iter(
            after
                .iter()
                .zip(&before)
                .map(|(after, before)| after.since(before)),
        );
        let sum = |count: fn(&HostUse) -> u64| used.iter().map(count).sum::<u64>() as f64;
        for (cost, value) in [
            (Cost::KernelRequests, sum(|host| host.fuse_requests)),
            (Cost::LogEntries, (log_index()? - first_index) as f64),
            (Cost::DeviceWrites, sum(|host| host.write_requests)),
            (Cost::DeviceKib, sum(|host| host.written_bytes) / 1024.0),
            (Cost::NetworkKib, sum(|host| host.sent_bytes) / 1024.0),
            (
                Cost::ProcessorMs,
                used.iter().map(|host| host.cpu_seconds * 1000.0).sum(),
            ),
        ] {
            figures.add(&cost.name_for(workload), value.round());
        }
        Ok(())
    }
}

pub(super) fn measure(lab: &SiteLab, paths: &[PathBuf], figures: &mut Figures) -> Result<()> {
    let (host, directory) = lab.on_host(1, paths);
    for (workload, script) in SCRIPTS
        .into_iter()
        .filter(|(workload, _)| lab.is_selected(workload))
    {
        lab.settle()?;
        let script = format!("cd '{}'\n{script}", directory.display());
        lab.add_costs(figures, workload, 1, || host.sh(&script).map(drop))?;
    }

    if lab.is_selected("a site") {
        lab.add_costs(figures, "a site", 0, || wear::measure(lab, paths, &mut |_, _| {}))?;
    }
    if lab.is_selected("MariaDB") {
        measure_mariadb(lab, paths, figures)?;
    }
    if lab.is_selected("a web page") {
        measure_page(lab, figures)?;
    }
    everyday::measure_costs(lab, paths, figures)?;

    // Only once, because a process keeps its peak: one growth would fail all later workloads.
    if lab.options.jobs.is_empty() {
        let peak_bytes = lab.hosts.used()?.iter().map(|host| host.memory_peak_bytes).max();
        let peak_kib = peak_bytes.unwrap_or(0) / 1024;
        figures.add(&Cost::PeakMemoryKib.name_for(ALL_WORKLOADS), peak_kib as f64);
    }
    Ok(())
}

/// The server ends before the counts are read, because they would have its memory and its processor time.
fn measure_mariadb(lab: &SiteLab, paths: &[PathBuf], figures: &mut Figures) -> Result<()> {
    let (host, directory) = lab.on_host(1, paths);
    let data = directory.join("mariadb");
    let database = Database {
        host,
        limit: SETUP_TIME_MAX,
        rows: 1000,
        settings: "",
    };
    database.start(&data)?;
    database.kill()?;
    lab.settle()?;

    let updates = (1..=1000).map(|id| format!("UPDATE sbtest.sbtest1 SET k = k + 1 WHERE id = {id};"));
    let updates = String::from_iter(updates);
    lab.add_costs(figures, "MariaDB", 1, || {
        database.run_server(&data)?;
        database.sql(&updates)?;
        database.kill()
    })
}

fn measure_page(lab: &SiteLab, figures: &mut Figures) -> Result<()> {
    let host = lab.hosts.first()?;
    add_site(host, 0, lab.system.mount(host), true, SETUP_TIME_MAX)?;
    let visit = |pages: u32| {
        (0..pages).try_for_each(|_| {
            SystemClock.sleep(INTERVAL);
            open_site(0).map_err(Error::io("open a page of", "the site"))
        })
    };

    // The thread stays in the network of the web server.
    in_parallel([figures], |figures| {
        host.enter_clients_network()?;
        wait_for_site(0);
        visit(WARM_TIME.div_duration_f64(INTERVAL) as u32)?;
        lab.add_costs(figures, "a web page", 0, || visit(PAGES))
    })
    .map(drop)
}

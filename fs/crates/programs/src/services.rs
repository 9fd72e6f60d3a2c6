//! Asks systemd about its services, and starts them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use bramble_swarm::{LastRun, RunPhase};
use rustix::time::{ClockId, clock_gettime};
use tokio::process::Command;

use crate::owner::Supervised;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const RUN_PROPERTIES: &str = "Id,LoadState,ActiveState,SubState,Result,Type,Transient,TriggeredBy,ExecMainCode,\
    ExecMainStatus,InactiveEnterTimestampMonotonic,InactiveExitTimestampMonotonic";

type UnitProperties<'t> = BTreeMap<&'t str, &'t str>;

pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

async fn systemctl(arguments: &[&str]) -> io::Result<String> {
    let mut command = Command::new("systemctl");
    let run = command
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(ANSWER_TIMEOUT, run).await??;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

async fn show(properties: &str, units: &[&str]) -> io::Result<String> {
    systemctl(
        &[
            &[
                "show",
                "--all",
                "--state=inactive,failed,activating",
                "--property",
                properties,
                "--",
            ],
            units,
        ]
        .concat(),
    )
    .await
}

fn units(shown: &str) -> impl Iterator<Item = UnitProperties<'_>> {
    shown
        .split("\n\n")
        .map(|unit| unit.lines().filter_map(|line| line.split_once('=')).collect())
}

/// Those of `services` whose other processes systemd itself leaves alone at a stop. Without an answer, these are all.
pub(crate) async fn loose_among(mut services: BTreeSet<Supervised>) -> BTreeSet<Supervised> {
    if services.is_empty() {
        return services;
    }
    let names = Vec::from_iter(services.iter().map(Supervised::key));
    let shown = show("Id,KillMode", &names).await;
    for unit in units(&shown.unwrap_or_default()) {
        if matches!(unit.get("KillMode"), Some(&("control-group" | "mixed"))) {
            services.retain(|service| Some(&service.key()) != unit.get("Id"));
        }
    }
    services
}

/// The last run of each service in `names`. A pattern matches those that are in systemd's memory, and do not run.
pub(crate) async fn last_runs(names: &[&str], now_ms: i64) -> io::Result<Vec<(String, LastRun)>> {
    let since_boot = clock_gettime(ClockId::Monotonic);
    let boot_ms = now_ms - since_boot.tv_sec * 1000 - since_boot.tv_nsec / 1_000_000;
    let shown = show(RUN_PROPERTIES, names).await?;
    Ok(units(&shown)
        .filter_map(|unit| last_run(&unit, boot_ms))
        .collect())
}

fn last_run(unit: &UnitProperties<'_>, boot_ms: i64) -> Option<(String, LastRun)> {
    let value = |name| unit.get(name).copied().unwrap_or_default();
    let time_ms = |name| boot_ms + value(name).parse::<i64>().unwrap_or(0) / 1000;
    let phase = match (value("ActiveState"), value("SubState")) {
        ("inactive" | "failed", _) => RunPhase::Down,
        ("active" | "reloading", _) => RunPhase::Running,
        _ => RunPhase::Changing,
    };
    // Debian's unit for PostgreSQL tells systemd to ignore the exit status, so the state alone shows no failure.
    // The codes are those of waitid(2). A stop ends a program with SIGHUP, SIGINT or SIGTERM.
    let has_failed = match (value("ExecMainCode"), value("ExecMainStatus")) {
        _ if value("Result") == "timeout" => false,
        ("1", "130" | "143") => false,
        ("0", _) | ("1", "0") | ("2", "1" | "2" | "15") => value("ActiveState") == "failed",
        _ => true,
    };
    let run = LastRun {
        phase,
        started_ms: time_ms("InactiveExitTimestampMonotonic"),
        ended_ms: time_ms("InactiveEnterTimestampMonotonic"),
        has_failed,
        // A second run of a job could repeat its effects. `systemd-run` makes transient units.
        is_job: value("Type") == "oneshot"
            || value("Transient") == "yes"
            || value("TriggeredBy").contains(".timer"),
    };
    (value("LoadState") == "loaded").then(|| (value("Id").to_owned(), run))
}

pub(crate) async fn start(unit: &str) -> io::Result<()> {
    // The unit may have used up its starts while the mount was dead. This fails for a unit that is not in memory.
    let _ = systemctl(&["reset-failed", "--", unit]).await;
    systemctl(&["start", "--no-block", "--", unit]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_is_a_failure_and_a_stop_is_none() {
        for (state, result, code, status, has_failed) in [
            ("failed", "signal", 2, 9, true),
            ("failed", "start-limit-hit", 0, 0, true),
            ("inactive", "success", 1, 1, true),
            ("inactive", "success", 1, 0, false),
            ("inactive", "success", 2, 15, false),
            ("failed", "exit-code", 1, 143, false),
            ("failed", "timeout", 2, 9, false),
        ] {
            let shown = format!(
                "Id=db.service\nLoadState=loaded\nActiveState={state}\nResult={result}\nExecMainCode={code}\n\
                 ExecMainStatus={status}\nInactiveEnterTimestampMonotonic=5000000\n\nId=gone.service\nLoadState=not-found\n"
            );
            let runs = Vec::from_iter(units(&shown).filter_map(|unit| last_run(&unit, 100)));
            let [(_, run)] = &runs[..] else { panic!("{runs:?}") };
            assert_eq!((run.has_failed, run.ended_ms), (has_failed, 5100), "{shown}");
        }
    }
}

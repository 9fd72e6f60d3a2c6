//! Asks systemd about its services, and starts or restarts them, through `systemctl`.
//!
//! The daemon starts a service that has failed on a dead mount, but must not start one that a person has
//! stopped. systemd's own state `failed` does not tell the two apart: a stop can leave a unit failed, and a
//! crash can leave it merely inactive. So [`has_failed`] decides from the unit's timestamps and from the way
//! in which its main process has ended.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bramble_base::systemctl::systemctl;
use bramble_swarm::{LastRun, RunPhase};
use rustix::time::{ClockId, clock_gettime};

const PROPERTIES: &str = "--property=Id,LoadState,ActiveState,Result,Type,Transient,TriggeredBy,KillMode,MainPID,\
    SubState,ReadWritePaths,ReadOnlyPaths,InaccessiblePaths,\
    Restart,After,ExecMainCode,ExecMainStatus,ExecMainExitTimestampMonotonic,ActiveExitTimestampMonotonic,\
    InactiveEnterTimestampMonotonic,InactiveExitTimestampMonotonic";

/// What `systemctl show` prints about one unit, by the name of the property.
type UnitProperties<'t> = BTreeMap<&'t str, &'t str>;

#[derive(Debug, Clone)]
pub(crate) struct ServiceState {
    pub(crate) run: LastRun,
    /// Its processes are one application: it has a main process, and systemd ends all of them together. The
    /// processes of cron or of rc.local have nothing to do with each other.
    pub(crate) is_whole: bool,
    /// Its unit has `After=bramble.service`, so its author has said that it needs the filesystem.
    pub(crate) follows_daemon: bool,
    /// The paths for which its sandbox has a rule.
    pub(crate) sandbox_paths: Vec<PathBuf>,
}

/// Splits the output of `systemctl show`, which has an empty line between two units.
fn units(shown: &str) -> impl Iterator<Item = UnitProperties<'_>> {
    shown
        .split("\n\n")
        .map(|unit| unit.lines().filter_map(|line| line.split_once('=')).collect())
}

/// Returns the states of the units `names`, by name, or none on a machine without systemd. A pattern such as
/// `*.service` matches only the units that are in systemd's memory and do not run. `now_ms` is the time of
/// the wall clock.
pub(crate) async fn states(names: &[&str], now_ms: i64) -> io::Result<BTreeMap<String, ServiceState>> {
    if names.is_empty() || !Path::new("/run/systemd/system").is_dir() {
        return Ok(BTreeMap::new());
    }

    // systemd's timestamps count from the boot. `boot_ms` converts them to the wall clock.
    let since_boot = clock_gettime(ClockId::Monotonic);
    let boot_ms = now_ms - since_boot.tv_sec * 1000 - since_boot.tv_nsec / 1_000_000;

    let show = ["show", "--all", "--state=inactive,failed", PROPERTIES, "--"];
    let shown = systemctl(&[&show, names].concat()).await?;
    Ok(units(&shown)
        .filter_map(|unit| state_of(&unit, boot_ms))
        .collect())
}

/// Whether the last run of a unit has ended with an error, and not because somebody has stopped it.
fn has_failed(unit: &UnitProperties<'_>) -> bool {
    let value = |name| unit.get(name).copied().unwrap_or_default();
    let time_us = |name| value(name).parse::<i64>().unwrap_or(0);

    // A stop takes the unit out of the state `active` after its start, and before its main process ends. The
    // exit status of that process then says nothing.
    let started_us = time_us("InactiveExitTimestampMonotonic");
    let was_stopped = (started_us + 1..time_us("ExecMainExitTimestampMonotonic"))
        .contains(&time_us("ActiveExitTimestampMonotonic"));

    // The code is that of waitid(2). 1 means an exit, with its status, and 2 a signal, with its number. It is
    // 0 if no main process has ended.
    match (value("ExecMainCode"), value("ExecMainStatus")) {
        _ if was_stopped || value("Result") == "timeout" => false,
        // A process reports SIGINT or SIGTERM with these statuses. Those signals come from a person.
        ("1", "130" | "143") => false,
        // No exit, the status 0, or SIGHUP, SIGINT or SIGTERM: systemd's own verdict holds.
        ("0", _) | ("1", "0") | ("2", "1" | "2" | "15") => value("ActiveState") == "failed",
        // The process has ended badly. That counts even if its unit tells systemd to ignore the status, as
        // Debian's unit for PostgreSQL does. But a unit with `Restart=always` is inactive only if a person
        // has stopped it while it waited for its restart.
        _ => value("ActiveState") == "failed" || value("Restart") != "always" && value("Result") == "success",
    }
}

/// Returns the unit's name and state, or `None` if systemd has not loaded such a unit.
fn state_of(unit: &UnitProperties<'_>, boot_ms: i64) -> Option<(String, ServiceState)> {
    let value = |name| unit.get(name).copied().unwrap_or_default();
    let time_us = |name| value(name).parse::<i64>().unwrap_or(0);
    let started_us = time_us("InactiveExitTimestampMonotonic");

    let run = LastRun {
        phase: match value("ActiveState") {
            "inactive" | "failed" => RunPhase::Down,
            // With `RemainAfterExit=`, a unit stays active without its processes.
            "active" if value("SubState") == "exited" => RunPhase::Down,
            "active" | "reloading" => RunPhase::Running,
            _ => RunPhase::Changing,
        },
        started_ms: boot_ms + started_us / 1000,
        ended_ms: boot_ms + time_us("InactiveEnterTimestampMonotonic") / 1000,
        has_failed: has_failed(unit),
        // `systemd-run` makes transient units.
        is_job: value("Type") == "oneshot"
            || value("Transient") == "yes"
            || value("TriggeredBy").contains(".timer"),
    };

    // A path in these rules can have the prefixes `-` and `+`.
    let rules = ["ReadWritePaths", "ReadOnlyPaths", "InaccessiblePaths"].map(value);
    let paths = rules.iter().flat_map(|paths| paths.split_whitespace());
    let state = ServiceState {
        run,
        sandbox_paths: paths
            .map(|path| path.trim_start_matches(['-', '+']).into())
            .collect(),
        is_whole: matches!(value("KillMode"), "control-group" | "mixed") && value("MainPID") != "0",
        follows_daemon: value("After").split(' ').any(|unit| unit == "bramble.service"),
    };
    (value("LoadState") == "loaded").then(|| (value("Id").to_owned(), state))
}

/// Queues the start of a unit, and does not wait for it.
pub(crate) async fn start(unit: &str) -> io::Result<()> {
    // The unit may have reached systemd's limit of starts while the mount was dead. The reset fails for a
    // unit that is not in memory, which does no harm.
    let _ = systemctl(&["reset-failed", "--", unit]).await;
    systemctl(&["start", "--no-block", "--job-mode=fail", "--", unit])
        .await
        .map(drop)
}

/// Queues the restart of a unit that runs. It does nothing to a unit that a person is stopping.
pub(crate) async fn restart(unit: &str) -> io::Result<()> {
    systemctl(&["try-restart", "--no-block", "--job-mode=fail", "--", unit])
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_is_a_failure_and_a_stop_is_none() {
        for (state, result, code, status, inactive_from_us, has_failed) in [
            ("failed", "signal", 2, 9, 41, true),
            ("failed", "start-limit-hit", 0, 0, 41, true),
            ("inactive", "success", 1, 1, 41, true),
            // It has failed before it became active.
            ("failed", "exit-code", 1, 1, 7, true),
            ("inactive", "success", 1, 0, 41, false),
            ("inactive", "success", 2, 15, 41, false),
            ("failed", "exit-code", 1, 143, 41, false),
            ("failed", "timeout", 2, 9, 41, false),
            ("failed", "exit-code", 1, 1, 39, false),
            // A person has stopped it while systemd waited with its restart.
            ("inactive", "exit-code", 1, 1, 41, false),
        ] {
            let shown = format!(
                "Id=db.service\nLoadState=loaded\nActiveState={state}\nResult={result}\nExecMainCode={code}\n\
                 ExecMainStatus={status}\nInactiveExitTimestampMonotonic=10\nExecMainExitTimestampMonotonic=40\n\
                 ActiveExitTimestampMonotonic={inactive_from_us}\nInactiveEnterTimestampMonotonic=5000000\n\n\
                 Id=gone.service\nLoadState=not-found\n"
            );
            let states = Vec::from_iter(units(&shown).filter_map(|unit| state_of(&unit, 100)));
            let [(_, state)] = &states[..] else {
                panic!("{states:?}")
            };
            assert_eq!(
                (state.run.has_failed, state.run.ended_ms),
                (has_failed, 5100),
                "{shown}"
            );
        }
    }
}

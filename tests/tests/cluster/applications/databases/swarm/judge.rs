//! Compares `bramble status` with probes that know nothing of Bramble.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bramble_tests::assert_in_time;
use serde_json::Value;

use bramble_tests::home::hosts::Host;

/// A program may fail for this long before `status` must say so.
const GRACE: Duration = Duration::from_secs(30);
/// These findings count the faults of the last day, or last as long as the trial.
const LASTING: [&str; 3] = ["blackouts", "node_unstable", "version_differs"];

/// The texts of a node's findings, which are empty for OK. `None` if the node has no status.
pub(crate) fn findings_on(host: &Host<'_>) -> Option<Vec<String>> {
    let status: Value = serde_json::from_str(&host.try_run("timeout 10 bramble status --json").ok()?).ok()?;
    let findings = status["findings"].as_array()?.iter();
    let current = findings.filter(|finding| !LASTING.iter().any(|name| finding["name"] == *name));
    Some(current.map(|finding| finding["text"].to_string()).collect())
}

/// The trial kills each task after each fault. `status` rightly names such a series until a task has run twice as long.
/// It also names the job that has lost its mount, and the programs of logins that the daemon has killed.
pub(crate) fn is_ok(findings: &[String]) -> bool {
    let expected = [
        "fails again and again",
        "restarted: job.",
        "flock (process",
        "postgres (process",
    ];
    findings
        .iter()
        .all(|text| expected.iter().any(|words| text.contains(words)))
}

/// A program's name, and the index of its machine unless Swarm chooses that.
pub(crate) type ProgramKey = (String, Option<usize>);

#[derive(Default)]
pub(crate) struct StatusJudge {
    failing_since: BTreeMap<ProgramKey, Instant>,
    /// The longest failure of each program.
    pub(crate) longest: BTreeMap<String, Duration>,
}

impl StatusJudge {
    /// `probe` returns the programs that fail. A node that is away cannot name its programs, so `status` must name them
    /// only after `fault_end`.
    pub(crate) fn round(
        &mut self,
        hosts: &[Host<'_>],
        probe: impl Fn() -> Vec<ProgramKey>,
        fault_end: Option<Instant>,
    ) {
        let (failing, now) = (probe(), Instant::now());
        self.failing_since.retain(|program, _| failing.contains(program));
        for program in failing {
            let longest = self.longest.entry(program.0.clone()).or_default();
            *longest = (now - *self.failing_since.entry(program).or_insert(now)).max(*longest);
        }
        let overdue = Vec::from_iter(
            self.failing_since
                .iter()
                .filter(|(_, since)| now - **since >= GRACE),
        );
        if overdue.is_empty() {
            return;
        }
        let statuses = Vec::from_iter(hosts.iter().map(findings_on));
        // A program may have returned before the status was made.
        let failing = probe();
        for (program, since) in overdue
            .into_iter()
            .filter(|(program, _)| failing.contains(program))
        {
            let must_name = fault_end.is_some_and(|end| now.saturating_duration_since(end) >= GRACE);
            for (host, findings) in hosts.iter().zip(&statuses) {
                let Some(findings) = findings else { continue };
                let is_named = findings.iter().any(|text| text.contains(&program.0));
                assert_in_time!(
                    is_named || !(must_name || findings.is_empty()),
                    "{program:?} has failed for {:.0?}, but {} has only these findings: {findings:#?}",
                    now - *since,
                    host.name
                );
            }
        }
    }
}

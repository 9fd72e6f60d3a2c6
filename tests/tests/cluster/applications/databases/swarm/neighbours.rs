//! The ordinary programs beside the databases. `tests/stack/neighbours.sh` describes them.

use std::collections::BTreeSet;

use bramble_tests::home::hosts::Host;

const SCRIPT: &str = "sh /srv/neighbours.sh";
const TREE: &str = "/mnt/cluster/neighbours";

pub(super) fn install(host: &Host<'_>) {
    host.run(&format!("{SCRIPT} install"));
}

/// The names of the neighbours that do not work. A machine that is off has none.
pub(super) fn failing_on(host: &Host<'_>) -> Vec<String> {
    let names = host.try_run(&format!("{SCRIPT} probe")).unwrap_or_default();
    names.lines().map(String::from).collect()
}

/// Looks at the files of all programs, and changes some. The calls can fail or wait while the host has a fault.
pub(super) fn visit(host: &Host<'_>) {
    let reads = format!("ls -lR {TREE}; du -s /mnt/cluster/plain; tail -n 1 {TREE}/logs/*/*");
    let change = format!("cd {TREE}/www && date >{0}.new && mv {0}.new {0}", host.name);
    let _ = host.try_run(&format!("timeout 20 sh -c '{reads}; {change}' >/dev/null"));
}

pub(super) fn check(host: &Host<'_>) {
    host.run("kill -0 $(cat /run/shell.pid)");
    let runs = host.run("cd /var/lib/jobs; for job in *; do wc -l <$job; done");
    assert!(
        runs.lines().all(|runs| runs == "1"),
        "a job on {} has run twice: {runs:?}",
        host.name
    );
    // The bind mount of this container is read-only, also after a repair.
    host.run("docker exec bound sh -c 'touch /data/written 2>&1 | grep -q Read-only'");
}

/// Waits until a script has the lock and writes. Returns the number of scripts that have had it.
pub(super) fn check_turns(host: &Host<'_>) -> usize {
    host.insist(&format!(
        "before=$(wc -l <{TREE}/turns); sleep 1; test $(wc -l <{TREE}/turns) -gt $before"
    ));
    let (turns, mut seen) = (host.run(&format!("uniq -c {TREE}/turns")), BTreeSet::new());
    let is_first = |turn: &str| seen.insert(turn.split_whitespace().nth(1).map(String::from));
    assert!(
        turns.lines().all(is_first),
        "a script has written beside its successor:\n{turns}"
    );
    seen.len()
}

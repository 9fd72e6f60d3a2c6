//! What the rules allow Bramble to do to the programs of `tests/stack/bystanders.sh`.

use std::collections::BTreeMap;

use bramble_tests::wait_for_ok;

use super::{PATIENCE, PAUSE};
use crate::applications::databases::swarm::judge::findings_on;
use bramble_tests::home::hosts::Host;

const SCRIPT: &str = "sh /srv/bystanders.sh";
/// These run before Bramble is installed.
const EARLY: &str = "media long-job exporter strict";
const SERVICES: &str = "read-only hidden whole part writer reader stopped fragile legacy innocent";
const LATE_CONTAINERS: &str = "migration cache inner";
const WITH_POLICY: &str = "media exporter cache inner";
const WITHOUT_POLICY: &str = "long-job migration";

/// The entries that each ledger must have by now.
pub(super) struct Bystanders<'a, 'm> {
    host: &'a Host<'m>,
    expected: BTreeMap<&'static str, String>,
}

impl<'a, 'm> Bystanders<'a, 'm> {
    pub(super) fn start_early_ones(host: &'a Host<'m>) -> Self {
        host.run(&format!("{SCRIPT} before"));
        let mut bystanders = Self {
            host,
            expected: BTreeMap::new(),
        };
        bystanders.expect(&[(EARLY, "start")]);
        bystanders
    }

    pub(super) fn start_late_ones(&mut self) {
        self.host.run(&format!("{SCRIPT} after"));
        self.expect(&[(SERVICES, "start"), (LATE_CONTAINERS, "start")]);
    }

    /// Each pair has names, and the entries that these programs get. Waits until the ledgers have these, and no others.
    pub(super) fn expect(&mut self, changes: &[(&'static str, &str)]) {
        for (names, entries) in changes {
            for name in names.split(' ') {
                *self.expected.entry(name).or_default() += &format!(" {entries}");
            }
        }
        wait_for_ok("the entries of the ledgers", PATIENCE, || {
            let ledgers = self
                .host
                .run("cd /var/lib/ledger; for name in *; do echo $name $(cat $name); done");
            for line in ledgers.lines() {
                let (name, entries) = line.split_at(line.find(' ').unwrap_or(line.len()));
                let allowed = self.expected.get(name).map_or("", String::as_str);
                assert!(
                    allowed.starts_with(entries),
                    "{name} has{entries}, but the rules allow{allowed}"
                );
            }
            let lacks = |(name, entries): &(&&str, &String)| {
                !ledgers.lines().any(|line| line == format!("{name}{entries}"))
            };
            let lacking = self
                .expected
                .iter()
                .find(lacks)
                .inspect(|_| std::thread::sleep(PAUSE));
            lacking.map_or(Ok(()), |lacking| Err(format!("{lacking:?}\n{ledgers}")))
        });
    }

    pub(super) fn check_access(&self) {
        self.host.insist(&format!("{SCRIPT} probe"));
    }

    /// The administrator stops the daemon, works meanwhile, and starts it again. He then starts what `status` names.
    pub(super) fn remount(&mut self) {
        self.host
            .run("systemctl stop bramble; systemctl start report; systemctl stop stopped");
        self.expect(&[("report", "start"), ("stopped", "stop"), ("fragile", "fail")]);
        self.host.run("systemctl start bramble");
        self.expect(&[("writer fragile", "start"), ("reader part cache", "stop start")]);
        let named = ["of rc-local.service had lost", "restarted: migration."];
        wait_for_ok("the names of the programs that stay down", PATIENCE, || {
            std::thread::sleep(PAUSE);
            let mut findings = findings_on(self.host).unwrap_or_default();
            findings.retain(|text| text.contains(" the filesystem"));
            let is_named = |words: &&str| findings.iter().any(|text| text.contains(words));
            (findings.len() == named.len() && named.iter().all(is_named))
                .then_some(())
                .ok_or(findings)
        });
        self.expect(&[]);
        self.host
            .run("systemctl restart rc-local stopped; docker restart migration");
        self.expect(&[("legacy stopped", "start"), ("innocent migration", "stop start")]);
    }

    pub(super) fn after_restart_of_docker(&mut self) {
        self.expect(&[(WITH_POLICY, "stop start"), (WITHOUT_POLICY, "stop")]);
        self.host.run(&format!("docker start {WITHOUT_POLICY}"));
        self.expect(&[(WITHOUT_POLICY, "start")]);
    }

    pub(super) fn after_reboot(&mut self) {
        for name in SERVICES.split(' ').chain(["strict"]) {
            *self.expected.entry(name).or_default() += " stop start";
        }
        self.after_restart_of_docker();
    }
}

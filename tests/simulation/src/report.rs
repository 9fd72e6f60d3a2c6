//! What runs have covered.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::os::Traffic;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub simulated_s: u64,
    /// Calls that the model explains.
    pub calls: u64,
    pub tree_changes: u64,
    /// Objects with too many possible histories.
    pub undecided_objects: u64,
    pub compared_checksums: u64,
    /// Snapshots and clones that were read after their round.
    pub snapshots: u64,
    /// Volume commands that succeeded beside uncommitted changes.
    pub volume_commands: u64,
    /// Rounds that began with a voter without data.
    pub witness_rounds: u64,
    /// Rounds that began with a learner without data.
    pub worker_rounds: u64,
    /// Votes that learners have taken from silent voters.
    pub moved_votes: u64,
    /// Faults that have met a call, a packet or a process, by their kind.
    pub faults: BTreeMap<String, u64>,
    /// The situations in which the cluster had to make progress, or to free everything.
    pub situations: BTreeMap<String, u64>,
    /// The longest call on a healthy node during a single fault, by its kind.
    pub longest_waits_ms: BTreeMap<String, u64>,
    /// The log statements that have run.
    pub reached: BTreeSet<String>,
    pub traffic: Traffic,
}

impl Report {
    pub fn add(&mut self, run: Self) {
        self.simulated_s += run.simulated_s;
        self.calls += run.calls;
        self.tree_changes += run.tree_changes;
        self.reached.extend(run.reached);
        self.undecided_objects += run.undecided_objects;
        self.compared_checksums += run.compared_checksums;
        self.snapshots += run.snapshots;
        self.volume_commands += run.volume_commands;
        self.witness_rounds += run.witness_rounds;
        self.worker_rounds += run.worker_rounds;
        self.moved_votes += run.moved_votes;
        self.traffic.messages += run.traffic.messages;
        for (kind, count) in run.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        for (situation, count) in run.situations {
            *self.situations.entry(situation).or_default() += count;
        }
        for (kind, wait_ms) in run.longest_waits_ms {
            self.note_wait(kind, Duration::from_millis(wait_ms));
        }
    }

    pub fn count(&mut self, situation: &str) {
        *self.situations.entry(situation.to_owned()).or_default() += 1;
    }

    pub fn note_wait(&mut self, kind: String, wait: Duration) {
        let longest = self.longest_waits_ms.entry(kind).or_default();
        *longest = (*longest).max(wait.as_millis() as u64);
    }

    pub fn hours(&self) -> f64 {
        self.simulated_s as f64 / 3600.0
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:36} {:>6}  longest call on a healthy node", "fault", "times")?;
        for (kind, count) in &self.faults {
            let wait = self
                .longest_waits_ms
                .get(kind)
                .map(|ms| format!("{:.1} s", *ms as f64 / 1000.0));
            writeln!(f, "{kind:36} {count:6}  {}", wait.as_deref().unwrap_or("-"))?;
        }
        for (situation, count) in &self.situations {
            writeln!(f, "{situation:36} {count:6}")?;
        }
        write!(
            f,
            "{:.2} simulated hours, {} messages, {} changes of the tree, {} calls explained, {} objects undecided, \
             {} checksums compared, {} snapshots read, {} volume commands, \
             {} rounds with a witness, {} with a worker, {} votes moved",
            self.hours(),
            self.traffic.messages,
            self.tree_changes,
            self.calls,
            self.undecided_objects,
            self.compared_checksums,
            self.snapshots,
            self.volume_commands,
            self.witness_rounds,
            self.worker_rounds,
            self.moved_votes
        )
    }
}

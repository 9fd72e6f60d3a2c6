//! Chooses the faults of a storm: many short ones of few kinds. So the same kinds meet each other again and again.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use crate::cluster::Cluster;
use crate::faults::{Fault, FaultCase, FaultKind};

const KINDS_PER_SEED: usize = 5;
const CHAINED_FAULTS_MAX: usize = 20;
/// The last range outlasts a session.
const LASTS_MS: [std::ops::Range<u64>; 4] = [0..500, 0..2000, 1000..5000, 6000..9000];

pub struct Storm {
    /// The kinds that follow the first fault of a round.
    kinds: Vec<FaultKind>,
}

/// The case with which the round number `turn` of all storms begins.
pub fn dealt_case(only: &str, turn: usize) -> FaultCase {
    let mut cases = FaultCase::all();
    cases.retain(|case| case.to_string().starts_with(only));
    // Similar cases follow each other in the list, and one seed should get different ones.
    cases.sort_by_cached_key(|case| crc32fast::hash(case.to_string().as_bytes()));
    cases[turn % cases.len()]
}

impl Storm {
    pub fn new(rng: &mut StdRng, only: &str) -> Self {
        let mut kinds = Fault::kinds(only);
        // The round prepares these kinds, or they need thousands of calls.
        kinds.retain(|kind| {
            !only.is_empty() || !matches!(kind, FaultKind::FailedUpgrade | FaultKind::CrashInBatch)
        });
        Self {
            kinds: kinds.sample(rng, KINDS_PER_SEED).copied().collect(),
        }
    }

    pub fn faults(&self, cluster: &Cluster, rng: &mut StdRng, first: FaultCase) -> Vec<Fault> {
        let leader = cluster.leader().unwrap_or(0);
        // Only a single fault has a limit for the waits of healthy nodes.
        let chained = if rng.random_ratio(1, 5) {
            0
        } else {
            rng.random_range(1..=CHAINED_FAULTS_MAX)
        };
        let mut next = || {
            let lasts_ms = LASTS_MS.choose(rng).unwrap().clone();
            Fault {
                lasts: Duration::from_millis(rng.random_range(lasts_ms)),
                ..Fault::random(rng, cluster.nodes.len(), leader, &self.kinds)
            }
        };
        let mut faults = vec![next().with_case(first)];
        for fault in std::iter::repeat_with(next).take(4 * chained) {
            // `Cluster::expect_copies` allows for one node less with data.
            let changes_data_again = fault.kind == FaultKind::DataChange
                && faults.iter().any(|earlier| earlier.kind == fault.kind);
            if faults.len() <= chained
                && !faults[0].uses_all_margin()
                && !fault.uses_all_margin()
                && !changes_data_again
            {
                faults.push(fault);
            }
        }
        faults
    }
}

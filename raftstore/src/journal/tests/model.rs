//! A caller that changes a journal at random, and knows what the journal may contain after a crash.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use rand::RngExt;
use rand::rngs::StdRng;

use super::*;
use crate::raft::LogId;

/// The journal's state as callers see it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct View {
    vote: Option<Vote>,
    purged: Option<LogId>,
    /// Terms of entries by index.
    terms: BTreeMap<u64, u64>,
}

impl View {
    fn last_index(&self) -> u64 {
        self.terms
            .keys()
            .next_back()
            .copied()
            .or(self.purged.map(|id| id.index))
            .unwrap_or(0)
    }
}

/// A caller that obeys Raft's rules.
pub(super) struct Caller {
    /// The expected state after each record. The first one is the state at the start.
    views: Vec<View>,
    /// Records known to be durable.
    acked: Arc<AtomicUsize>,
    /// Terms of purged entries whose payload is valid.
    purged_terms: BTreeMap<u64, u64>,
    committed: u64,
    low_watermark: u64,
    term: u64,
    rng: StdRng,
}

/// Payload size of an entry: zero, small or large.
fn len(term: u64, index: u64) -> usize {
    match (term * 31 + index * 7) % 10 {
        0..3 => 0,
        3..8 => (index * 37 % 900) as usize,
        _ => 3000 + (index * 131 % 6000) as usize,
    }
}

impl Caller {
    pub(super) fn new(rng: StdRng) -> Self {
        Self {
            views: vec![View::default()],
            acked: Arc::default(),
            purged_terms: BTreeMap::new(),
            committed: 0,
            low_watermark: 0,
            term: 1,
            rng,
        }
    }

    pub(super) fn rng(&mut self) -> &mut StdRng {
        &mut self.rng
    }

    pub(super) fn records(&self) -> usize {
        self.views.len() - 1
    }

    fn view(&self) -> &View {
        self.views.last().unwrap()
    }

    fn acknowledge(&self, result: Result<(), JournalError>) -> Result<(), JournalError> {
        result.inspect(|()| {
            self.acked.fetch_max(self.records(), Ordering::SeqCst);
        })
    }

    /// Makes a random call.
    pub(super) fn act(&mut self, journal: &Journal) -> Result<(), JournalError> {
        match self.rng.random_range(0..100) {
            0..58 => self.append(journal),
            // A restart ends it, so segments have both forms.
            58..60 => {
                journal.start_compression();
                Ok(())
            }
            60..70 => {
                self.term += 1;
                let vote = vote(self.term, self.rng.random_range(1..4));
                self.views.push(View {
                    vote: Some(vote),
                    ..self.view().clone()
                });
                self.acknowledge(block_on(journal.save_vote(vote)))
            }
            70..77 => self.truncate(journal),
            77..87 => {
                self.committed = self
                    .rng
                    .random_range(self.committed..=self.view().last_index().max(self.committed));
                if let Some(term) = self.view().terms.get(&self.committed) {
                    journal.note_committed(log_id(*term, self.committed));
                }
                Ok(())
            }
            87..98 => self.purge(journal),
            _ => self.install_snapshot(journal),
        }
    }

    fn append(&mut self, journal: &Journal) -> Result<(), JournalError> {
        let mut entries = Vec::new();
        for _ in 0..self.rng.random_range(1..5) {
            let mut view = self.view().clone();
            let index = view.last_index() + 1;
            view.terms.insert(index, self.term);
            entries.push(entry(self.term, index, len(self.term, index)));
            self.views.push(view);
        }
        let (acked, records) = (Arc::clone(&self.acked), self.records());
        let done = move |result: Result<(), JournalError>| {
            if result.is_ok() {
                acked.fetch_max(records, Ordering::SeqCst);
            }
        };
        block_on(journal.append(entries, Box::new(done)))?;
        if self.rng.random_bool(0.4) {
            block_on(journal.sync())
        } else {
            Ok(())
        }
    }

    fn truncate(&mut self, journal: &Journal) -> Result<(), JournalError> {
        let low = self.committed.max(self.view().purged.map_or(0, |id| id.index));
        let last = self.rng.random_range(low..=self.view().last_index().max(low));
        let mut view = self.view().clone();
        view.terms.retain(|index, _| *index <= last);
        self.views.push(view);
        self.term += 1;
        self.acknowledge(block_on(journal.truncate_after(Some(last))))
    }

    fn purge(&mut self, journal: &Journal) -> Result<(), JournalError> {
        let Some(first) = self.view().terms.keys().next().copied() else {
            return Ok(());
        };
        if self.committed < first || !self.view().terms.contains_key(&self.committed) {
            return Ok(());
        }
        let upto = self.rng.random_range(first..=self.committed);
        let id = log_id(self.view().terms[&upto], upto);
        let mut view = self.view().clone();
        let kept = view.terms.split_off(&(upto + 1));
        self.purged_terms.extend(std::mem::replace(&mut view.terms, kept));
        view.purged = Some(id);
        self.views.push(view);
        block_on(journal.purge(id))?;
        self.low_watermark = self
            .rng
            .random_range(self.low_watermark..=upto.max(self.low_watermark));
        journal.set_payload_low_watermark(self.low_watermark);
        Ok(())
    }

    /// Purges past the end of the log. Only entries that are known to be committed were the cluster's.
    fn install_snapshot(&mut self, journal: &Journal) -> Result<(), JournalError> {
        self.term += 1;
        let id = log_id(self.term, self.view().last_index() + self.rng.random_range(1..20));
        for (index, term) in &self.views.last().unwrap().terms {
            if *index <= self.committed {
                self.purged_terms.insert(*index, *term);
            } else {
                self.purged_terms.remove(index);
            }
        }
        self.committed = id.index;
        let view = View {
            purged: Some(id),
            terms: BTreeMap::new(),
            ..self.view().clone()
        };
        self.views.push(view);
        self.acknowledge(block_on(journal.purge(id)))
    }

    /// Checks a recovered journal. It must have all acknowledged records, and may have a prefix of the
    /// others. Then continues from its state.
    pub(super) fn verify(&mut self, journal: &Journal) {
        let entries = read(journal, 0..u64::MAX).unwrap();
        let view = View {
            vote: journal.vote(),
            purged: journal.ends().0,
            terms: entries
                .iter()
                .map(|entry| (entry.log_id.index, entry.log_id.leader_id.term))
                .collect(),
        };
        for found in &entries {
            let (term, index) = (found.log_id.leader_id.term, found.log_id.index);
            assert_eq!(*found, entry(term, index, len(term, index)));
        }
        let acked = self.acked.load(Ordering::SeqCst);
        let prefix = (acked..self.views.len()).find(|records| self.views[*records] == view);
        let Some(prefix) = prefix else {
            panic!(
                "acknowledged up to {:?}, found {view:?}, last was {:?}",
                self.views[acked],
                self.view()
            );
        };
        self.views.truncate(prefix + 1);
        self.views.drain(..prefix);
        self.acked.store(0, Ordering::SeqCst);
        // The crash may have undone a purge, and lost its entries.
        let purged = view.purged.map_or(0, |id| id.index);
        self.purged_terms.retain(|index, _| *index <= purged);
        self.committed = self.committed.min(view.last_index());
        // A node does the same at its start: its state machine knows what is committed.
        if let Some(term) = view.terms.get(&self.committed) {
            journal.note_committed(log_id(*term, self.committed));
        }
        self.verify_payloads(journal, &view);
    }

    fn verify_payloads(&self, journal: &Journal, view: &View) {
        for index in 0..=view.purged.map_or(0, |id| id.index) {
            let expected = self
                .purged_terms
                .get(&index)
                .map(|term| payload(*term, index, len(*term, index)));
            let expected = expected.filter(|payload| !payload.is_empty());
            match journal.payload(index).unwrap() {
                // Payload below the low watermark may be gone already.
                None if index < self.low_watermark => {}
                found => assert!(
                    found == expected,
                    "payload {index}, low watermark {}, found: {}",
                    self.low_watermark,
                    found.is_some()
                ),
            }
        }
    }
}

#[test]
fn the_model_forgets_a_purge_that_a_crash_has_undone() {
    let mut caller = Caller::new(rand::SeedableRng::seed_from_u64(1));
    let disk = SimDisk::new();
    let journal = open(&disk);
    disk.power_off();
    while caller.view().last_index() < 10 {
        let _ = caller.append(&journal);
    }
    caller.committed = 10;
    caller.install_snapshot(&journal).unwrap_err();
    drop(journal);
    let journal = open(&disk.crash(1));
    caller.verify(&journal);
    while caller.view().last_index() < 10 {
        caller.install_snapshot(&journal).unwrap();
    }
    caller.verify(&journal);
}

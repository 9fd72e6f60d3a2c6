use raftstore::clock::Timestamp;

use super::*;

const MIB: u64 = 1 << 20;
const HISTORY_BYTES: u64 = 5 * MIB;

/// The snapshots 1 to 9 are of `camera`, 11 to 19 of `site`, and so on.
#[derive(Default)]
struct Device {
    spans: BTreeMap<SnapshotSpan, u64>,
    candidates: BTreeMap<ProjectId, Candidate>,
}

impl Device {
    /// Takes the first and the last snapshot that show some MiB.
    fn new(held: &[(ProjectId, ProjectId, u64)]) -> Self {
        let mut device = Self::default();
        for &(first, last, mib) in held {
            device.spans.insert(SnapshotSpan { first, last }, mib * MIB);
            for number in first..=last {
                let snapshot = Snapshot {
                    volume: ["camera", "site", "shop"][number as usize / 10].into(),
                    name: number.to_string(),
                    root: 0,
                    project: number,
                    created: Timestamp::default(),
                    log_index: number.into(),
                };
                let candidate = Candidate {
                    snapshot,
                    history: number / 10,
                    origin: SnapshotOrigin::Schedule,
                    is_young: true,
                    is_read: false,
                };
                device.candidates.insert(number, candidate);
            }
        }
        device
    }

    fn snapshot(&mut self, number: ProjectId) -> &mut Candidate {
        self.candidates.get_mut(&number).unwrap()
    }

    fn choose(&self, need: Need, mib: u64) -> Choice {
        let demand = Demand {
            need,
            wanted_bytes: mib * MIB,
            needed_bytes: mib * MIB,
            history_bytes: HISTORY_BYTES,
        };
        choose(&self.spans, &self.candidates, demand)
    }
}

fn remove(numbers: &[ProjectId]) -> Choice {
    Choice::Remove(numbers.to_vec())
}

const REFUSAL: Choice = Choice::Refuse { read: None };

#[test]
fn the_volume_that_holds_most_gives_way_with_its_oldest_bytes() {
    let device = Device::new(&[(1, 1, 10), (2, 2, 30), (3, 3, 10), (11, 11, 12), (12, 12, 12)]);
    assert_eq!(device.choose(Need::Write, 1), remove(&[1]));
    assert_eq!(device.choose(Need::Write, 40), remove(&[1, 2]));
    assert_eq!(device.choose(Need::Write, 41), remove(&[1, 2, 11]));
}

#[test]
fn all_snapshots_that_show_the_bytes_go_together_and_empty_ones_stay() {
    let device = Device::new(&[(1, 2, 0), (3, 5, 50), (6, 6, 20)]);
    assert_eq!(device.choose(Need::Write, 1), remove(&[3, 4, 5]));
}

#[test]
fn a_small_site_keeps_its_history_and_a_call_that_cannot_fit_costs_none() {
    let device = Device::new(&[(1, 1, 50), (11, 11, 2), (21, 21, 3)]);
    assert_eq!(device.choose(Need::Write, 50), remove(&[1]));
    assert_eq!(device.choose(Need::Write, 51), REFUSAL);
    assert_eq!(Device::new(&[(11, 11, 5)]).choose(Need::Write, 1), REFUSAL);
    assert_eq!(Device::new(&[(11, 11, 6)]).choose(Need::Write, 1), remove(&[11]));
}

#[test]
fn a_snapshot_that_was_read_stays_with_all_that_show_its_bytes() {
    let mut device = Device::new(&[(1, 3, 50), (4, 4, 10), (11, 11, 2)]);
    device.snapshot(2).is_read = true;
    assert_eq!(device.choose(Need::Write, 7), remove(&[4]));
    assert_eq!(device.choose(Need::Write, 8), Choice::Refuse { read: Some(2) });
    assert_eq!(device.choose(Need::Write, 100), REFUSAL);
}

#[test]
fn a_read_snapshot_that_would_hardly_help_is_not_blamed() {
    for (mib, read) in [(9, None), (10, Some(1))] {
        let mut device = Device::new(&[(1, 1, mib)]);
        device.snapshot(1).is_read = true;
        assert_eq!(device.choose(Need::Write, 1), Choice::Refuse { read });
    }
}

#[test]
fn a_young_undo_goes_only_for_a_write_and_a_backup_last() {
    let mut device = Device::new(&[(1, 1, 90), (11, 11, 50), (21, 21, 10)]);
    device.snapshot(1).origin = SnapshotOrigin::Backup;
    device.snapshot(11).origin = SnapshotOrigin::Undo;
    assert_eq!(device.choose(Need::Cleaner, 1), remove(&[21]));
    assert_eq!(device.choose(Need::Cleaner, 20), REFUSAL);
    assert_eq!(device.choose(Need::Write, 60), remove(&[11, 21]));
    assert_eq!(device.choose(Need::Write, 61), remove(&[1, 11, 21]));

    device.snapshot(11).is_young = false;
    assert_eq!(device.choose(Need::Cleaner, 20), remove(&[11]));
}

#[test]
fn the_bytes_of_a_removed_snapshot_save_the_next_one() {
    let mut device = Device::new(&[(1, 1, 20), (2, 2, 20)]);
    device.candidates.remove(&1);
    assert_eq!(device.choose(Need::Write, 20), remove(&[]));
    assert_eq!(device.choose(Need::Write, 21), remove(&[2]));
}

#[test]
fn a_snapshot_that_holds_too_little_to_help_goes_after_the_newer_ones() {
    let mut device = Device::new(&[(1, 1, 0), (2, 2, 50)]);
    for (bytes, first) in [(NOTABLE_BYTES_MIN, 1), (NOTABLE_BYTES_MIN - 1, 2)] {
        device.spans.insert(SnapshotSpan::of_one(1), bytes);
        assert_eq!(device.choose(Need::Write, 1), remove(&[first]));
    }
}

use bramble_chunk::store::StoreOptions;
use proptest::prelude::*;
use raftstore::disk::Space;

use super::DeviceReport::{Absent, Known, Unknown};
use super::*;

fn sized(capacity_mib: u64, spare_mib: u64, garbage_mib: u64) -> DeviceReport {
    let options = StoreOptions::default();
    let [capacity_bytes, available_bytes] =
        [capacity_mib, spare_mib].map(|mib| options.reserve_bytes + (mib << 20));
    Known(options.free_space(
        Space {
            capacity_bytes,
            available_bytes,
        },
        garbage_mib << 20,
        false,
    ))
}

fn device(spare_mib: u64, garbage_mib: u64) -> DeviceReport {
    sized(2000, spare_mib, garbage_mib)
}

/// The replicas have the ids from 1 on, and the others from 11 on.
fn model(replicas: &[DeviceReport], others: &[DeviceReport]) -> SpaceModel {
    let needed = if replicas.len() >= 4 && replicas.len() + others.len() >= 5 {
        3
    } else {
        2
    };
    SpaceModel {
        replicas: (1..).zip(replicas.iter().copied()).collect(),
        without_data: (11..).zip(others.iter().copied()).collect(),
        copies: needed..=3,
        is_estimated: false,
    }
}

/// The nodes that leave no group to another one, while node 1 leads.
fn first_cleaners(model: &SpaceModel) -> Vec<NodeId> {
    (1..20)
        .filter(|node| {
            model
                .cleaning_need(*node, 1, false)
                .is_some_and(|need| need.earlier_cleaners.is_empty())
        })
        .collect()
}

#[test]
fn there_is_space_while_enough_devices_have_room() {
    for (free_mib, expected) in [
        (&[700][..], 700),
        (&[800, 500, 900], 800),
        (&[0, 0, 900], 0),
        (&[900; 4], 1200),
        (&[160, 640, 640, 640], 693),
        (&[0, 0, 500, 900], 500),
        (&[0, 0, 900, 900, 900, 900], 1200),
        (&[10, 10, 10, 900, 900], 30),
        (&[0, 0, 0, 900, 900], 0),
    ] {
        let replicas = Vec::from_iter(free_mib.iter().map(|mib| device(mib / 2, mib / 2)));
        assert_eq!(
            model(&replicas, &[]).space().available_bytes >> 20,
            expected,
            "{free_mib:?}"
        );
    }
}

#[test]
fn an_absent_device_has_no_room_and_an_unknown_one_is_not_full() {
    let (full, half, empty) = (device(0, 0), device(500, 0), device(1000, 0));
    for (replicas, expected) in [
        ([Absent, half, empty], 500),
        ([Absent, full, empty], 0),
        ([Unknown, full, half], 500),
        ([Unknown, Unknown, full], 256),
        ([Unknown, full, full], 0),
    ] {
        assert_eq!(
            model(&replicas, &[]).space().available_bytes >> 20,
            expected,
            "{replicas:?}"
        );
    }
}

#[test]
fn a_small_witness_limits_only_the_writes_of_an_absence() {
    let (ssd, card) = (sized(120_000, 110_000, 0), sized(8000, 3000, 0));
    let space = model(&[ssd, Absent], &[card]).space();
    assert_eq!(space.capacity_bytes >> 20, 120_000);
    assert_eq!(space.free_bytes(60_000 << 20) >> 20, 3000);
    let space = model(&[ssd, device(0, 0)], &[card]).space();
    assert_eq!(space.available_bytes, 0);
}

/// The shortage for which the cleaner works, and whether writers slow down.
fn judge(replicas: [DeviceReport; 3]) -> (Option<Shortage>, bool) {
    let model = model(&replicas, &[]);
    let rate = model
        .bottleneck()
        .and_then(|device| device.write_bytes_per_s_max());
    (
        model.cleaning_need(2, 2, false).map(|need| need.shortage),
        rate.is_some(),
    )
}

#[test]
fn one_short_device_starts_the_cleaner_and_two_slow_the_writers() {
    let (roomy, short) = (device(900, 500), device(100, 500));
    assert_eq!(judge([roomy; 3]), (Some(Shortage::None), false));
    assert_eq!(judge([short, roomy, roomy]), (Some(Shortage::Short), false));
    assert_eq!(judge([short, roomy, short]), (Some(Shortage::Short), true));
}

#[test]
fn without_a_third_copy_only_a_shortage_starts_the_cleaner() {
    let (roomy, short) = (device(900, 500), device(100, 500));
    for third in [Absent, device(0, 10)] {
        assert_eq!(judge([third, roomy, roomy]), (None, false));
        assert_eq!(judge([third, roomy, short]), (Some(Shortage::Short), true));
    }
}

#[test]
fn a_node_that_has_the_garbage_cleans() {
    let (roomy, short, full) = (device(900, 500), device(100, 500), device(0, 0));
    assert_eq!(first_cleaners(&model(&[roomy, short, short], &[])), [1]);
    let full_leader = model(&[full, short, short], &[]);
    assert_eq!(first_cleaners(&full_leader), [2]);
    assert_eq!(first_cleaners(&model(&[roomy, Absent], &[short])), [11]);
    assert_eq!(first_cleaners(&model(&[short, Absent], &[roomy])), [1]);
    assert!(first_cleaners(&model(&[roomy, Absent], &[roomy])).is_empty());
}

fn any_model() -> impl Strategy<Value = SpaceModel> {
    let mib = || prop_oneof![Just(0_u64), 0..50_u64, 0..200_000_u64];
    let known = |(live, spare, garbage): (u64, u64, u64)| sized(live + spare + garbage, spare, garbage);
    let any_device = || prop_oneof![1 => Just(Absent), 6 => (mib(), mib(), mib()).prop_map(known)];
    (
        prop::collection::vec(any_device(), 1..8),
        prop::collection::vec(any_device(), 0..3),
    )
        .prop_map(|(replicas, others)| model(&replicas, &others))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn offered_bytes_fit_with_the_copies_that_fsync_needs(model in any_model()) {
        let (space, takers) = (model.space(), model.emptiest_first());
        // A device holds at most one copy of each byte.
        let held: u64 = takers.iter().map(|(_, free_space)| free_space.free_bytes().min(space.available_bytes)).sum();
        prop_assert!(held >= space.available_bytes * takers.len().min(*model.copies.start()) as u64);
        prop_assert!(space.available_bytes <= space.capacity_bytes);
    }

    #[test]
    fn an_absence_cancels_no_reservation(mut model in any_model(), at in 0..840_usize) {
        let (before, at) = (model.space(), at % model.replicas.len());
        model.replicas[at].1 = Absent;
        prop_assert!(model.space().lasting_bytes >= before.lasting_bytes);
    }

    #[test]
    fn cleaning_does_not_change_the_space(mut model in any_model()) {
        let before = model.space();
        for (_, device) in model.replicas.iter_mut().chain(&mut model.without_data) {
            if let Known(free_space) = *device {
                *device = sized(free_space.capacity_bytes >> 20, free_space.free_bytes() >> 20, 0);
            }
        }
        prop_assert_eq!(model.space(), ClusterSpace { overwrite_limit_bytes_per_s: None, ..before });
    }

    #[test]
    fn if_only_garbage_is_offered_writers_wait_and_a_holder_cleans(model in any_model()) {
        if let Some(deciding) = model.bottleneck().filter(|free_space| free_space.spare_bytes == 0) {
            prop_assert_eq!(model.space().available_bytes > 0, deciding.is_worth_waiting());
            let first = first_cleaners(&model);
            prop_assert_eq!(first.len(), 1);
            let (_, free_space) = model.emptiest_first().into_iter().find(|(node, _)| *node == first[0]).unwrap();
            prop_assert!(free_space.is_worth_waiting() || !deciding.is_worth_waiting());
        }
    }
}

use super::*;

fn node(capacity_bytes: u64, available_bytes: u64) -> NodeReport {
    let stats = NodeStats {
        capacity_bytes,
        available_bytes,
        ..NodeStats::default()
    };
    NodeReport {
        stats: Some(stats),
        ..NodeReport::default()
    }
}

#[test]
fn space_counts_copies_and_the_reserve() {
    let view = |nodes| ClusterView {
        nodes,
        ..ClusterView::default()
    };
    let three = view(vec![node(1000, 800), node(1000, 500), node(1000, 900)]);
    assert_eq!(
        space_of(&three, &BTreeMap::new(), 3, 3),
        ClusterSpace {
            capacity_bytes: 970,
            available_bytes: 770
        },
        "the fullest of three does not count"
    );
    let one = view(vec![node(1000, 10)]);
    assert_eq!(
        space_of(&one, &BTreeMap::new(), 3, 3),
        ClusterSpace {
            capacity_bytes: 970,
            available_bytes: 0
        }
    );
    let four = view(vec![
        node(1000, 1000),
        node(1000, 1000),
        node(1000, 1000),
        node(1000, 1000),
    ]);
    assert_eq!(
        space_of(&four, &BTreeMap::new(), 3, 0),
        ClusterSpace {
            capacity_bytes: 1333,
            available_bytes: 1333
        }
    );
    assert_eq!(
        space_of(&ClusterView::default(), &BTreeMap::new(), 3, 3),
        ClusterSpace::default()
    );
}

#[test]
fn space_is_what_fits_on_unequal_devices() {
    const GB: u64 = 1_000_000_000;
    let view = |capacities: &[u64]| {
        let mut nodes: Vec<_> = capacities.iter().map(|gb| node(gb * GB, gb * GB)).collect();
        (1..).zip(&mut nodes).for_each(|(id, node)| node.node_id = id);
        ClusterView {
            nodes,
            ..ClusterView::default()
        }
    };
    let gb = |view: &ClusterView, held: &[(NodeId, u32)]| {
        let space = space_of(view, &held.iter().copied().collect(), 3, 0);
        assert_eq!(space.available_bytes, space.capacity_bytes);
        space.available_bytes / GB
    };
    // All devices are full at about the same time.
    let four = view(&[16, 64, 64, 64]);
    assert_eq!(gb(&four, &[(1, 15), (2, 59), (3, 59), (4, 59)]), 69);
    // The small one and another are full early if all hold the same amount.
    assert_eq!(
        gb(&view(&[16, 16, 64, 64]), &[(1, 48), (2, 48), (3, 48), (4, 48)]),
        21
    );
    // A node that holds no groups does not limit the space.
    assert_eq!(gb(&view(&[1, 1, 64, 64, 64]), &[(3, 64), (4, 64), (5, 64)]), 64);
}

#[test]
fn one_full_or_silent_node_of_three_leaves_room_and_two_do_not() {
    let available = |nodes: &[NodeReport]| {
        let view = ClusterView {
            nodes: nodes.to_vec(),
            ..ClusterView::default()
        };
        space_of(&view, &BTreeMap::new(), 3, 3).available_bytes
    };
    let silent = |node| NodeReport {
        silent_ms: Some(6000),
        ..node
    };
    let (full, half, empty) = (node(1000, 10), node(1000, 530), node(1000, 1000));
    assert_eq!(available(&[full.clone(), half.clone(), empty.clone()]), 500);
    assert_eq!(available(&[full.clone(), full.clone(), empty.clone()]), 0);
    assert_eq!(
        available(&[silent(full.clone()), half.clone(), empty.clone()]),
        500
    );
    assert_eq!(
        available(&[silent(empty.clone()), half.clone(), empty.clone()]),
        500
    );
    assert_eq!(
        available(&[silent(empty.clone()), full.clone(), empty.clone()]),
        0
    );
}

#[test]
fn an_unknown_device_is_not_a_full_one() {
    let heard = |node| NodeReport {
        silent_ms: Some(0),
        ..node
    };
    let (full, half) = (heard(node(1000, 10)), heard(node(1000, 530)));
    let available_after = |seconds, nodes: [&NodeReport; 3]| {
        let view = (0..=seconds).fold(ClusterView::default(), |view, second| {
            view.updated(nodes.map(Clone::clone).to_vec(), Duration::from_secs(second))
        });
        space_of(&view, &BTreeMap::new(), 3, 3).available_bytes
    };
    let unheard = NodeReport::default();
    for starting in [heard(unheard.clone()), heard(node(0, 0))] {
        assert_eq!(available_after(60, [&starting, &full, &half]), 500);
        assert!(available_after(60, [&starting, &starting, &full]) > 0);
        assert_eq!(available_after(60, [&starting, &full, &full]), 0);
    }
    assert_eq!(available_after(5, [&unheard, &full, &half]), 500);
    assert_eq!(
        available_after(6, [&unheard, &full, &half]),
        0,
        "the node is down"
    );
}

#[test]
fn with_stand_ins_there_is_space_while_enough_devices_have_room() {
    let available = |free: &[u64], needed| {
        let report = |(node_id, free): (NodeId, &u64)| NodeReport {
            node_id,
            ..node(1000, *free)
        };
        let view = ClusterView {
            nodes: (1..).zip(free).map(report).collect(),
            ..ClusterView::default()
        };
        space_with_stand_ins(&view, &[1, 2, 3, 4, 5, 6], needed..=3, 0).available_bytes
    };
    assert_eq!(available(&[0, 0, 900, 900, 900, 900], 3), 1200);
    assert_eq!(available(&[10, 10, 10, 900, 900], 3), 30);
    assert_eq!(available(&[0, 0, 0, 900, 900], 3), 0);
    assert_eq!(available(&[0, 0, 500, 900], 2), 500);
    assert_eq!(
        available(&[0, 0, 0, 0, 900, 900, 900], 3),
        0,
        "the last node stores nothing"
    );
}

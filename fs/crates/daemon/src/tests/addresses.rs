//! All nodes have new addresses, as after a change of the router.

use std::sync::Arc;

use bramble_backend::Backend as _;
use bramble_data_dir::address::NodeAddress;
use bramble_data_dir::layout::Layout;
use raftstore::disk::RealDisk;

use super::{Lab, create, sees, until};
use crate::offline::set_address::{ChangedAddress, set_address};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_all_have_new_addresses_find_each_other() {
    let mut lab = Lab::new();
    let [first, second, third] = lab.start_three().await;
    create(&first, "file").await;
    for node in [third, second, first] {
        node.stop().await;
    }
    let listens: Vec<NodeAddress> = (0..3).map(|_| lab.reserve_address().into()).collect();
    for store in 0..3 {
        let layout = Layout::new(Arc::new(RealDisk), &lab.store(store));
        for (node, listen) in listens.iter().enumerate() {
            let changed = set_address(&layout, &format!("n{node}"), listen).unwrap();
            assert_eq!(changed == ChangedAddress::Own, node == store);
        }
        assert!(set_address(&layout, "n9", &listens[0]).is_err());
    }
    let nodes = tokio::join!(lab.start(0), lab.start(1), lab.start(2));
    let nodes = [nodes.0, nodes.1, nodes.2];
    assert!(sees(&nodes[2], "file").await);
    // The nodes soon report their new addresses to the replicated state, which replaces those that were set.
    until("the new addresses to be known", async || {
        let known = nodes[0].backend().reader().nodes().unwrap();
        let known: Vec<_> = known.into_iter().map(|node| node.listen).collect();
        listens.iter().all(|listen| known.contains(&listen.to_string()))
    })
    .await;
    for node in nodes {
        node.stop().await;
    }
}

//! Joins that fail after the cluster has registered the node, and the time of tokens.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::*;

fn names(node: &RunningNode) -> Vec<String> {
    let nodes = node.backend().reader().nodes().unwrap();
    nodes.into_iter().map(|node| node.name).collect()
}

/// Joins `name` through a relay to node number `peer`. Once `leader` has registered the node, the relay calls `fault`,
/// and loses the answer.
async fn join_with_lost_answer(
    lab: &Lab,
    leader: &RunningNode,
    peer: usize,
    name: &str,
    fault: impl Fn(&Path),
) -> Result<u64, CreateError> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().into();
    let (store, lost) = (lab.dir.path().join(name), AtomicBool::new(false));
    let relay = async |caller: std::io::Result<TcpStream>| {
        let (mut requests, mut to_caller) = caller.unwrap().into_split();
        let callee = TcpStream::connect(lab.configs[peer].listen.to_string()).await;
        let (mut answers, mut to_callee) = callee.unwrap().into_split();
        let answer = async {
            let mut buffer = [0; 4096];
            while let Ok(len @ 1..) = answers.read(&mut buffer).await {
                if names(leader).contains(&name.into()) && !lost.swap(true, Ordering::Relaxed) {
                    return fault(&store);
                }
                let _ = to_caller.write_all(&buffer[..len]).await;
            }
        };
        tokio::select! {
            _ = tokio::io::copy(&mut requests, &mut to_callee) => {}
            () = answer => {}
        }
    };
    let callers = tokio_stream::wrappers::TcpListenerStream::new(listener);
    let (config, token) = (
        lab.config(name),
        leader.commands().create_token(60).await.unwrap(),
    );
    let joined = tokio::select! {
        () = futures::StreamExt::for_each_concurrent(callers, None, &relay) => unreachable!(),
        joined = create::join(Arc::new(RealDisk), &store, &config, &address, &token) => joined,
    };
    assert!(lost.load(Ordering::Relaxed), "{joined:?}");
    joined
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_succeeds_or_leaves_no_node() {
    let mut lab = Lab::new();
    lab.init();
    let first = lab.start(0).await;
    lab.join(&first).await;
    let second = lab.start(1).await;
    for (peer, good, bad) in [(0, "direct", "bad0"), (1, "forwarded", "bad1")] {
        join_with_lost_answer(&lab, &first, peer, good, |_| ())
            .await
            .unwrap();
        let block_store = |store: &Path| std::fs::create_dir_all(store.join("other")).unwrap();
        let failed = join_with_lost_answer(&lab, &first, peer, bad, block_store).await;
        assert!(matches!(failed, Err(CreateError::NotStored(_))), "{failed:?}");
    }
    assert_eq!(names(&first), ["n0", "n1", "direct", "forwarded"]);
    assert_eq!(first.backend().reader().pending_joins().unwrap(), []);
    second.abort().await;
    first.abort().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_commits_the_remaining_time_of_a_token() {
    let mut lab = Lab::new();
    lab.init();
    let node = lab.start(0).await;
    node.commands().create_token(19).await.unwrap();
    until("a shorter time", async || {
        node.commands()
            .tokens()
            .await
            .unwrap()
            .iter()
            .any(|(_, valid_s)| *valid_s < 19)
    })
    .await;
    node.abort().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_joins_before_the_first_one_has_registered_itself() {
    let mut lab = Lab::new();
    lab.init();
    // The first node stops founding the cluster once it leads.
    let mut store = Store::open(Arc::new(RealDisk), &lab.store(0)).unwrap();
    store.identity.founder = false;
    let listener = store.config.listen.listen().unwrap();
    let first = RunningNode::start(store, listener, environment()).await.unwrap();
    let member = raftstore::raft::Member {
        name: "n0".into(),
        listen: lab.configs[0].listen.to_string(),
    };
    let members = std::collections::BTreeMap::from([(create::FIRST_NODE, member)]);
    first.commands().cluster.raft.initialize(members).await.unwrap();
    let token = first.commands().create_token(60).await.unwrap();
    let why = lab.refused(&lab.config("n1"), &token).await;
    assert!(why.contains("still starting"), "{why}");
    assert!(names(&first).is_empty());
    first.abort().await;
}

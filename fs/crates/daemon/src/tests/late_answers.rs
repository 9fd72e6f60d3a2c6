//! Answers that reach the leader long after the followers gave them, as when the leader's process was stopped.

use std::sync::Arc;
use std::time::Duration;

use bramble_cluster::leader::leadership::system_proposal;
use bramble_data_dir::layout::Store;
use openraft::async_runtime::watch::WatchReceiver as _;
use raftstore::clock::SystemClock;
use raftstore::disk::RealDisk;
use raftstore::meta::Op;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::{Lab, create, environment, sees, until};
use crate::node::RunningNode;

/// A node whose callers reach it through a relay. The relay holds bytes back while their switch is false.
struct RelayedNode {
    node: RunningNode,
    requests: watch::Sender<bool>,
    answers: watch::Sender<bool>,
}

impl RelayedNode {
    async fn start(lab: &Lab, index: usize) -> Self {
        let store = Store::open(Arc::new(RealDisk), &lab.store(index)).unwrap();
        let outer = TcpListener::bind(store.config.listen.to_string()).await.unwrap();
        let inner = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = inner.local_addr().unwrap();
        let ((requests, inward), (answers, outward)) = (watch::channel(true), watch::channel(true));
        tokio::spawn(async move {
            while let Ok((caller, _)) = outer.accept().await
                && let Ok(callee) = TcpStream::connect(address).await
            {
                let (caller, callee) = (caller.into_split(), callee.into_split());
                tokio::spawn(forward(caller.0, callee.1, inward.clone()));
                tokio::spawn(forward(callee.0, caller.1, outward.clone()));
            }
        });
        Self {
            node: RunningNode::start(store, inner, environment()).await.unwrap(),
            requests,
            answers,
        }
    }

    fn last_index(&self) -> Option<u64> {
        let metrics = self.node.commands().cluster.raft.metrics();
        metrics.borrow_watched().last_log_index
    }
}

async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut is_open: watch::Receiver<bool>) {
    let mut bytes = vec![0; 1 << 16];
    while let Ok(len @ 1..) = from.read(&mut bytes).await
        && is_open.wait_for(|is_open| *is_open).await.is_ok()
        && to.write_all(&bytes[..len]).await.is_ok()
    {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_from_before_a_read_do_not_confirm_the_leader() {
    let mut lab = Lab::new();
    lab.init();
    let leader = lab.start(0).await;
    lab.join(&leader).await;
    lab.join(&leader).await;
    let followers = [
        RelayedNode::start(&lab, 1).await,
        RelayedNode::start(&lab, 2).await,
    ];
    until("three voters", async || {
        leader.inspector().status().await.raft.voters == 3
    })
    .await;
    for (follower, name) in followers.iter().zip(["a", "b"]) {
        create(&follower.node, name).await;
    }
    let leadership = leader.leadership();
    until("a read index", async || leadership.read_index().await.is_ok()).await;

    // Both followers take an entry, and then get nothing more. They could elect another leader.
    for follower in &followers {
        follower.answers.send_replace(false);
    }
    let raft = &leader.commands().cluster.raft;
    let before = raft.metrics().borrow_watched().last_log_index;
    let entry = system_proposal(Op::Reap { inodes: vec![] }, &SystemClock);
    raft.client_write_ff(entry, None).await.unwrap();
    for follower in &followers {
        until("the entry", async || follower.last_index() > before).await;
        follower.requests.send_replace(false);
    }

    // The first answer commits the entry. The second arrives while the report of that commit is on its way.
    let (read, ()) = tokio::join!(leadership.read_index(), async {
        for follower in &followers {
            tokio::time::sleep(Duration::from_millis(100)).await;
            follower.answers.send_replace(true);
            until("the commit", async || {
                Some(leader.meta().applied_index()) > before
            })
            .await;
        }
    });
    assert!(
        read.is_err(),
        "no follower has got a request since the read began: {read:?}"
    );

    for follower in &followers {
        follower.requests.send_replace(true);
    }
    create(&leader, "c").await;
    assert!(sees(&followers[0].node, "c").await);
    leader.abort().await;
    for follower in followers {
        follower.node.abort().await;
    }
}

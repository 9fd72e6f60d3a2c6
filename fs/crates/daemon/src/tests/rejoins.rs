//! A node without a usable journal asks the others for a new id.

use std::sync::Arc;

use bramble_cluster::client::peers::Peers;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::system_changes::CHANGE_TIMEOUT;
use bramble_data_dir::tls::Credentials;
use bramble_proto::RejoinRequest;
use raftstore::disk::RealDisk;
use raftstore::meta::FEATURE_LEVEL;

use super::{Lab, until};
use crate::offline::create::join;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_id_can_only_repeat_its_own_rejoin() {
    let mut lab = Lab::new();
    let [first, second, lost] = lab.start_three().await;
    until("the feature level", async || {
        first.meta().reader().feature_level().unwrap() == FEATURE_LEVEL
    })
    .await;
    let peers = Peers::new(Credentials::load(&lost.store().layout).unwrap().client_config());
    let request = RejoinRequest {
        node_id: lost.id(),
        name: "n2".into(),
        reason: String::new(),
    };
    lost.abort().await;
    let peer = &lab.configs[0].listen;
    let rejoin = async || {
        let mut answer = Ok(0);
        until("a final answer", async || {
            answer = peers
                .call_leader(
                    request.node_id,
                    &peer.to_string(),
                    CHANGE_TIMEOUT,
                    request.clone(),
                )
                .await
                .map_err(WireError::from)
                .map(|answer| answer.node_id);
            matches!(answer, Ok(_) | Err(WireError::Removed | WireError::Refused(_)))
        })
        .await;
        answer
    };
    let unanswered = rejoin().await.unwrap();

    // The leader that gets the repeat has not seen the first request.
    for node in [first, second] {
        node.abort().await;
    }
    let (first, second) = tokio::join!(lab.start(0), lab.start(1));
    assert!(rejoin().await.unwrap() > unanswered);

    let token = first.commands().create_token(600).await.unwrap();
    until("the replacement", async || {
        join(Arc::new(RealDisk), &lab.store(3), &lab.config("n2"), peer, &token)
            .await
            .is_ok()
    })
    .await;
    let answer = rejoin().await;
    assert!(matches!(answer, Err(WireError::Removed)), "{answer:?}");
    for node in [lab.start(3).await, first, second] {
        node.abort().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_leader_does_not_wait_for_its_own_socket() {
    let mut lab = Lab::new();
    let [leader, follower, third] = lab.start_three().await;
    let peers = Peers::new(Credentials::load(&leader.store().layout).unwrap().client_config());
    let (node_id, own) = (leader.id(), lab.configs[0].listen.to_string());
    // Without a majority, the follower elects nobody else.
    third.abort().await;
    leader.abort().await;
    let _kept_by_systemd = std::net::TcpListener::bind(&own).unwrap();
    let request = RejoinRequest {
        node_id,
        ..RejoinRequest::default()
    };
    let listen = lab.configs[1].listen.to_string();
    let answer = peers.call_leader(node_id, &listen, CHANGE_TIMEOUT, request).await;
    let error = WireError::from(answer.unwrap_err());
    assert!(matches!(error, WireError::NotLeader(_)), "{error}");
    follower.abort().await;
}

//! A member cannot act for another one.

use bramble_backend::Backend as _;
use bramble_cluster::client::peers::{Lane, Peers};
use bramble_cluster::client::wire::{WireError, decode, encode};
use bramble_cluster::frames::{self, FrameProtocol};
use bramble_cluster::leader::leadership::{Decided, system_proposal};
use bramble_cluster::system_changes::CHANGE_TIMEOUT;
use bramble_data_dir::tls::Credentials;
use bramble_proto::cluster_client::ClusterClient;
use bramble_proto::{AddTemporaryNodeRequest, ProposeRequest, RejoinRequest, RemoveTemporaryNodeRequest};
use futures::StreamExt as _;
use raftstore::clock::SystemClock;
use raftstore::meta::{MetaError, NodeInfo, Op, Proposal, Reply, SessionId};

use super::{Lab, create};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_cannot_act_for_another() {
    let mut lab = Lab::new();
    let [first, caller, other] = lab.start_three().await;
    let credentials = Credentials::load(&caller.store().layout).unwrap();
    let peers =
        Peers::new(credentials.client_config()).with_frames(credentials.frame_client_config().unwrap());
    let nodes = first.meta().reader().nodes().unwrap();
    let (session, record) = (other.backend().session(), nodes[2].clone());
    let propose = async |session, op| -> Result<Reply, MetaError> {
        let proposal = Proposal {
            session,
            seq: 100,
            ..system_proposal(op, &SystemClock)
        };
        let request = ProposeRequest {
            proposal: encode(&proposal).unwrap(),
            ..ProposeRequest::default()
        };
        decode(
            &peers
                .call_leader(caller.id(), &record.listen, CHANGE_TIMEOUT, request)
                .await
                .unwrap()
                .reply,
        )
        .unwrap()
    };
    let answer = propose(session, Op::ReserveInodes { count: 1 }).await;
    assert_eq!(answer, Err(MetaError::SessionExpired(session)));
    for node in &nodes {
        let connection = peers.open_frames(&node.listen, FrameProtocol::Propose).await;
        let (input, mut output) = tokio::io::split(connection.unwrap());
        let mut answers = frames::receive(input).map(frames::answer::<Decided>);
        for op in [Op::ExpireSession { session }, Op::RemoveNode { node: record.id }] {
            frames::send(&mut output, &system_proposal(op, &SystemClock))
                .await
                .unwrap();
            let answer = answers.next().await.unwrap();
            assert!(
                matches!(
                    answer,
                    Ok((_, Err(_))) | Err(WireError::NotLeader(_) | WireError::Malformed(_))
                ),
                "{answer:?}"
            );
        }
    }
    for op in [
        Op::OpenSession { node: record.id },
        Op::ExpireSession { session },
        Op::UpdateNode(NodeInfo {
            name: "taken".into(),
            ..record.clone()
        }),
        Op::UpdateNode(NodeInfo {
            listen: nodes[1].listen.clone(),
            ..record.clone()
        }),
    ] {
        assert!(propose(SessionId::SYSTEM, op.clone()).await.is_err(), "{op:?}");
    }
    propose(SessionId::SYSTEM, Op::UpdateNode(record.clone()))
        .await
        .expect("`bramble node keep` works on any node");

    let temporary = |original| AddTemporaryNodeRequest {
        original,
        reason: String::new(),
    };
    for node in &nodes {
        let mut client = ClusterClient::new(peers.channel(&node.listen, Lane::Urgent).unwrap());
        let node_id = record.id;
        let rejoin = RejoinRequest {
            node_id,
            name: record.name.clone(),
            reason: String::new(),
        };
        for status in [
            client.rejoin(rejoin).await.unwrap_err(),
            client.add_temporary_node(temporary(node_id)).await.unwrap_err(),
            client
                .remove_temporary_node(RemoveTemporaryNodeRequest { node_id })
                .await
                .unwrap_err(),
        ] {
            // After any other refusal, a node whose request an older node has forwarded would give up.
            assert!(matches!(WireError::from(status), WireError::NotLeader(_)));
        }
    }
    create(&other, "unharmed").await;
    assert_eq!(other.backend().session(), session);
    assert_eq!(other.meta().reader().nodes().unwrap(), nodes);

    let own = temporary(caller.id());
    peers
        .call_leader(caller.id(), &record.listen, CHANGE_TIMEOUT, own)
        .await
        .unwrap();
    for node in [first, caller, other] {
        node.abort().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_next_daemon_decides_whether_a_moved_session_has_ended() {
    let mut lab = Lab::new();
    let nodes = lab.start_three().await;
    let leader = nodes.iter().find(|node| node.leads()).unwrap().leadership();
    for (node, is_left) in [(&nodes[1], false), (&nodes[2], true)] {
        let (backend, session) = (node.backend(), node.backend().session());
        if is_left {
            backend.leave_session_to_successor();
        }
        // A session that has moved gets the same answers.
        leader
            .propose_system(Op::ExpireSession { session })
            .await
            .unwrap();
        let call = backend.submit_within(Some(session), Op::ReserveInodes { count: 1 }, bytes::Bytes::new());
        if is_left {
            tokio::time::timeout(std::time::Duration::from_secs(2), call)
                .await
                .unwrap_err();
            assert_eq!(backend.session(), session);
        } else {
            call.await.unwrap_err();
        }
    }
}

//! A node returns after the others have changed much.

use raftstore::clock::Timestamp;
use raftstore::meta::{AttrChange, BatchItem, Data, Source, WriteAt};

use super::*;
use crate::upkeep::absences::REPLAY_CHANGES_MIN;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_missed_many_changes_gets_a_snapshot_and_the_purged_payload() {
    let mut lab = Lab::new();
    let mut nodes = Vec::from(lab.start_three().await);
    nodes.sort_by_key(RunningNode::leads);
    let away = nodes.remove(0);
    let store = away.store().layout.root().to_owned();
    away.stop().await;
    let leader = &nodes[1];
    let ino = create(leader, "file").await;
    let write = Op::Write {
        ino,
        at: WriteAt::Offset(0),
        data: Data::Inline,
        kill_suid_sgid: false,
    };
    leader.backend().submit(write, "payload".into()).await.unwrap();
    let written_at = leader.inspector().status().await.raft.applied_index;

    let change = AttrChange {
        mode: Some(0o600),
        ..AttrChange::default()
    };
    let item = BatchItem {
        time: Timestamp::default(),
        op: Op::SetAttr { ino, change },
    };
    let mut changes = 0;
    while leader.inspector().status().await.raft.first_index <= written_at {
        assert!(changes < 10 * REPLAY_CHANGES_MIN, "the leader keeps its log");
        let items = vec![item.clone(); 1000];
        leader
            .backend()
            .submit(Op::Batch { items }, Bytes::new())
            .await
            .unwrap();
        changes += 1000;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(changes >= REPLAY_CHANGES_MIN);

    let back = start(&store).await;
    assert!(sees(&back, "file").await);
    // The node counts a snapshot shortly after reads can see it.
    until("the node counts a snapshot", async || {
        back.inspector().status().await.raft.snapshots_installed > 0
    })
    .await;
    let extents = back.backend().reader().extents(ino, 0, 7, 1).unwrap();
    let Source::Chunk { id, offset } = extents[0].source else {
        panic!("{extents:?}")
    };
    assert_eq!(back.backend().read_chunk(id, offset, 7).await.unwrap(), "payload");
    nodes.push(back);
    for node in nodes {
        node.stop().await;
    }
}

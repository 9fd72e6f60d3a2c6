//! Temporary nodes, and what they take over from their original nodes.

use super::support::*;
use crate::meta::*;

/// A cluster of two nodes, of which the second one has a session and uses a volume.
struct TwoNodes {
    bench: Bench,
    original: NodeId,
    session: SessionId,
}

impl TwoNodes {
    fn new() -> Self {
        let bench = Bench::new();
        bench.mkvolume("v", ProjectLimits::default());
        let two = Self {
            bench,
            original: 0,
            session: SessionId::SYSTEM,
        };
        let original = two.add("b");
        let session = two.open_session(original);
        two.bench
            .volume(VolumeOp::Hold {
                volume: "v".into(),
                node: original,
                id: "container".into(),
            })
            .unwrap();
        Self {
            original,
            session,
            ..two
        }
    }

    fn system(&self, op: Op) -> Answer {
        self.bench.local.system(op).unwrap().1
    }

    fn add(&self, name: &str) -> NodeId {
        let op = Op::AddNode {
            name: name.into(),
            listen: "10.0.0.2:1".into(),
            token_hash: None,
        };
        self.node(op).id
    }

    fn add_temporary(&self) -> NodeInfo {
        self.node(Op::AddTemporaryNode {
            original: self.original,
        })
    }

    fn node(&self, op: Op) -> NodeInfo {
        match self.system(op) {
            Ok(Reply::Node(node)) => node,
            other => panic!("no node in {other:?}"),
        }
    }

    fn open_session(&self, node: NodeId) -> SessionId {
        match self.system(Op::OpenSession { node }) {
            Ok(Reply::Session(session)) => session,
            other => panic!("no session in {other:?}"),
        }
    }

    /// The node that has the session, and the nodes that use the volume.
    fn users(&self) -> (Option<NodeId>, Vec<NodeId>) {
        let reader = self.bench.reader();
        let session = reader.session(self.session).unwrap();
        let holds = reader.holds("v").unwrap();
        (
            session.map(|session| session.node),
            holds.into_iter().map(|hold| hold.node).collect(),
        )
    }
}

#[test]
fn a_temporary_node_continues_what_its_original_did_and_gives_it_back() {
    let two = TwoNodes::new();
    let temporary = two.add_temporary();
    assert_eq!(temporary.original(), Some("b"));
    assert_eq!(temporary.listen, "10.0.0.2:1");
    assert_eq!(two.users(), (Some(temporary.id), vec![temporary.id]));
    // Its memory was lost, and it starts again.
    let second = two.add_temporary();
    assert!(second.id > temporary.id);
    assert_eq!(two.users(), (Some(second.id), vec![second.id]));
    assert_eq!(two.bench.reader().nodes().unwrap().len(), 3);
    assert_eq!(
        two.system(Op::AddTemporaryNode { original: second.id }),
        refused(Refusal::Invalid)
    );
    assert_eq!(
        two.system(Op::RemoveTemporaryNode { node: two.original }),
        refused(Refusal::Invalid)
    );
    for _ in 0..2 {
        let removed = two.system(Op::RemoveTemporaryNode { node: second.id });
        assert_eq!(removed, Ok(Reply::Done));
        assert_eq!(two.users(), (Some(two.original), vec![two.original]));
    }
    two.bench.check();
}

#[test]
fn a_new_store_under_the_originals_name_gets_the_session() {
    let two = TwoNodes::new();
    let temporary = two.add_temporary();
    let replacement = two.add("b");
    assert_eq!(two.users().0, Some(temporary.id));
    two.system(Op::RemoveTemporaryNode { node: temporary.id })
        .unwrap();
    assert_eq!(two.users().0, Some(replacement));
    two.bench.check();
}

#[test]
fn a_session_ends_if_the_original_has_another_one_or_is_gone() {
    let two = TwoNodes::new();
    let temporary = two.add_temporary();
    let _ = two.open_session(two.original);
    two.system(Op::RemoveTemporaryNode { node: temporary.id })
        .unwrap();
    assert_eq!(two.users().0, None);

    let two = TwoNodes::new();
    let temporary = two.add_temporary();
    two.system(Op::RemoveNode { node: two.original }).unwrap();
    two.system(Op::RemoveTemporaryNode { node: temporary.id })
        .unwrap();
    assert_eq!(two.users(), (None, vec![]));
    two.bench.check();
}

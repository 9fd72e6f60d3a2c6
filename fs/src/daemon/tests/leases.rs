//! Leases between nodes: grants, recalls, and the death of a leader or holder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raftstore::clock::{Clock, SystemClock};
use raftstore::meta::{FEATURE_LEVEL, Ino, Op, ROOT_INO, SessionId};

use super::{Lab, create, show_log, until};
use crate::backend::{Backend, Propose};
use crate::cluster::client::lease_wire::REPORT_ONLY;
use crate::cluster::leader::lease_manager::Hello;
use crate::cluster::leader::session_timer::VALIDITY;
use crate::daemon::node::RunningNode;
use crate::lease::{KeptLease, Lease, LeaseHolder, LeaseLink, LeaseMode, ToLeader};

/// A lease holder that acts only when the test tells it to.
#[derive(Default)]
struct Puppet(Mutex<PuppetState>);

#[derive(Default)]
struct PuppetState {
    session: Option<SessionId>,
    link: Option<LeaseLink>,
    connections: usize,
    held: BTreeMap<Ino, LeaseMode>,
    asked: BTreeMap<u64, Vec<Lease>>,
    /// Log index by request.
    granted: BTreeMap<u64, u64>,
    recalled: Vec<KeptLease>,
    valid: Option<(SessionId, Duration)>,
    over: Vec<SessionId>,
}

impl Puppet {
    fn on(node: &RunningNode) -> Arc<Self> {
        let puppet = Arc::<Self>::default();
        node.mount()
            .lease_holder
            .set(Arc::clone(&puppet) as Arc<dyn LeaseHolder>);
        puppet
    }

    fn state(&self) -> MutexGuard<'_, PuppetState> {
        self.0.lock()
    }

    fn ask(&self, id: u64, leases: &[(Ino, LeaseMode)]) {
        let leases = leases.iter().map(|(ino, mode)| Lease {
            ino: *ino,
            mode: *mode,
        });
        let leases: Vec<Lease> = leases.collect();
        let mut state = self.state();
        state.asked.insert(id, leases.clone());
        if let Some(link) = &state.link {
            link.send(ToLeader::Acquire { id, leases });
        }
    }

    /// Returns the recalled leases.
    fn obey(&self) {
        let mut state = self.state();
        let leases = std::mem::take(&mut state.recalled);
        for (ino, kept) in &leases {
            match kept {
                Some(mode) => drop(state.held.insert(*ino, *mode)),
                None => drop(state.held.remove(ino)),
            }
        }
        if let Some(link) = &state.link {
            link.send(ToLeader::Release { leases });
        }
    }

    async fn granted(&self, id: u64) -> u64 {
        until("a grant", async || self.state().granted.contains_key(&id)).await;
        self.state().granted[&id]
    }

    async fn recalled(&self) -> Vec<KeptLease> {
        until("a recall", async || !self.state().recalled.is_empty()).await;
        self.state().recalled.clone()
    }
}

impl LeaseHolder for Puppet {
    fn connected(&self, session: SessionId, link: LeaseLink) -> Vec<Lease> {
        let mut state = self.state();
        for (id, leases) in &state.asked {
            link.send(ToLeader::Acquire {
                id: *id,
                leases: leases.clone(),
            });
        }
        state.connections += 1;
        state.recalled.clear();
        (state.session, state.link) = (Some(session), Some(link));
        let held = state.held.iter();
        held.map(|(ino, mode)| Lease {
            ino: *ino,
            mode: *mode,
        })
        .collect()
    }

    fn refused(&self, inodes: Vec<Ino>) {
        panic!("refused: {inodes:?}");
    }

    fn granted(&self, id: u64, log_index: u64) {
        let mut state = self.state();
        for lease in state.asked.remove(&id).expect("nobody asked") {
            state.held.insert(lease.ino, lease.mode);
        }
        state.granted.insert(id, log_index);
    }

    fn recalled(&self, leases: Vec<KeptLease>) {
        self.state().recalled.extend(leases);
    }

    fn valid_until(&self, session: SessionId, at: Duration) {
        self.state().valid = Some((session, at));
    }

    fn session_over(&self, session: SessionId) {
        let mut state = self.state();
        state.held.clear();
        state.over.push(session);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alone_leases_to_itself_until_its_session_is_over() {
    show_log();
    let mut lab = Lab::new();
    lab.init();
    let node = lab.start(0).await;
    let puppet = Puppet::on(&node);
    until("a link", async || puppet.state().connections == 1).await;
    puppet.ask(1, &[(7, LeaseMode::Exclusive), (8, LeaseMode::Shared)]);
    assert!(puppet.granted(1).await > 0);
    let link = puppet.state().link.clone().unwrap();
    assert!(link.send(ToLeader::Claim { inodes: vec![99] }));
    until("validity", async || puppet.state().valid.is_some()).await;
    let (session, at) = puppet.state().valid.unwrap();
    assert_eq!(Some(session), puppet.state().session);
    assert!(at <= SystemClock.monotonic() + VALIDITY);
    until("it is renewed", async || {
        puppet.state().valid.is_some_and(|(_, later)| later > at)
    })
    .await;

    let _ = node
        .backend()
        .submit(Op::ExpireSession { session }, Bytes::new())
        .await;
    until("the end of the session", async || {
        puppet.state().over == [session]
    })
    .await;
    until("another session", async || {
        puppet.state().session.is_some_and(|now| now != session) && puppet.state().connections >= 2
    })
    .await;
    assert!(!link.send(ToLeader::Claim { inodes: vec![100] }));
    puppet.ask(2, &[(7, LeaseMode::Exclusive)]);
    puppet.granted(2).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_pass_between_nodes_and_outlive_leaders_but_not_sessions() {
    show_log();
    let mut lab = Lab::new();
    let mut nodes = Vec::from(lab.start_three().await);
    let mut puppets: Vec<_> = nodes.iter().map(Puppet::on).collect();
    for puppet in &puppets {
        until("a link", async || puppet.state().connections > 0).await;
    }

    // A node gets a lease only after its holder has returned it. It then sees what the holder did before.
    puppets[1].ask(1, &[(7, LeaseMode::Exclusive), (8, LeaseMode::Shared)]);
    puppets[1].granted(1).await;
    puppets[2].ask(1, &[(7, LeaseMode::Shared), (8, LeaseMode::Shared)]);
    let keep = Some(LeaseMode::Shared);
    assert_eq!(puppets[1].recalled().await, [(7, keep)]);
    create(&nodes[1], "before").await;
    assert!(puppets[2].state().granted.is_empty());
    puppets[1].obey();
    let index = puppets[2].granted(1).await;
    let mut applied = nodes[2].meta().applied();
    applied.wait_for(|applied| *applied >= index).await.unwrap();
    let reader = nodes[2].backend().reader();
    assert!(reader.lookup(ROOT_INO, b"before").unwrap().is_some());

    // The leader dies, holding leases.
    let leader = nodes.iter().position(RunningNode::leads).expect("one leads");
    puppets[leader].ask(2, &[(9, LeaseMode::Exclusive)]);
    puppets[leader].granted(2).await;
    let (dead, lost) = (nodes.remove(leader), puppets.remove(leader));
    let session = lost.state().session.unwrap();
    let before: Vec<usize> = puppets.iter().map(|puppet| puppet.state().connections).collect();
    dead.abort().await;
    // Nothing is granted before the dead node's session has ended, not even what nobody holds.
    puppets[0].ask(10, &[(9, LeaseMode::Exclusive)]);
    puppets[1].ask(10, &[(1000, LeaseMode::Exclusive)]);
    for (node, puppet) in nodes.iter().zip(&puppets) {
        let index = puppet.granted(10).await;
        // The node refuses connections, but a firewall would do the same for one that still uses its leases.
        assert!(
            lost.state()
                .valid
                .is_none_or(|(_, until)| until < SystemClock.monotonic())
        );
        let mut applied = node.meta().applied();
        applied.wait_for(|applied| *applied >= index).await.unwrap();
        assert_eq!(node.backend().reader().session(session).unwrap(), None);
    }
    for (puppet, before) in puppets.iter().zip(before) {
        assert!(
            puppet.state().connections > before,
            "the new leader was told by all"
        );
    }
    // The other nodes still hold their leases.
    let other = puppets[1].state().held.clone();
    assert!(!other.is_empty());
    let wanted: Vec<_> = other.keys().map(|ino| (*ino, LeaseMode::Exclusive)).collect();
    puppets[0].ask(11, &wanted);
    let recalled: BTreeMap<_, _> = puppets[1].recalled().await.into_iter().collect();
    assert!(recalled.keys().eq(other.keys()) && recalled.values().all(Option::is_none));
    puppets[1].obey();
    puppets[0].granted(11).await;
    assert!(lost.state().over.is_empty() && puppets.iter().all(|puppet| puppet.state().over.is_empty()));
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_starting_node_reports_leases_and_only_a_mounted_one_its_level() {
    let mut lab = Lab::new();
    lab.init();
    let node = lab.start(0).await;
    let puppet = Puppet::on(&node);
    puppet.ask(1, &[(7, LeaseMode::Exclusive)]);
    puppet.granted(1).await;
    until("a keep-alive", async || puppet.state().valid.is_some()).await;
    let late = Hello {
        session: node.backend().session(),
        held: Vec::new(),
        log_index: REPORT_ONLY,
    };
    let (orders, _received) = tokio::sync::mpsc::channel(1);
    let taken = node.leadership().leases().hello(node.id(), true, late, orders);
    assert!(taken.is_err(), "a late report has freed a lease that is in use");

    let level = || node.leadership().liveness().common_feature_level([node.id()]);
    assert_eq!(level(), 0);
    node.mount().set_mounted(true);
    until("the feature level", async || level() == FEATURE_LEVEL).await;
    node.stop().await;
}

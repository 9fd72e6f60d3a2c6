//! Leases between nodes: grants, recalls, and the death of a leader or holder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::lease::{KeptLease, Lease, LeaseHolder, LeaseKey, LeaseLink, LeaseMode, ToLeader};
use bramble_backend::{Backend, Propose};
use bramble_base::timing::LEASE_VALIDITY;
use bramble_cluster::client::lease_wire::REPORT_ONLY;
use bramble_cluster::client::peers::Lane;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::leader::lease_manager::{Hello, HelloSender};
use bramble_cluster::leader::renewal_ban::RenewalBan;
use bramble_proto::cluster_client::ClusterClient;
use bramble_proto::{RejoinRequest, RemoveNodeRequest};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raftstore::clock::{Clock, Moment, SystemClock};
use raftstore::meta::{FEATURE_LEVEL, Ino, Op, ROOT_INO, SessionId};

use super::{Lab, create, show_log, until};
use crate::node::RunningNode;

/// A lease holder that acts only when the test tells it to.
#[derive(Default)]
struct Puppet(Mutex<PuppetState>);

#[derive(Default)]
struct PuppetState {
    session: Option<SessionId>,
    link: Option<LeaseLink>,
    connections: usize,
    held: BTreeMap<LeaseKey, LeaseMode>,
    asked: BTreeMap<u64, Vec<Lease>>,
    /// Log index by request.
    granted: BTreeMap<u64, u64>,
    recalled: Vec<KeptLease>,
    valid: Option<(SessionId, Moment)>,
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
        let leases = leases.iter().map(|(ino, mode)| Lease::of_inode(*ino, *mode));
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
        for (key, kept) in &leases {
            match kept {
                Some(mode) => drop(state.held.insert(*key, *mode)),
                None => drop(state.held.remove(key)),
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
        held.map(|(key, mode)| Lease {
            key: *key,
            mode: *mode,
        })
        .collect()
    }

    fn refused(&self, keys: Vec<LeaseKey>) {
        panic!("refused: {keys:?}");
    }

    fn granted(&self, id: u64, log_index: u64) {
        let mut state = self.state();
        for lease in state.asked.remove(&id).expect("nobody asked") {
            state.held.insert(lease.key, lease.mode);
        }
        state.granted.insert(id, log_index);
    }

    fn recalled(&self, leases: Vec<KeptLease>) {
        self.state().recalled.extend(leases);
    }

    fn valid_until(&self, session: SessionId, at: Moment) {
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
    assert!(at <= SystemClock.monotonic() + LEASE_VALIDITY);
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
    assert_eq!(puppets[1].recalled().await, [(LeaseKey::of_inode(7), keep)]);
    create(&nodes[1], "before").await;
    assert!(puppets[2].state().granted.is_empty());
    puppets[1].obey();
    let index = puppets[2].granted(1).await;
    let mut applied = nodes[2].meta().applied();
    applied.wait_for(|applied| *applied >= index).await.unwrap();
    let reader = nodes[2].backend().reader();
    assert!(reader.lookup(ROOT_INO, b"before").unwrap().is_some());
    drop(reader);

    // The leader dies, holding leases.
    let leader = nodes.iter().position(RunningNode::leads).expect("one leads");
    puppets[leader].ask(2, &[(9, LeaseMode::Exclusive)]);
    puppets[leader].granted(2).await;
    let (dead, lost) = (nodes.remove(leader), puppets.remove(leader));
    let session = lost.state().session.unwrap();
    let before: Vec<usize> = puppets.iter().map(|puppet| puppet.state().connections).collect();
    dead.abort().await;
    // Nothing is granted before the dead node's session is suspended, not even what nobody holds.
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
        let suspension = node.backend().reader().suspension(session).unwrap();
        assert!(suspension.is_some_and(raftstore::meta::Suspension::is_bypassed));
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
    let wanted: Vec<_> = other
        .keys()
        .map(|key| (key.ino().unwrap(), LeaseMode::Exclusive))
        .collect();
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
    let sender = HelloSender {
        node: node.id(),
        is_starting: true,
        can_commit: true,
    };
    let taken = node.leadership().leases().hello(sender, late, orders);
    assert!(taken.is_err(), "a late report has freed a lease that is in use");

    let level = || node.leadership().liveness().common_feature_level([node.id()]);
    assert_eq!(level(), 0);
    node.mount().set_mounted(true);
    until("the feature level", async || level() == FEATURE_LEVEL).await;
    node.stop().await;
}

/// Three nodes with their puppets. The leader is the first.
async fn three_holders(lab: &mut Lab) -> ([RunningNode; 3], [Arc<Puppet>; 3]) {
    let mut nodes = lab.start_three().await;
    nodes.sort_by_key(|node| !node.leads());
    let puppets = nodes.each_ref().map(Puppet::on);
    for puppet in &puppets {
        until("validity", async || puppet.state().valid.is_some()).await;
        until("the link", async || puppet.state().session.is_some()).await;
    }
    (nodes, puppets)
}

/// Removes the running node number `removed`, while the last node waits for its lease.
async fn remove_holder(removed: usize) {
    show_log();
    let mut lab = Lab::new();
    let (nodes, puppets) = three_holders(&mut lab).await;
    let (holder, waiter) = (&puppets[removed], &puppets[2]);
    holder.ask(1, &[(7, LeaseMode::Shared)]);
    holder.granted(1).await;
    // The holder ignores the recall, as it does if the message is slow.
    waiter.ask(1, &[(7, LeaseMode::Exclusive)]);
    holder.recalled().await;
    let request = RemoveNodeRequest {
        node: nodes[removed].id().to_string(),
        force: true,
    };
    let granted_at = async {
        waiter.granted(1).await;
        SystemClock.monotonic()
    };
    // On a slow machine, the leader refuses while another node seems to be silent, and an election cancels the removal.
    let removal = until("the removal", async || {
        let answer = nodes[2].commands().remove_node(request.clone()).await;
        answer
            .inspect_err(|error| eprintln!("the removal has failed: {error}"))
            .is_ok()
    });
    let ((), granted_at) = tokio::join!(removal, granted_at);
    let (_, valid_until) = holder.state().valid.unwrap();
    assert!(
        valid_until < granted_at,
        "the removed node may use its lease for {:?} after the grant",
        valid_until.since(granted_at)
    );
    until("a leader that stays", async || {
        (0..3).any(|index| index != removed && nodes[index].leads())
    })
    .await;
    waiter.ask(2, &[(8, LeaseMode::Exclusive)]);
    waiter.granted(2).await;
    for node in nodes {
        node.abort().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leases_of_a_removed_follower_are_invalid_before_others_get_them() {
    remove_holder(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leases_of_a_removed_leader_are_invalid_before_others_get_them() {
    remove_holder(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_election_cancels_a_removal_that_has_waited_for_leases() {
    show_log();
    let mut lab = Lab::new();
    let (nodes, puppets) = three_holders(&mut lab).await;
    let (leader, node) = (&nodes[0].commands().cluster, nodes[2].id());
    let session = puppets[2].state().session;
    let is_valid = || puppets[2].state().valid.unwrap().1 > SystemClock.monotonic();
    let ban = RenewalBan::impose(&leader.leadership, &leader.meta, vec![node])
        .await
        .unwrap();
    assert!(!is_valid());

    // Another leader extends the leases, and then the first one leads again.
    for (from, to) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
        until("the next leader", async || {
            let trigger = from.commands().cluster.raft.trigger();
            trigger.transfer_leader(to.id()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(500)).await;
            to.leadership().check_leader().is_ok()
        })
        .await;
        if to.id() != leader.id {
            until("new validity", async || is_valid()).await;
        }
    }
    let refused = ban.commit(Op::RemoveNode { node }).await;
    assert!(matches!(refused, Err(WireError::NotNow(_))), "{refused:?}");

    let later = SystemClock.monotonic() + LEASE_VALIDITY;
    until("a keep-alive after the ban", async || {
        puppets[2].state().valid.unwrap().1 > later
    })
    .await;
    assert_eq!(puppets[2].state().session, session);
    assert_eq!(leader.meta.reader().nodes().unwrap().len(), 3);
    for node in nodes {
        node.abort().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leases_of_a_node_are_invalid_before_it_gets_a_new_id() {
    show_log();
    let mut lab = Lab::new();
    let (nodes, puppets) = three_holders(&mut lab).await;
    let (leader, old) = (nodes[0].id(), &nodes[1]);
    let cluster = &old.commands().cluster;
    let listen = cluster.directory.listen(leader).unwrap();
    let mut client = ClusterClient::new(cluster.peers.channel(&listen, Lane::Urgent).unwrap());
    let request = RejoinRequest {
        node_id: old.id(),
        name: old.store().config.name.clone(),
        reason: String::new(),
    };
    until("a new id", async || client.rejoin(request.clone()).await.is_ok()).await;
    let reader = nodes[0].meta().reader();
    let (session, valid_until) = puppets[1].state().valid.unwrap();
    assert_eq!(reader.session(session).unwrap(), None);
    assert!(valid_until < SystemClock.monotonic());
    drop(reader);
    for node in nodes {
        node.abort().await;
    }
}

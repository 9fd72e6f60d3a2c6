//! Single cases, and a simulation with nodes that act at random.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raftstore::invariants::Invariants as _;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::lease::inode_key;

const A: SessionId = SessionId(1);
const B: SessionId = SessionId(2);
const C: SessionId = SessionId(3);

fn shared(ino: Ino) -> Lease {
    let mode = LeaseMode::Shared;
    Lease::of_inode(ino, mode)
}

fn exclusive(ino: Ino) -> Lease {
    let mode = LeaseMode::Exclusive;
    Lease::of_inode(ino, mode)
}

fn table() -> LeaseTable {
    let mut table = LeaseTable::begin([]);
    for session in [A, B, C] {
        table.hello(session, []);
    }
    table
}

fn grant(session: SessionId, id: u64) -> LeaseOrder {
    LeaseOrder::Grant { session, id }
}

fn recall(session: SessionId, ino: Ino, keep: Option<LeaseMode>) -> LeaseOrder {
    recall_key(session, inode_key(ino), keep)
}

fn recall_key(session: SessionId, key: LeaseKey, keep: Option<LeaseMode>) -> LeaseOrder {
    let leases = vec![(key, keep)];
    LeaseOrder::Recall { session, leases }
}

#[test]
fn readers_share_and_a_writer_waits_for_them() {
    let mut table = table();
    table.acquire(A, 1, &[shared(7)]).unwrap();
    table.acquire(B, 1, &[shared(7)]).unwrap();
    assert_eq!(table.take_orders(), [grant(A, 1), grant(B, 1)]);
    table.acquire(C, 1, &[exclusive(7)]).unwrap();
    assert_eq!(table.take_orders(), [recall(A, 7, None), recall(B, 7, None)]);
    // A later request waits behind the writer, even if it is compatible with the present leases.
    table.acquire(A, 2, &[shared(7)]).unwrap();
    table.release(A, &[(inode_key(7), None)], 1);
    assert_eq!(table.take_orders(), []);
    table.release(B, &[(inode_key(7), None)], 1);
    let keep = Some(LeaseMode::Shared);
    assert_eq!(table.take_orders(), [grant(C, 1), recall(C, 7, keep)]);
    table.release(C, &[(inode_key(7), keep)], 1);
    assert_eq!(table.take_orders(), [grant(A, 2)]);
}

#[test]
fn a_request_is_granted_as_a_whole_and_the_oldest_first() {
    let mut table = table();
    table.acquire(A, 1, &[exclusive(1)]).unwrap();
    table.acquire(B, 1, &[exclusive(1), exclusive(2)]).unwrap();
    // 2 is free, but an earlier request waits for it.
    table.acquire(C, 1, &[exclusive(2)]).unwrap();
    assert_eq!(table.take_orders(), [grant(A, 1), recall(A, 1, None)]);
    table.release(A, &[(inode_key(1), None)], 1);
    assert_eq!(table.take_orders(), [grant(B, 1), recall(B, 2, None)]);
    table.release(B, &[(inode_key(2), None)], 1);
    assert_eq!(table.take_orders(), [grant(C, 1)]);
}

#[test]
fn two_readers_that_both_want_to_write_do_not_block_each_other() {
    let mut table = table();
    table.acquire(A, 1, &[shared(1)]).unwrap();
    table.acquire(B, 1, &[shared(1)]).unwrap();
    table.acquire(A, 2, &[exclusive(1)]).unwrap();
    table.acquire(B, 2, &[exclusive(1)]).unwrap();
    let orders = table.take_orders();
    assert_eq!(
        orders,
        [grant(A, 1), grant(B, 1), recall(B, 1, None), recall(A, 1, None)]
    );
    table.release(B, &[(inode_key(1), None)], 1);
    // The recall was about A's shared lease, so A's answer to it is ignored.
    assert_eq!(table.take_orders(), [grant(A, 2), recall(A, 1, None)]);
    table.release(A, &[(inode_key(1), None)], 1);
    assert_eq!(table.take_orders(), []);
    table.release(A, &[(inode_key(1), None)], 2);
    assert_eq!(table.take_orders(), [grant(B, 2)]);
}

#[test]
fn a_session_that_is_over_or_cut_off_stands_in_nobodys_way() {
    let mut table = table();
    table.acquire(A, 1, &[exclusive(1)]).unwrap();
    table.acquire(B, 1, &[exclusive(1)]).unwrap();
    table.acquire(C, 1, &[shared(1)]).unwrap();
    let _ = table.take_orders();
    // Its requests end with the link, but it keeps its leases.
    table.link_down(B);
    table.link_down(A);
    assert_eq!(table.take_orders(), []);
    table.session_over(A);
    assert_eq!(table.take_orders(), [grant(C, 1)]);
    table.acquire(A, 2, &[shared(1)]).unwrap();
    assert_eq!(
        table.take_orders(),
        [],
        "a session that has not said hello is not heard"
    );
}

#[test]
fn a_new_leader_waits_for_all_sessions_to_say_what_they_hold() {
    let mut table = LeaseTable::begin([A, B]);
    table.hello(A, [exclusive(1)]);
    table.acquire(A, 1, &[shared(2)]).unwrap();
    table.hello(C, []);
    table.acquire(C, 1, &[shared(1)]).unwrap();
    table.claim(C, &[9]);
    assert_eq!(table.take_orders(), []);
    assert_eq!(table.awaited(), &BTreeSet::from([B]));
    table.hello(B, [shared(2), shared(1), exclusive(9)]);
    let refuse = LeaseOrder::Refuse {
        session: B,
        keys: vec![inode_key(1), inode_key(9)],
    };
    let keep = Some(LeaseMode::Shared);
    assert_eq!(table.take_orders(), [refuse, grant(A, 1), recall(A, 1, keep)]);
    // A session that has ended is not awaited.
    let mut table = LeaseTable::begin([A, B]);
    table.hello(A, []);
    table.acquire(A, 1, &[exclusive(2)]).unwrap();
    table.session_over(B);
    assert_eq!(table.take_orders(), [grant(A, 1)]);
}

#[test]
fn hello_replaces_what_was_known() {
    let mut table = table();
    table.acquire(A, 1, &[exclusive(1), exclusive(2)]).unwrap();
    table.acquire(B, 1, &[exclusive(1)]).unwrap();
    table.acquire(C, 1, &[exclusive(2)]).unwrap();
    let _ = table.take_orders();
    // The grant was lost with the link for 1; 2 is still held, and the recall was lost.
    table.hello(A, [exclusive(2)]);
    assert_eq!(table.take_orders(), [grant(B, 1), recall(A, 2, None)]);
}

#[test]
fn claims_are_held_from_birth() {
    let mut table = table();
    table.claim(A, &[5, 6]);
    table.acquire(B, 1, &[shared(5)]).unwrap();
    assert_eq!(table.take_orders(), [recall(A, 5, Some(LeaseMode::Shared))]);
    table.release(A, &[(inode_key(5), None)], 0);
    assert_eq!(table.take_orders(), [grant(B, 1)]);
    table.claim(A, &[5]);
    let refuse = LeaseOrder::Refuse {
        session: A,
        keys: vec![inode_key(5)],
    };
    assert_eq!(table.take_orders(), [refuse]);
}

#[test]
fn a_range_is_granted_if_nobody_is_in_the_way() {
    let range = inode_key(1).range();
    let mut table = table();
    table.acquire(A, 1, &[exclusive(1)]).unwrap();
    assert_eq!(table.take_orders(), [grant(A, 1)]);
    // Nobody waits for a range, and nothing is recalled for it.
    table.try_range(B, 1, range).unwrap();
    assert_eq!(table.take_orders(), []);
    // A session's own leases are not in its way.
    table.try_range(A, 2, range).unwrap();
    assert_eq!(table.take_orders(), [grant(A, 2)]);
    table.release(A, &[(inode_key(1), Some(LeaseMode::Shared))], 2);
    table.try_range(B, 2, range).unwrap();
    // Shared leases are not in the way.
    table.acquire(C, 1, &[shared(1), shared(5000)]).unwrap();
    assert_eq!(table.take_orders(), [grant(B, 2), grant(C, 1)]);
    // A writer waits for all sessions that may show the inode, including holders of its range.
    table.acquire(C, 2, &[exclusive(1)]).unwrap();
    let recalls =
        [(A, inode_key(1)), (A, range), (B, range)].map(|(session, key)| recall_key(session, key, None));
    let mut orders = table.take_orders();
    orders.sort_by_key(|order| format!("{order:?}"));
    assert_eq!(
        orders,
        [
            LeaseOrder::Recall {
                session: A,
                leases: vec![(inode_key(1), None), (range, None)]
            },
            recalls[2].clone()
        ]
    );
    // A request waits for an inode, so its range is not granted.
    table.release(A, &[(inode_key(1), None), (range, None)], 2);
    table.try_range(A, 3, range).unwrap();
    assert_eq!(table.take_orders(), []);
    table.release(B, &[(range, None)], 1);
    assert_eq!(table.take_orders(), [grant(C, 2)]);
    // Another range is not affected.
    table.try_range(A, 4, inode_key(5000).range()).unwrap();
    assert_eq!(table.take_orders(), [grant(A, 4)]);
    assert_eq!(table.try_range(A, 5, inode_key(1)), Err(Overrun::Range));
    let whole = Lease {
        key: range,
        mode: LeaseMode::Shared,
    };
    assert_eq!(table.acquire(A, 6, &[whole]), Err(Overrun::Range));
}

#[test]
fn who_holds_a_range_hears_of_what_is_made_in_it_before_it_can_see_it() {
    const DIRECTORY: Ino = 9000;
    let range = inode_key(1).range();
    let mut table = table();
    table.acquire(A, 1, &[exclusive(DIRECTORY)]).unwrap();
    table.try_range(B, 1, range).unwrap();
    table.acquire(B, 2, &[shared(DIRECTORY)]).unwrap();
    let keep = Some(LeaseMode::Shared);
    assert_eq!(
        table.take_orders(),
        [grant(A, 1), grant(B, 1), recall(A, DIRECTORY, keep)]
    );
    // A holder claims the inodes that it has created before other nodes can see their names.
    table.claim(A, &[7, 8]);
    table.release(A, &[(inode_key(DIRECTORY), keep)], 1);
    assert_eq!(table.take_orders(), [recall_key(B, range, None), grant(B, 2)]);
    // B may read the other inodes of the range until it has released it.
    table.acquire(C, 1, &[exclusive(1)]).unwrap();
    assert_eq!(table.take_orders(), []);
    table.release(B, &[(range, None)], 2);
    assert_eq!(table.take_orders(), [grant(C, 1)]);

    // The same happens if both report their leases to a new leader.
    for first in [A, B] {
        let mut table = LeaseTable::begin([A, B]);
        let held = |session| match session {
            A => exclusive(7),
            _ => Lease {
                key: range,
                mode: LeaseMode::Shared,
            },
        };
        let second = if first == A { B } else { A };
        table.hello(first, [held(first)]);
        table.hello(second, [held(second)]);
        table.acquire(C, 1, &[exclusive(1)]).unwrap();
        assert_eq!(table.take_orders(), [recall_key(B, range, None)]);
    }
}

#[test]
fn bounds_hold() {
    let mut table = table();
    let many: Vec<Lease> = (0..=REQUEST_LEASES_MAX as u64).map(shared).collect();
    assert_eq!(table.acquire(A, 1, &many), Err(Overrun::Leases));
    table.acquire(A, 0, &[exclusive(1)]).unwrap();
    for id in 0..SESSION_REQUESTS_MAX as u64 {
        table.acquire(B, id, &[shared(1)]).unwrap();
        table.acquire(B, id, &[shared(1)]).unwrap();
    }
    assert_eq!(table.acquire(B, 1 << 20, &[shared(1)]), Err(Overrun::Requests));
    assert_eq!(table.requests.len(), SESSION_REQUESTS_MAX);

    // Leases beyond the limit are recalled, each one once and the oldest first.
    let mut table = LeaseTable::bounded([], 3);
    table.hello(A, [shared(1), shared(2)]);
    table.acquire(A, 1, &[shared(3), shared(4)]).unwrap();
    assert_eq!(table.take_orders(), [grant(A, 1), recall(A, 1, None)]);
    table.claim(A, &[5]);
    assert_eq!(table.take_orders(), [recall(A, 2, None)]);
    table.release(A, &[(inode_key(1), None), (inode_key(2), None)], 1);
    table.claim(A, &[5]);
    assert_eq!(table.take_orders(), []);
    table.session_over(A);
    assert!(
        table.entries.is_empty(),
        "a session that is over leaves nothing behind"
    );
}

/// The range that contains all inodes of the simulation.
const RANGE: LeaseKey = inode_key(0).range();
/// Nodes create inodes with higher numbers.
const MADE_MIN: Ino = 100;

/// A message to the leader.
#[derive(Debug)]
enum HolderMessage {
    Hello(Vec<Lease>),
    Acquire(u64, Vec<Lease>),
    TryRange(u64),
    Release(Vec<KeptLease>, u64),
    Claim(Ino),
}

/// A node with a connection in each direction, on which messages are delayed.
#[derive(Default)]
struct SimulatedNode {
    session: u64,
    held: BTreeMap<LeaseKey, LeaseMode>,
    waiting: BTreeMap<u64, Vec<Lease>>,
    /// Id of the last request for the range.
    tried: u64,
    next_id: u64,
    seen: u64,
    /// Recalls that the node has not answered yet.
    recalled: Vec<KeptLease>,
    up: VecDeque<HolderMessage>,
    down: VecDeque<LeaseOrder>,
}

impl SimulatedNode {
    fn id(&self) -> SessionId {
        SessionId(self.session)
    }

    fn give_up(&mut self, key: LeaseKey, kept: Option<LeaseMode>) {
        match (self.held.get(&key).copied(), kept) {
            (Some(mode), Some(kept)) => drop(self.held.insert(key, mode.min(kept))),
            _ => drop(self.held.remove(&key)),
        }
        self.up
            .push_back(HolderMessage::Release(vec![(key, kept)], self.seen));
    }

    fn connect(&mut self) {
        (self.up, self.down) = (VecDeque::new(), VecDeque::new());
        (self.seen, self.recalled) = (0, Vec::new());
        let held = self.held.iter();
        self.up.push_back(HolderMessage::Hello(
            held.map(|(key, mode)| Lease {
                key: *key,
                mode: *mode,
            })
            .collect(),
        ));
        for (id, leases) in &self.waiting {
            self.up.push_back(HolderMessage::Acquire(*id, leases.clone()));
        }
    }

    fn deliver(&mut self, order: LeaseOrder) {
        match order {
            LeaseOrder::Grant { id, .. } if !self.waiting.contains_key(&id) => {
                if id == self.tried {
                    self.held.insert(RANGE, LeaseMode::Shared);
                }
                self.seen += 1;
            }
            LeaseOrder::Grant { id, .. } => {
                for lease in self.waiting.remove(&id).unwrap() {
                    let mode = self.held.entry(lease.key).or_insert(lease.mode);
                    *mode = lease.mode.max(*mode);
                }
                self.seen += 1;
            }
            LeaseOrder::Recall { leases, .. } => self.recalled.extend(leases),
            LeaseOrder::Refuse { keys, .. } => panic!("refused {keys:?}"),
        }
    }
}

struct Simulation {
    rng: StdRng,
    table: LeaseTable,
    nodes: Vec<SimulatedNode>,
    next_session: u64,
    next_ino: Ino,
    granted: usize,
    /// How many of these grants were for the range.
    ranges: usize,
    /// Nodes seldom want exclusive leases.
    calm: bool,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let (mut table, mut nodes) = (LeaseTable::bounded([], 6), Vec::new());
        for session in 0..3 {
            table.hello(SessionId(session), []);
            nodes.push(SimulatedNode {
                session,
                ..SimulatedNode::default()
            });
        }
        let rng = StdRng::seed_from_u64(seed);
        Self {
            rng,
            table,
            nodes,
            next_session: 3,
            next_ino: MADE_MIN,
            granted: 0,
            ranges: 0,
            calm: false,
        }
    }

    /// Follows each change of the table.
    fn route(&mut self) {
        self.table.check().unwrap();
        for order in self.table.take_orders() {
            let (LeaseOrder::Grant { session, .. }
            | LeaseOrder::Recall { session, .. }
            | LeaseOrder::Refuse { session, .. }) = &order;
            let node = self.nodes.iter_mut().find(|node| node.id() == *session);
            // Messages on a closed link are lost. A node with a new link sends its hello first.
            if let Some(node) = node.filter(|node| !matches!(node.up.front(), Some(HolderMessage::Hello(_))))
            {
                node.down.push_back(order);
            }
        }
    }

    /// The leader receives one message of a node.
    fn hear(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let session = node.id();
        match node.up.pop_front() {
            None => return,
            Some(HolderMessage::Hello(held)) => self.table.hello(session, held),
            Some(HolderMessage::Acquire(id, leases)) => self.table.acquire(session, id, &leases).unwrap(),
            Some(HolderMessage::TryRange(id)) => self.table.try_range(session, id, RANGE).unwrap(),
            Some(HolderMessage::Release(leases, seen)) => self.table.release(session, &leases, seen),
            Some(HolderMessage::Claim(ino)) => self.table.claim(session, &[ino]),
        }
        self.route();
    }

    fn receive(&mut self, at: usize) {
        if let Some(order) = self.nodes[at].down.pop_front() {
            self.granted += usize::from(matches!(order, LeaseOrder::Grant { .. }));
            let had = self.nodes[at].held.contains_key(&RANGE);
            self.nodes[at].deliver(order);
            self.ranges += usize::from(!had && self.nodes[at].held.contains_key(&RANGE));
        }
    }

    fn answer_recall(&mut self, at: usize) {
        if !self.nodes[at].recalled.is_empty() {
            let (key, kept) = self.nodes[at].recalled.remove(0);
            self.nodes[at].give_up(key, kept);
        }
    }

    fn step(&mut self) {
        let at = self.rng.random_range(0..self.nodes.len());
        match self.rng.random_range(0..100) {
            0..25 => self.hear(at),
            25..50 => self.receive(at),
            50..70 => self.answer_recall(at),
            70..85 => {
                let count = self.rng.random_range(0..3);
                let writes = if self.calm { 0.05 } else { 0.5 };
                let any = |rng: &mut StdRng| {
                    let ino = rng.random_range(0..5);
                    if rng.random_bool(writes) {
                        exclusive(ino)
                    } else {
                        shared(ino)
                    }
                };
                let leases: Vec<Lease> = (0..count).map(|_| any(&mut self.rng)).collect();
                let node = &mut self.nodes[at];
                node.next_id += 1;
                node.waiting.insert(node.next_id, leases.clone());
                node.up.push_back(HolderMessage::Acquire(node.next_id, leases));
            }
            85..88 => {
                let node = &mut self.nodes[at];
                node.next_id += 1;
                node.tried = node.next_id;
                node.up.push_back(HolderMessage::TryRange(node.next_id));
            }
            88..92 => {
                let (which, shares) = (self.rng.random_range(0..8), self.rng.random());
                let node = &mut self.nodes[at];
                if let Some(key) = node.held.keys().nth(which).copied() {
                    node.give_up(key, if shares { Some(LeaseMode::Shared) } else { None });
                }
            }
            92..95 if !self.calm => {
                self.next_ino += 1;
                let node = &mut self.nodes[at];
                node.held.insert(inode_key(self.next_ino), LeaseMode::Exclusive);
                node.up.push_back(HolderMessage::Claim(self.next_ino));
            }
            95..97 => {
                self.nodes[at].connect();
                self.table.link_down(self.nodes[at].id());
                self.route();
            }
            97 => {
                let session = self.nodes[at].id();
                self.nodes[at] = SimulatedNode {
                    session: self.next_session,
                    ..SimulatedNode::default()
                };
                self.nodes[at].connect();
                self.next_session += 1;
                self.table.session_over(session);
                self.route();
            }
            98 => self.new_leader(),
            _ => {}
        }
        self.check();
    }

    fn calm_down(&mut self) {
        self.calm = true;
        for node in &mut self.nodes {
            let held = node.held.iter();
            let exclusive = held.filter(|(_, mode)| **mode == LeaseMode::Exclusive);
            let exclusive: Vec<LeaseKey> = exclusive.map(|(key, _)| *key).collect();
            for key in exclusive {
                node.give_up(key, Some(LeaseMode::Shared));
            }
        }
    }

    /// Closes all links and forgets everything except which sessions exist.
    fn new_leader(&mut self) {
        self.table = LeaseTable::bounded(self.nodes.iter().map(SimulatedNode::id), 6);
        for node in &mut self.nodes {
            node.connect();
        }
    }

    fn check(&self) {
        let mut held: BTreeMap<LeaseKey, Vec<LeaseMode>> = BTreeMap::new();
        for node in &self.nodes {
            for (key, mode) in &node.held {
                held.entry(*key).or_default().push(*mode);
            }
        }
        let with_range = self.nodes.iter().filter(|node| node.held.contains_key(&RANGE));
        for reader in with_range {
            for writer in self.nodes.iter().filter(|node| node.session != reader.session) {
                // New inodes do not count: other nodes learn of them only after the range was recalled.
                let mut old = writer.held.range(..inode_key(MADE_MIN));
                let changed = old.find(|(_, mode)| **mode == LeaseMode::Exclusive);
                assert_eq!(changed, None, "in a range that another holds");
            }
        }
        for (key, modes) in held {
            let alone = modes.len() == 1;
            assert!(
                alone || modes.iter().all(|mode| *mode == LeaseMode::Shared),
                "{key} is held {modes:?}"
            );
        }
    }

    /// Answers everything, and adds no new requests.
    fn settle(&mut self) {
        for _ in 0..10_000 {
            for at in 0..self.nodes.len() {
                self.hear(at);
                self.receive(at);
                self.answer_recall(at);
                self.check();
            }
            let mut nodes = self.nodes.iter();
            if nodes.all(|node| node.up.is_empty() && node.down.is_empty() && node.recalled.is_empty()) {
                return;
            }
        }
        panic!("the messages do not end");
    }
}

#[test]
fn no_two_conflicting_leases_are_ever_held_and_every_request_is_granted_in_the_end() {
    let mut ranges = 0;
    for seed in 0..100 {
        let mut world = Simulation::new(seed);
        let run = std::panic::AssertUnwindSafe(|| {
            for phase in 0..8 {
                world.calm = false;
                if phase % 2 == 1 {
                    world.calm_down();
                }
                for _ in 0..250 {
                    world.step();
                }
            }
            world.settle();
            for node in &world.nodes {
                assert!(node.waiting.is_empty(), "{:?} still wait", node.waiting);
                assert!(node.up.is_empty() && node.down.is_empty());
            }
            assert!(world.table.requests.is_empty());
            assert!(
                world.granted > 50,
                "only {} grants: nothing was tested",
                world.granted
            );
            ranges += world.ranges;
        });
        if let Err(panic) = std::panic::catch_unwind(run) {
            println!("seed {seed}");
            std::panic::resume_unwind(panic);
        }
    }
    assert!(ranges > 100, "only {ranges} ranges were granted");
}

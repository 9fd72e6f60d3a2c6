//! Three nodes in one process, over loopback TLS; and one, on a device that loses power.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bramble_backend::{Backend, Propose, ReadSet};
use bramble_data_dir::config::{Config, OnQuorumLoss, ResourceLimits};
use bramble_data_dir::layout::Store;
use bramble_data_dir::token::JoinToken;
use bytes::Bytes;
use raftstore::clock::SystemClock;
use raftstore::disk::RealDisk;
use raftstore::kv::EngineKind;
use raftstore::meta::{FEATURE_LEVEL, NewInode, Op, ROOT_INO, Reply};
use tokio::net::TcpSocket;

use super::node::RunningNode;
use super::node::environment::Environment;
use super::offline::create::{self, CreateError};
use super::process::binary::ThisBinary;
use super::upkeep::housekeeping;

mod absences;
mod addresses;
mod checksums;
mod engine_files;
mod impersonation;
mod joins;
mod late_answers;
mod leases;
mod power_cuts;
mod purges;
mod recording_disk;
mod recovery;
mod rejoins;
mod rekey;
mod successors;

const PATIENCE: Duration = Duration::from_secs(30);

struct Lab {
    dir: tempfile::TempDir,
    token: Option<JoinToken>,
    configs: Vec<Config>,
    reserved_ports: Mutex<Vec<TcpSocket>>,
}

impl Lab {
    fn new() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            token: None,
            configs: Vec::new(),
            reserved_ports: Mutex::default(),
        }
    }

    /// An address that refuses connections until a node listens on it. The kernel picks its port for no other socket.
    fn reserve_address(&self) -> SocketAddr {
        let socket = TcpSocket::new_v4().unwrap();
        // With this option, a node can listen on the port while this socket stays bound to it.
        socket.set_reuseaddr(true).unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        self.reserved_ports.lock().unwrap().push(socket);
        address
    }

    fn config(&self, name: &str) -> Config {
        Config {
            name: name.into(),
            listen: self.reserve_address().into(),
            mount: self.dir.path().join("mnt"),
            engine: EngineKind::Fjall,
            on_quorum_loss: OnQuorumLoss::Wait,
            mount_options: Vec::new(),
            compression: None,
            limits: ResourceLimits {
                journal_segment_bytes: 4 << 20,
                journal_ready_bytes: 4 << 20,
                journal_bytes_max: 16 << 20,
                ..ResourceLimits::default()
            },
        }
    }

    fn store(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("store{index}"))
    }

    fn init(&mut self) {
        let config = self.config("n0");
        let token = create::init(
            Arc::new(RealDisk),
            &self.store(0),
            &config,
            Duration::from_secs(600),
        )
        .unwrap();
        (self.token, self.configs) = (Some(token), vec![config]);
    }

    async fn join(&mut self, via: &RunningNode) {
        self.join_at(via, 0).await;
    }

    /// Makes another node, which joins through `via`, the node number `peer`.
    async fn join_at(&mut self, via: &RunningNode, peer: usize) {
        let index = self.configs.len();
        let config = self.config(&format!("n{index}"));
        let token = via.commands().create_token(60).await.unwrap();
        create::join(
            Arc::new(RealDisk),
            &self.store(index),
            &config,
            &self.configs[peer].listen,
            &token,
        )
        .await
        .unwrap();
        self.configs.push(config);
    }

    /// The error of a join that must be refused.
    async fn refused(&self, config: &Config, token: &JoinToken) -> String {
        let store = self.store(9);
        let error = create::join(Arc::new(RealDisk), &store, config, &self.configs[0].listen, token)
            .await
            .unwrap_err();
        assert!(!store.exists(), "a refused join left something behind");
        error.to_string()
    }

    async fn start(&self, index: usize) -> RunningNode {
        start(&self.store(index)).await
    }

    /// Makes a cluster of three nodes, and waits until all vote.
    async fn start_three(&mut self) -> [RunningNode; 3] {
        self.init();
        let first = self.start(0).await;
        self.join(&first).await;
        self.join(&first).await;
        let (second, third) = (self.start(1).await, self.start(2).await);
        until("three voters", async || {
            first.inspector().status().await.raft.voters == 3
        })
        .await;
        [first, second, third]
    }
}

/// Without a mount, and without Docker.
fn environment() -> Environment {
    Environment {
        clock: Arc::new(SystemClock),
        chunk_runtime: tokio::runtime::Handle::current(),
        housekeeping_interval: housekeeping::INTERVAL,
        feature_level: FEATURE_LEVEL,
        tuning: Arc::new(crate::node::environment::NoTuning),
        interface_bytes: |_| None,
        docker: None,
        mount_log: Arc::default(),
        binary: ThisBinary::new(Arc::default()),
        earlier: None,
        device_warning: None,
    }
}

/// Starts a node, and does not wait until it serves.
async fn launch(store: impl AsRef<Path>) -> RunningNode {
    let store = Store::open(Arc::new(RealDisk), store.as_ref()).unwrap();
    let listener = store.config.listen.listen().unwrap();
    RunningNode::start(store, listener, environment()).await.unwrap()
}

async fn start(store: &Path) -> RunningNode {
    let node = launch(store).await;
    tokio::time::timeout(PATIENCE, node.ready())
        .await
        .expect("no session in time")
        .unwrap();
    node
}

/// Makes an empty file in the root directory.
fn create_op(name: &str) -> Op {
    let new = NewInode::file();
    Op::Create {
        parent: ROOT_INO,
        name: name.to_owned().into(),
        new,
        exclusive: true,
        ino: None,
    }
}

async fn create(node: &RunningNode, name: &str) -> u64 {
    let reply = tokio::time::timeout(PATIENCE, node.backend().submit(create_op(name), Bytes::new()));
    match reply.await.expect("no answer in time").unwrap() {
        Reply::Inode(inode) => inode.ino,
        other => panic!("{other:?}"),
    }
}

async fn sees(node: &RunningNode, name: &str) -> bool {
    let refreshed = tokio::time::timeout(PATIENCE, node.backend().refresh(ReadSet::whole(&[ROOT_INO])));
    refreshed.await.expect("no read index in time").unwrap();
    node.backend()
        .reader()
        .lookup(ROOT_INO, name.as_bytes())
        .unwrap()
        .is_some()
}

async fn until(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !done().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, wait)
        .await
        .unwrap_or_else(|_| panic!("timed out: {what}"));
}

/// `RUST_LOG` names the least important level that is shown, for example `debug`.
fn show_log() {
    let level = std::env::var("RUST_LOG")
        .ok()
        .and_then(|level| level.parse().ok());
    let _ = tracing_subscriber::fmt()
        .with_max_level(level.unwrap_or(tracing::Level::ERROR))
        .with_test_writer()
        .try_init();
}

#[test]
fn no_two_nodes_of_a_lab_get_the_same_address() {
    let lab = Lab::new();
    // Without reservations, the kernel almost always repeats one of so many ports.
    let addresses: BTreeSet<_> = (0..300).map(|_| lab.config("n").listen.to_string()).collect();
    assert_eq!(addresses.len(), 300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_form_lose_their_leader_and_go_on() {
    show_log();
    let mut lab = Lab::new();
    lab.init();
    let first = lab.start(0).await;
    create(&first, "alone").await;
    lab.join(&first).await;
    lab.join(&first).await;
    let second = lab.start(1).await;
    let third = lab.start(2).await;
    until("three voters", async || {
        first.inspector().status().await.raft.voters == 3
    })
    .await;

    // A node sees each change of the others from the moment it returned.
    assert!(sees(&third, "alone").await);
    for round in 0..20 {
        let name = format!("file{round}");
        create([&first, &second, &third][round % 3], &name).await;
        assert!(sees([&first, &second, &third][(round + 1) % 3], &name).await);
    }
    // Chunks are placed on all nodes.
    until("placement", async || {
        first.backend().reader().placement(0).unwrap().len() == 3
    })
    .await;

    // The leader dies.
    let mut nodes = vec![first, second, third];
    let leader = nodes.iter().position(RunningNode::leads).expect("one leads");
    let dead = nodes.remove(leader);
    let dead_store = dead.store().layout.root().to_owned();
    dead.abort().await;
    create(&nodes[0], "after").await;
    assert!(sees(&nodes[1], "after").await);

    // It comes back and catches up.
    let back = start(&dead_store).await;
    assert!(sees(&back, "after").await);
    nodes.push(back);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_and_names_are_checked() {
    let mut lab = Lab::new();
    lab.init();
    let first = lab.start(0).await;
    let config = lab.config("n9");
    let refused = async |config: &Config, token: &JoinToken| lab.refused(config, token).await;
    let good = first.commands().create_token(60).await.unwrap();
    let wrong = JoinToken {
        secret: "0".repeat(40),
        ..good.clone()
    };
    assert!(refused(&config, &wrong).await.contains("token"));
    let other_token = JoinToken {
        ca_fingerprint: [1; 32],
        ..good.clone()
    };
    assert!(refused(&config, &other_token).await.contains("another cluster"));
    let same_name = Config {
        name: "n0".into(),
        ..config.clone()
    };
    assert!(refused(&same_name, &good).await.contains("in use"));
    let nobody = create::join(
        Arc::new(RealDisk),
        &lab.store(9),
        &config,
        &lab.reserve_address().into(),
        &good,
    )
    .await
    .unwrap_err();
    assert!(matches!(nobody, CreateError::Tls(_)), "{nobody}");
    // None of these attempts used the token up.
    create::join(
        Arc::new(RealDisk),
        &lab.store(8),
        &config,
        &lab.configs[0].listen,
        &good,
    )
    .await
    .unwrap();
    assert!(refused(&lab.config("n10"), &good).await.contains("token"));
    // A short one expires.
    let short = first.commands().create_token(1).await.unwrap();
    until("expiry", async || {
        !first
            .backend()
            .reader()
            .tokens()
            .unwrap()
            .iter()
            .any(|(hash, _)| *hash == short.hash())
    })
    .await;
    assert!(refused(&lab.config("n11"), &short).await.contains("token"));
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_token_nothing_is_told_of_the_nodes() {
    let mut lab = Lab::new();
    lab.init();
    let first = lab.start(0).await;
    lab.join(&first).await;
    let token = first.commands().create_token(60).await.unwrap();
    let wrong = JoinToken {
        secret: "0".repeat(40),
        ..token.clone()
    };
    let (here, silent) = (lab.config("n0"), lab.configs[1].clone());
    let same_address = Config {
        name: "n9".into(),
        ..silent.clone()
    };
    for taken in [&here, &silent, &same_address] {
        let why = lab.refused(taken, &wrong).await;
        assert!(
            why.contains("token") && !why.contains("n0") && !why.contains("n1"),
            "{why}"
        );
    }
    assert!(lab.refused(&here, &token).await.contains("in use"));
    let why = lab.refused(&same_address, &token).await;
    assert!(why.contains("belongs to node n1"), "{why}");
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_does_not_lead_checks_tokens_itself() {
    let mut lab = Lab::new();
    lab.init();
    let first = lab.start(0).await;
    lab.join(&first).await;
    let second = lab.start(1).await;
    let good = first.commands().create_token(60).await.unwrap();
    let wrong = JoinToken {
        secret: "0".repeat(40),
        ..good.clone()
    };
    let config = lab.config("n2");
    let peer = &lab.configs[1].listen;
    let join = async |store: usize, token: &JoinToken| {
        create::join(Arc::new(RealDisk), &lab.store(store), &config, peer, token).await
    };
    join(2, &good).await.unwrap();
    // There is no leader to ask now.
    first.abort().await;
    let why = join(3, &wrong).await.unwrap_err().to_string();
    assert!(why.contains("`bramble token`"), "{why}");
    second.abort().await;
}

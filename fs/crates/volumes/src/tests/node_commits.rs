//! Tests which nodes a snapshot or a background step asks to commit, and how long it waits for them.

use std::time::Duration;

use raftstore::meta::Suspension;
use raftstore::testing::ManualClock;
use tokio::time::Instant;

use super::*;

/// Another node.
struct Peer {
    id: NodeId,
    name: String,
    backend: Arc<dyn Backend>,
}

impl Bench {
    /// With the volume `web`.
    async fn with_peers<const COUNT: usize>() -> (Self, [Peer; COUNT]) {
        let mut bench = Self::new();
        let peer = |backend: Arc<dyn Backend>| {
            let reader = backend.reader();
            let id = reader.session(backend.session()).unwrap().unwrap().node;
            let name = crate::service::node_name(&reader, id).unwrap();
            Peer { id, name, backend }
        };
        bench.volumes.parts.node = peer(bench.volumes.parts.cluster.clone()).id;
        let peers = std::array::from_fn(|_| peer(bench.cluster.node().unwrap()));
        bench.create("web", &[]).await.unwrap();
        (bench, peers)
    }

    fn set_answer(&self, peer: &Peer, answer: Option<CommitAnswer>) {
        self.nodes.commit_answers.lock().insert(peer.id, answer);
    }
}

impl Peer {
    fn set_suspended(&self, cluster: &LocalCluster, is_suspended: bool) {
        let op = Op::SetSuspension {
            session: self.backend.session(),
            suspension: is_suspended.then_some(Suspension::LeasesKept),
        };
        cluster.system(op).unwrap();
    }

    fn missed(&self, cause: MissCause) -> MissedNode {
        let name = self.name.clone();
        MissedNode { name, cause }
    }
}

#[test]
fn each_stored_cause_can_be_read() {
    for cause in ["silent", "late", "older_version"] {
        serde_json::from_value::<MissCause>(cause.into()).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn five_nodes_cost_one_wait_and_the_result_names_those_that_have_not_committed() {
    let (bench, [_healthy, hanging, failing, silent]) = Bench::with_peers().await;
    bench.set_answer(&hanging, None);
    bench.set_answer(&failing, Some(CommitAnswer::Failed));
    silent.set_suspended(&bench.cluster, true);
    let expected = [
        hanging.missed(MissCause::Late),
        failing.missed(MissCause::Late),
        silent.missed(MissCause::Silent),
    ];
    let begun = Instant::now();
    let taken = bench.volumes.snapshot(&["web".into()], "s", false).await.unwrap();
    assert_eq!(taken.missed_nodes, expected);
    assert_eq!(begun.elapsed().as_secs(), COMMIT_WAIT_MAX.as_secs());

    let clone = async |source, name| {
        let made = bench
            .volumes
            .clone_of(source, name, NewVolume::default(), BTreeMap::new());
        made.await.unwrap().missed_nodes
    };
    assert_eq!(clone(TreeSource::Volume("web".into()), "one").await, expected);
    let (volume, name) = ("web".into(), "s".into());
    assert_eq!(clone(TreeSource::Snapshot { volume, name }, "two").await, []);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_does_not_pause_gets_a_second_attempt_and_is_named() {
    let (bench, [peer]) = Bench::with_peers().await;
    bench.nodes.fails_pauses.lock().push(peer.id);
    let taken = bench.volumes.snapshot(&["web".into()], "s", false).await.unwrap();
    assert_eq!(
        (taken.taken.len(), taken.missed_nodes),
        (1, vec![peer.missed(MissCause::Late)])
    );
    assert_eq!(
        bench
            .nodes
            .asked
            .lock()
            .iter()
            .filter(|node| **node == peer.id)
            .count(),
        2
    );
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_node_ends_with_its_suspension_or_with_its_late_answer() {
    let (bench, [silent, restarting]) = Bench::with_peers().await;
    bench.set_answer(&silent, None);
    bench.set_answer(&restarting, Some(CommitAnswer::Failed));
    let begun = Instant::now();
    let web = ["web".into()];
    let (taken, ()) = tokio::join!(bench.volumes.snapshot(&web, "first", false), async {
        tokio::time::sleep(Duration::from_secs(6)).await;
        silent.set_suspended(&bench.cluster, true);
        bench.set_answer(&restarting, Some(CommitAnswer::Done));
    });
    assert_eq!(taken.unwrap().missed_nodes, [silent.missed(MissCause::Silent)]);
    let taken = bench
        .volumes
        .snapshot(&["web".into()], "second", false)
        .await
        .unwrap();
    assert_eq!(taken.missed_nodes, [silent.missed(MissCause::Silent)]);

    let session = silent.backend.session();
    bench.cluster.system(Op::ExpireSession { session }).unwrap();
    let taken = bench
        .volumes
        .snapshot(&["web".into()], "third", false)
        .await
        .unwrap();
    assert_eq!(taken.missed_nodes, [], "a node without a session has no changes");
    assert_eq!(begun.elapsed().as_secs(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_schedule_asks_once_for_all_volumes_and_only_the_first_snapshot_awaits_a_silent_node() {
    const VOLUMES: usize = 300;
    let (bench, [peer]) = Bench::with_peers().await;
    // The bench has one volume already.
    for number in 1..VOLUMES {
        bench.create(&format!("v{number}"), &[]).await.unwrap();
    }
    let schedule = "hourly:2".parse().unwrap();
    bench.volumes.set_default_schedule(&schedule).await.unwrap();
    let backend = Arc::clone(&bench.volumes.parts.cluster);
    let clock = ManualClock::at_wall(1_797_948_000);
    let mut scheduler = SnapshotScheduler::new(Arc::new(bench.volumes), clock.clone(), || true);
    let counts = || {
        let snapshots = bench.cluster.reader().snapshots(None).unwrap();
        let asked = bench.nodes.asked.lock();
        (
            snapshots.len(),
            asked.iter().filter(|node| **node == peer.id).count(),
        )
    };
    peer.set_suspended(&bench.cluster, true);
    scheduler.check().await;
    assert_eq!(counts(), (0, 0));

    peer.set_suspended(&bench.cluster, false);
    for _ in 0..2 {
        scheduler.check().await;
        assert_eq!(counts(), (VOLUMES, 1));
    }

    for volume in bench.cluster.reader().volumes().unwrap() {
        let change = raftstore::meta::AttrChange {
            uid: Some(1),
            ..Default::default()
        };
        let op = Op::SetAttr {
            ino: volume.root,
            change,
        };
        backend.submit(op, Default::default()).await.unwrap();
    }
    peer.set_suspended(&bench.cluster, true);
    clock.pass(Duration::from_secs(3600));
    scheduler.check().await;
    assert_eq!(counts(), (2 * VOLUMES, 1));
}

#[tokio::test(start_paused = true)]
async fn background_steps_wait_until_each_node_answers() {
    let (bench, [peer]) = Bench::with_peers().await;
    let unused = bench.create("unused", &[]).await.unwrap().project;
    let removal = Removal {
        keep: Some(true),
        force: true,
        is_final: false,
    };
    bench.volumes.remove("unused", removal).await.unwrap();
    let exists = || bench.cluster.reader().project(unused).unwrap().is_some();
    for (answer, stays) in [(None, true), (Some(CommitAnswer::Done), false)] {
        bench.set_answer(&peer, answer);
        bench.volumes.dissolve_if_unused(unused).await;
        assert_eq!(exists(), stays);
    }

    let directory = bench.ino("volumes/unused").await.unwrap();
    let begin = VolumeOp::BeginAdoption { directory };
    bench.volumes.submit(begin).await.unwrap();
    for is_silent in [true, false] {
        peer.set_suspended(&bench.cluster, is_silent);
        assert_eq!(bench.volumes.step_adoptions().await.is_err(), is_silent);
        assert_eq!(
            bench.cluster.reader().adoptions().unwrap().len(),
            usize::from(is_silent)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_restore_of_a_plain_directory_waits_for_a_silent_node() {
    let (bench, [peer]) = Bench::with_peers().await;
    bench.volumes.directory("blog").await.unwrap();
    let names = ["/".to_owned(), "web".to_owned()];
    bench.volumes.snapshot_committed(&names, "good").await.unwrap();
    bench.write("blog", "new", 1).await;
    peer.set_suspended(&bench.cluster, true);

    let begun = tokio::time::Instant::now();
    bench.restore(&["web"], "good").await.unwrap();
    assert_eq!(begun.elapsed().as_secs(), 0);

    // No leader ends the session here, so the limit of the wait does.
    let refusal = bench.restore(&["/blog"], "good").await.unwrap_err();
    assert!(matches!(refusal, VolumesError::Postponed(_)), "{refusal}");
    assert_eq!(begun.elapsed().as_secs(), 200);
    assert!(bench.ino("blog/new").await.is_some());

    let comeback = async {
        tokio::time::sleep(Duration::from_secs(12)).await;
        assert!(bench.ino("blog/new").await.is_some());
        peer.set_suspended(&bench.cluster, false);
    };
    let (restored, ()) = tokio::join!(bench.restore(&["/blog"], "good"), comeback);
    restored.unwrap();
    assert!(bench.ino("blog/new").await.is_none());
}

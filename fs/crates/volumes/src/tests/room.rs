//! Tests when expiring snapshots give way, and what `status` learns of it.

use std::time::Duration;

use bramble_backend::ClusterSpace;
use bramble_posix::{FsError, OpenFlags, SpaceReclaimer};
use raftstore::meta::record_names::SNAPSHOT_NOTES;
use raftstore::meta::{Refusal, SnapshotSpan};
use raftstore::testing::ManualClock;

use super::*;

const MIB: u64 = 1 << 20;
const HELD_BYTES: u64 = 100 * MIB;

#[derive(Default)]
pub(super) struct FakeDevice {
    space: Mutex<DeviceSpace>,
    spans: Mutex<BTreeMap<SnapshotSpan, u64>>,
    asked_others: Mutex<Vec<u64>>,
    /// The next answer of the other nodes.
    will_others_fit: Mutex<bool>,
}

#[async_trait]
impl ChunkDevice for FakeDevice {
    fn space(&self) -> Option<DeviceSpace> {
        Some(*self.space.lock())
    }

    async fn expiring_spans(&self) -> BTreeMap<SnapshotSpan, u64> {
        self.spans.lock().clone()
    }

    fn hurry_count(&self) {}

    async fn ask_for_space(&self, lacking_bytes: u64) -> bool {
        self.asked_others.lock().push(lacking_bytes);
        std::mem::take(&mut self.will_others_fit.lock())
    }
}

/// A cluster in which one snapshot of the volume `films` holds [`HELD_BYTES`].
struct RoomBench {
    cluster: Arc<LocalCluster>,
    vfs: Arc<Vfs>,
    device: Arc<FakeDevice>,
    volumes: Arc<Volumes>,
    clock: Arc<ManualClock>,
    scheduler: SnapshotScheduler,
}

impl RoomBench {
    async fn new(is_undo: bool) -> Self {
        let bench = Bench::new();
        bench.create("films", &[]).await.unwrap();
        bench.write("volumes/films", "film", 100).await;
        if is_undo {
            bench.volumes.remove("films", Removal::default()).await.unwrap();
        } else {
            let schedule = "weekly:4".parse().unwrap();
            bench.volumes.set_schedule("films", &schedule).await.unwrap();
        }

        let volumes = Arc::new(bench.volumes);
        bench.vfs.set_space_reclaimer(Arc::downgrade(&volumes) as _);
        let clock = ManualClock::at_wall(1_797_948_000);
        let mut made = Self {
            scheduler: SnapshotScheduler::new(volumes.clone(), clock.clone(), || true),
            cluster: bench.cluster,
            vfs: bench.vfs,
            device: bench.device,
            volumes,
            clock,
        };
        made.pass_hours(1).await;
        let span = SnapshotSpan::of_one(made.snapshot().unwrap().project);
        made.device.spans.lock().insert(span, HELD_BYTES);
        made
    }

    async fn pass_hours(&mut self, hours: u32) {
        for _ in 0..hours {
            self.scheduler.check().await;
            self.clock.pass(Duration::from_secs(3600));
        }
    }

    fn snapshot(&self) -> Option<raftstore::meta::Snapshot> {
        self.cluster.reader().snapshots(None).unwrap().pop()
    }

    fn shortage(&self) -> SnapshotShortage {
        SnapshotShortage::read(&self.cluster.reader()).unwrap()
    }

    fn leave_free(&self, free_mib: u64) -> DeviceSpace {
        self.cluster.set_space(ClusterSpace {
            expiring_bytes: HELD_BYTES,
            lasting_expiring_bytes: HELD_BYTES,
            ..ClusterSpace::of_device(CAPACITY_BYTES, free_mib * MIB)
        });
        let space = DeviceSpace {
            capacity_bytes: CAPACITY_BYTES,
            free_bytes: free_mib * MIB,
            expiring_bytes: HELD_BYTES,
            working_bytes: 16 * MIB,
            ..DeviceSpace::default()
        };
        *self.device.space.lock() = space;
        space
    }

    async fn read_film(&self) {
        let film = self
            .vfs
            .lookup(self.snapshot().unwrap().root, b"film")
            .await
            .unwrap();
        self.vfs.open(film.ino, OpenFlags::default()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_cleaner_gets_the_room_of_a_scheduled_snapshot_only_near_the_end() {
    let mut bench = RoomBench::new(false).await;
    bench.volumes.check_device(&bench.leave_free(80)).await.unwrap();
    assert!(bench.snapshot().is_some());
    bench.volumes.check_device(&bench.leave_free(20)).await.unwrap();
    assert!(bench.snapshot().is_none());

    bench.pass_hours(47).await;
    assert_eq!(bench.shortage().losses[0].volume, "films");
    assert!(bench.snapshot().is_none(), "the week has got a second snapshot");
    bench.pass_hours(2).await;
    assert_eq!(bench.shortage(), SnapshotShortage::default());
}

#[tokio::test(start_paused = true)]
async fn a_short_cleaner_and_other_programs_get_the_last_tenth() {
    for is_shared in [false, true] {
        let bench = RoomBench::new(false).await;
        for (free_mib, stays) in [(110, true), (80, false)] {
            let space = DeviceSpace {
                is_shared,
                is_cleaner_short: !is_shared,
                ..bench.leave_free(free_mib)
            };
            *bench.device.space.lock() = space;
            bench.volumes.check_device(&space).await.unwrap();
            assert_eq!(bench.snapshot().is_some(), stays);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_undo_goes_in_its_first_day_only_for_a_write_and_status_says_so() {
    let bench = RoomBench::new(true).await;
    assert!(!bench.volumes.check_device(&bench.leave_free(1)).await.unwrap());
    assert!(
        !bench.volumes.free_up_space(HELD_BYTES + 1).await,
        "the call cannot fit"
    );
    assert!(bench.snapshot().is_some());

    assert!(bench.volumes.free_up_space(HELD_BYTES).await);
    assert!(bench.snapshot().is_none());
    assert!(bench.shortage().losses[0].is_undo);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_stays_for_a_day_after_its_last_read() {
    let mut bench = RoomBench::new(false).await;
    bench.leave_free(0);
    for _ in 0..2 {
        bench.read_film().await;
        bench.pass_hours(25).await;
        assert!(!bench.volumes.free_up_space(1).await);
        assert_eq!(bench.shortage().refused_for.unwrap().volume, "films");
        tokio::time::sleep(Duration::from_secs(60)).await;
    }

    bench.pass_hours(2).await;
    assert_eq!(bench.shortage().refused_for, None);
    assert!(bench.volumes.free_up_space(1).await);
    assert!(bench.snapshot().is_none());
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_room_that_never_comes_ends_within_a_minute() {
    let bench = RoomBench::new(false).await;
    let root = bench.cluster.reader().volume("films").unwrap().unwrap().root;
    let film = bench.vfs.lookup(root, b"film").await.unwrap();
    bench.leave_free(0);
    bench.vfs.free_bytes().await.unwrap();
    let begun = tokio::time::Instant::now();
    let refusal = bench
        .vfs
        .fallocate(
            film.ino,
            raftstore::meta::Fallocate::Allocate,
            0,
            MIB,
            Default::default(),
        )
        .await;
    assert!(
        matches!(refusal, Err(FsError::Refused(Refusal::NoSpace))),
        "{refusal:?}"
    );
    assert!(
        (40..60).contains(&begun.elapsed().as_secs()),
        "{:?}",
        begun.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_without_chunks_asks_another_one() {
    let bench = RoomBench::new(false).await;
    bench.leave_free(0);
    *bench.device.space.lock() = DeviceSpace::default();
    assert!(!bench.volumes.free_up_space(7).await);
    assert_eq!(*bench.device.asked_others.lock(), [7]);
}

#[tokio::test(start_paused = true)]
async fn only_a_removal_that_has_freed_bytes_delays_the_next_one() {
    for has_freed in [false, true] {
        let bench = RoomBench::new(false).await;
        bench.leave_free(0);
        assert!(bench.volumes.free_up_space(1).await);
        assert!(bench.snapshot().is_none());

        // A snapshot of another history can have the same bytes, and the device then counts them for that one.
        bench.volumes.remove("films", Removal::default()).await.unwrap();
        let span = SnapshotSpan::of_one(bench.snapshot().unwrap().project);
        *bench.device.spans.lock() = [(span, HELD_BYTES)].into();
        if has_freed {
            bench.device.space.lock().expiring_bytes -= MIB;
        }

        assert!(bench.volumes.free_up_space(1).await);
        assert_eq!(bench.snapshot().is_some(), has_freed);
    }
}

#[tokio::test]
async fn a_directory_that_has_become_a_volume_is_not_the_largest_writer() {
    let bench = Bench::new();
    bench.found();
    let loss = SnapshotLoss {
        volume: "/".into(),
        directory: Some("camera".into()),
        ..SnapshotLoss::default()
    };
    let notes = serde_json::json!({ "losses": [[loss, null]] });
    let record = raftstore::meta::SharedRecord::default().successor(notes.to_string());
    bench.cluster.system(record.into_op(SNAPSHOT_NOTES)).unwrap();
    let losses = || SnapshotShortage::read(&bench.cluster.reader()).unwrap().losses;

    bench.create("other", &[("path", "cameras")]).await.unwrap();
    assert_eq!(losses(), [loss]);
    bench.create("camera", &[("path", "camera")]).await.unwrap();
    assert_eq!(losses(), []);
}

#[tokio::test(start_paused = true)]
async fn a_write_outlasts_the_reports_from_before_another_nodes_removal() {
    let bench = RoomBench::new(true).await;
    bench.leave_free(0);
    bench.device.space.lock().expiring_bytes = 0;
    bench.device.spans.lock().clear();
    assert!(
        bench.volumes.free_up_space_here(MIB).await,
        "the asking node has a report from before the last count"
    );

    // One node has removed a snapshot. The next one that is asked finds nothing left to remove.
    *bench.device.will_others_fit.lock() = true;
    assert!(bench.volumes.free_up_space(MIB).await);
    assert!(bench.volumes.free_up_space(MIB).await);
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(!bench.volumes.free_up_space(MIB).await);
}

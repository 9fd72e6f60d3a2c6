//! Tests the scheduler and its records, with a clock that the test moves.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bramble_backend::ClusterSpace;
use raftstore::meta::SNAPSHOTS_MAX;
use raftstore::testing::ManualClock;

use super::*;

/// After this many checks, ten seconds apart, a shortage counts as lasting.
const LASTING_CHECKS: u64 = 18;

/// 22 December 2026, 14:00 UTC.
const START_S: i64 = 1_797_948_000;

struct ScheduleBench {
    cluster: Arc<LocalCluster>,
    vfs: Arc<Vfs>,
    /// In the volume `web`, and empty at first.
    file: Ino,
    volumes: Arc<Volumes>,
    clock: Arc<ManualClock>,
    /// A leader and a follower.
    schedulers: [SnapshotScheduler; 2],
    leader: Arc<AtomicU64>,
}

impl ScheduleBench {
    async fn new(schedule: &str) -> Self {
        let bench = Bench::new();
        bench.create("web", &[("snapshots", schedule)]).await.unwrap();
        let file = bench.write("volumes/web", "file", 0).await;
        let volumes = Arc::new(bench.volumes);
        let clock = ManualClock::at_wall(START_S);
        let leader = Arc::new(AtomicU64::new(0));
        let schedulers = [0, 1].map(|node| {
            let leader = Arc::clone(&leader);
            let leads = move || leader.load(Ordering::Relaxed) == node;
            SnapshotScheduler::new(volumes.clone(), clock.clone(), leads)
        });
        let cluster = bench.cluster;
        Self {
            cluster,
            vfs: bench.vfs,
            file,
            volumes,
            clock,
            schedulers,
            leader,
        }
    }

    async fn run(&mut self, checks: u64, interval_s: u64) {
        for _ in 0..checks {
            for scheduler in &mut self.schedulers {
                scheduler.check().await;
            }
            while self.cluster.reader().has_sweeps().unwrap() {
                self.cluster
                    .system(Op::Volume(VolumeOp::Sweep { rows_max: 100 }))
                    .unwrap();
            }
            self.clock.pass(Duration::from_secs(interval_s));
        }
    }

    /// Replaces the first MiB of the file.
    async fn write(&self) {
        write_bytes(&self.vfs, self.file, 1 << 20).await;
    }

    fn set_free_percent(&self, percent: u64) {
        self.cluster.set_space(ClusterSpace::of_device(
            CAPACITY_BYTES,
            CAPACITY_BYTES / 100 * percent,
        ));
    }

    fn shortage(&self) -> (bool, bool) {
        let shortage = SnapshotShortage::read(&self.cluster.reader());
        (shortage.removed_at_s.is_some(), shortage.is_skipping)
    }

    fn names(&self, volume: &str) -> Vec<String> {
        let snapshots = self.cluster.reader().snapshots(Some(volume)).unwrap();
        snapshots.into_iter().map(|snapshot| snapshot.name).collect()
    }

    async fn create(&self, name: &str, schedule: Option<&str>) -> Result<VolumeStatus, VolumesError> {
        let given = schedule.map(|text| ("snapshots".into(), text.into()));
        let new = NewVolume::parse(&given.into_iter().collect()).unwrap();
        self.volumes.create(name, new, BTreeMap::new()).await
    }
}

#[tokio::test]
async fn changing_leaders_keep_the_schedule() {
    let mut bench = ScheduleBench::new("hourly:2").await;
    for turn in 0..15 {
        bench.leader.store(turn % 2, Ordering::Relaxed);
        bench.run(20, 60).await;
    }
    assert_eq!(
        bench.names("web"),
        ["hourly-2026-12-22T1700Z", "hourly-2026-12-22T1800Z"]
    );
}

#[tokio::test]
async fn short_space_costs_one_snapshot_a_minute() {
    let mut bench = ScheduleBench::new("hourly:24").await;
    for _ in 0..14 {
        bench.write().await;
        bench.run(2, 600).await;
    }
    assert_eq!(bench.names("web").len(), 5);
    bench.set_free_percent(8);
    bench.run(LASTING_CHECKS + 12, 10).await;
    bench.set_free_percent(12);
    bench.run(12, 10).await;
    let names = bench.names("web");
    assert_eq!((names.len(), &*names[0]), (3, "hourly-2026-12-22T1600Z"));
}

#[tokio::test]
async fn only_a_lasting_shortage_costs_a_snapshot() {
    let mut bench = ScheduleBench::new("weekly:4").await;
    bench.write().await;
    bench.run(1, 10).await;
    bench.write().await;
    for turn in 0..4 {
        // Each new leader, and each new shortage, waits again.
        bench.leader.store(turn / 2, Ordering::Relaxed);
        bench.set_free_percent(1);
        bench.run(LASTING_CHECKS, 10).await;
        if turn % 2 == 0 {
            bench.set_free_percent(50);
            bench.run(1, 10).await;
        }
    }
    assert_eq!(bench.names("web").len(), 1);
    bench.run(1, 10).await;
    assert_eq!(bench.names("web").len(), 0);
}

#[tokio::test]
async fn full_devices_cost_only_snapshots_that_hold_space() {
    let mut bench = ScheduleBench::new("hourly:24").await;
    bench.run(1, 3600).await;
    bench.write().await;
    bench.run(2, 3600).await;
    assert_eq!(bench.shortage(), (false, false));
    bench.set_free_percent(1);
    bench.run(5, 60).await;
    assert_eq!(bench.names("web").len(), 3);
    assert_eq!(bench.shortage(), (false, true));

    // Two snapshots show the replaced bytes, but only the later one counts them.
    bench.write().await;
    bench.run(5, 60).await;
    assert_eq!(bench.names("web"), ["hourly-2026-12-22T1400Z"]);
    bench.set_free_percent(50);
    bench.leader.store(1, Ordering::Relaxed);
    bench.run(47, 3600).await;
    assert_eq!(bench.shortage(), (true, false));
    bench.run(3, 3600).await;
    assert_eq!(bench.shortage(), (false, false));
}

#[tokio::test]
async fn a_refused_snapshot_is_tried_again_after_pauses() {
    let mut bench = ScheduleBench::new("daily:7").await;
    for number in 0..SNAPSHOTS_MAX {
        bench
            .volumes
            .snapshot(&["web".into()], &number.to_string(), false)
            .await
            .unwrap();
    }
    bench.create("www", Some("daily:7")).await.unwrap();
    bench.run(60, 10).await;
    assert_eq!(bench.names("www"), ["daily-2026-12-22T1400Z"]);
    // Each attempt writes the ledger: after 0, 1, 3 and 7 minutes.
    assert_eq!(
        bench
            .cluster
            .reader()
            .shared_record("snapshot-ledger")
            .unwrap()
            .version,
        4
    );
    bench.volumes.remove_snapshot("web", "0").await.unwrap();
    bench.run(60, 10).await;
    assert!(bench.names("web").contains(&"daily-2026-12-22T1415Z".into()));
}

#[tokio::test]
async fn a_schedule_lasts_as_long_as_its_volume_or_a_snapshot() {
    let bench = ScheduleBench::new("daily:7").await;
    let schedule = async |given| {
        bench
            .create("web", given)
            .await
            .map(|volume| volume.schedule_text())
    };
    assert_eq!(schedule(Some("7 daily")).await.unwrap(), "daily:7");
    let error = schedule(Some("daily:8")).await.unwrap_err().to_string();
    assert!(error.contains("another schedule"), "{error}");
    bench
        .volumes
        .snapshot(&["web".into()], "kept", false)
        .await
        .unwrap();
    let removal = Removal {
        is_final: true,
        ..Removal::default()
    };
    bench.volumes.remove("web", removal).await.unwrap();
    assert_eq!(schedule(None).await.unwrap(), "daily:7");
    bench.volumes.remove("web", removal).await.unwrap();
    bench.volumes.remove_snapshot("web", "kept").await.unwrap();
    assert_eq!(schedule(None).await.unwrap(), "none");
}

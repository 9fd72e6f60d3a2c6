//! Tests the scheduler and its records, with a clock that the test moves.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftstore::meta::{FIRST_CHANGES_LEVEL, SNAPSHOTS_MAX};
use raftstore::testing::ManualClock;

use super::*;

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
    /// `None` keeps the default schedule.
    async fn new(schedule: Option<&str>) -> Self {
        let bench = Bench::new();
        bench.found();
        bench.create("web", &[]).await.unwrap();
        if let Some(schedule) = schedule {
            bench
                .volumes
                .set_schedule("web", &schedule.parse().unwrap())
                .await
                .unwrap();
        }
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
            while self.cluster.reader().has_row_scans().unwrap() {
                self.cluster
                    .system(Op::Volume(VolumeOp::ScanRows { rows_max: 100 }))
                    .unwrap();
            }
            self.clock.pass(Duration::from_secs(interval_s));
        }
    }

    async fn write(&self) {
        write_bytes(&self.vfs, self.file, 100).await;
    }

    /// The names of the moments to which all `volumes` can go back, each with the snapshots that a restore takes.
    fn moments(&self, volumes: &[&str]) -> Vec<(String, Vec<String>)> {
        let reader = self.cluster.reader();
        let targets: Vec<_> = volumes
            .iter()
            .map(|name| RestoreTarget::Volume((*name).into()))
            .collect();
        let mut moments = PartSearch::new(&reader).unwrap().moments(&targets).unwrap();
        moments.retain(SiteMoment::is_whole);
        let sources = |moment: SiteMoment| {
            let snapshots = moment
                .versions
                .into_iter()
                .flatten()
                .map(|version| version.source.snapshot);
            (moment.name, snapshots.collect())
        };
        moments.into_iter().map(sources).collect()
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
    let mut bench = ScheduleBench::new(Some("hourly:2")).await;
    for turn in 0..15 {
        bench.leader.store(turn % 2, Ordering::Relaxed);
        bench.write().await;
        bench.run(20, 60).await;
    }
    assert_eq!(
        bench.names("web"),
        ["hourly-2026-12-22T1700Z", "hourly-2026-12-22T1800Z"]
    );
}

#[tokio::test]
async fn a_new_cluster_begins_with_the_next_hour_and_skips_unchanged_trees() {
    let mut bench = ScheduleBench::new(None).await;
    bench.run(6, 600).await;
    assert_eq!(bench.names("web"), [""; 0]);
    bench.run(18, 600).await;
    assert_eq!(bench.names("web"), ["hourly-2026-12-22T1500Z-auto"]);

    // A backup's snapshot, which comes and goes, is no change. It hides none either.
    for has_change in [false, true] {
        bench
            .volumes
            .snapshot(&["web".into()], BACKUP_SNAPSHOT_NAME, false)
            .await
            .unwrap();
        if has_change {
            bench.write().await;
        }
        bench
            .volumes
            .remove_snapshot("web", BACKUP_SNAPSHOT_NAME)
            .await
            .unwrap();
        bench.run(6, 600).await;
    }
    assert_eq!(
        bench.names("web"),
        ["hourly-2026-12-22T1500Z-auto", "hourly-2026-12-22T1900Z-auto"]
    );
}

#[tokio::test]
async fn the_default_of_the_last_release_becomes_the_new_one_when_the_update_ends() {
    let bench = Bench::on(LocalCluster::at_level(CAPACITY_BYTES, FIRST_CHANGES_LEVEL - 1).unwrap());
    let stored = r#"{"default":"daily:2","is_initial":true,"volumes":{}}"#;
    let record = raftstore::meta::SharedRecord::default().successor(stored);
    bench
        .cluster
        .system(record.into_op("snapshot-schedules"))
        .unwrap();
    bench.create("web", &[]).await.unwrap();
    let volumes = Arc::new(bench.volumes);
    let mut scheduler = SnapshotScheduler::new(volumes.clone(), ManualClock::at_wall(START_S), || true);
    let mut schedule_after_check = async || {
        scheduler.check().await;
        volumes.get("web").await.unwrap().schedule_text()
    };
    assert_eq!(schedule_after_check().await, "daily:2 (default)");

    let level = FIRST_CHANGES_LEVEL;
    bench.cluster.system(Op::SetFeatureLevel { level }).unwrap();
    assert_eq!(
        schedule_after_check().await,
        "hourly:24,daily:7,weekly:4 (default)"
    );

    let chosen = "daily:2".parse().unwrap();
    volumes.set_default_schedule(&chosen).await.unwrap();
    assert_eq!(schedule_after_check().await, "daily:2 (default)");

    volumes
        .set_default_schedule(&ScheduleChoice::Default)
        .await
        .unwrap();
    let record = bench
        .cluster
        .reader()
        .shared_record("snapshot-schedules")
        .unwrap();
    assert!(is_initial_schedule_record(&record.value));
}

#[tokio::test]
async fn a_moment_covers_a_volume_without_changes_but_not_one_that_has_lost_its_snapshot() {
    let mut bench = ScheduleBench::new(None).await;
    bench.create("idle", None).await.unwrap();
    for _ in 0..4 {
        bench.write().await;
        bench.run(1, 3600).await;
    }
    let hour = |hour: u32| format!("hourly-2026-12-22T{hour}00Z-auto");
    let expected = [15, 16, 17].map(|number| (hour(number), vec![hour(number), hour(15)]));
    assert_eq!(bench.moments(&["web", "idle"]), expected);

    bench.create("busy", None).await.unwrap();
    bench.write().await;
    bench.run(1, 3600).await;
    bench.volumes.remove_snapshot("web", &hour(18)).await.unwrap();
    assert_eq!(bench.moments(&["busy", "idle"]).len(), 1);
    assert_eq!(bench.moments(&["busy", "web"]), []);
}

#[tokio::test]
async fn three_hundred_volumes_keep_their_names_in_the_ledger_and_one_row_each() {
    let mut bench = ScheduleBench::new(None).await;
    let mut roots = Vec::new();
    for number in 0..300 {
        roots.push(bench.create(&format!("site{number}"), None).await.unwrap().root);
    }
    // Each volume changes in other hours than its neighbours.
    for hour in 0..30 {
        for root in roots.iter().skip(hour % 10).step_by(10) {
            let op = Op::SetAttr {
                ino: *root,
                change: raftstore::meta::AttrChange {
                    uid: Some(hour as u32),
                    ..Default::default()
                },
            };
            bench
                .volumes
                .parts
                .cluster
                .submit(op, Default::default())
                .await
                .unwrap();
        }
        bench.run(1, 3600).await;
    }

    let reader = bench.cluster.reader();
    let snapshots = reader.snapshots(None).unwrap();
    let ledger: serde_json::Value = reader.record_copy("snapshot-ledger").unwrap().value;
    let entries = ledger["entries"].as_object().unwrap();
    assert!(
        snapshots
            .iter()
            .all(|snapshot| entries.contains_key(&snapshot.name))
    );
    assert!(entries.len() <= 31, "{}", entries.len());
    assert!((900..1500).contains(&snapshots.len()), "{}", snapshots.len());
    let hourly = bench.moments(&["site0", "site299"]);
    assert!(hourly.len() >= 24, "{hourly:?}");
    let rows = bench.volumes.list().await.unwrap().to_text().lines().count();
    assert!(rows <= 2 * 301 + 2, "{rows}");
}

#[tokio::test]
async fn a_refused_snapshot_is_tried_again_after_pauses() {
    let mut bench = ScheduleBench::new(Some("daily:7")).await;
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
    // Each attempt writes the ledger: after 0, 1, 3 and 7 minutes. The first one also ends its round.
    assert_eq!(
        bench
            .cluster
            .reader()
            .shared_record("snapshot-ledger")
            .unwrap()
            .version,
        5
    );
    bench.volumes.remove_snapshot("web", "0").await.unwrap();
    bench.run(60, 10).await;
    assert!(bench.names("web").contains(&"daily-2026-12-22T1415Z".into()));
}

#[tokio::test]
async fn a_schedule_lasts_as_long_as_its_volume_or_a_snapshot() {
    let bench = ScheduleBench::new(Some("daily:7")).await;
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
    assert_eq!(
        schedule(None).await.unwrap(),
        "hourly:24,daily:7,weekly:4 (default)"
    );
}

#[tokio::test]
async fn no_round_finds_a_new_volume_without_its_own_schedule() {
    let mut bench = Bench::new();
    bench.found();
    let reader = bench.cluster.reader();
    let has_history = move |volume: &str| {
        let table = crate::schedule::ScheduleTable::read(&reader).unwrap();
        table.takes_snapshots_of(volume)
    };
    // The report directly follows the creation.
    let at_creation = has_history.clone();
    bench.volumes.parts.report = Box::new(move |_| assert!(!at_creation("films")));
    bench.create("films", &[("snapshots", "none")]).await.unwrap();

    let inside = [("snapshots", "none"), ("path", "volumes/films/inner")];
    bench.create("refused", &inside).await.unwrap_err();
    assert!(has_history("refused"));
}

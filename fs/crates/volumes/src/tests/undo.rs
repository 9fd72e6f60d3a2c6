//! Tests snapshots and restores of several parts, and the snapshots that nobody has asked for.

use std::time::Duration;

use raftstore::meta::{COPIES_MAX, ProjectLimits, SNAPSHOTS_MAX};
use raftstore::testing::ManualClock;

use super::*;

impl Bench {
    /// With the volume `db`, the plain directory `site/html`, and a file `old` in each. Both have the snapshot `s`.
    async fn with_site() -> Self {
        let bench = Self::new();
        bench.create("db", &[]).await.unwrap();
        bench.volumes.directory("site/html").await.unwrap();
        for directory in ["volumes/db", "site/html"] {
            bench.write(directory, "old", 100).await;
        }
        bench.snapshot(&["db", "/"], "s").await.unwrap();
        for directory in ["volumes/db", "site/html"] {
            bench.write(directory, "new", 100).await;
        }
        bench
    }

    async fn snapshot(&self, volumes: &[&str], name: &str) -> Result<TakenSnapshots, VolumesError> {
        let volumes = Vec::from_iter(volumes.iter().map(ToString::to_string));
        self.volumes.snapshot(&volumes, name, false).await
    }

    async fn has_new_files(&self) -> [bool; 2] {
        [
            self.ino("volumes/db/new").await.is_some(),
            self.ino("site/html/new").await.is_some(),
        ]
    }

    fn snapshot_names(&self) -> Vec<String> {
        let snapshots = self.cluster.reader().snapshots(None).unwrap();
        Vec::from_iter(
            snapshots
                .iter()
                .map(|snapshot| format!("{}@{}", snapshot.volume, snapshot.name)),
        )
    }

    /// Does the work of the leader.
    fn clean_up(&self) {
        let reader = self.cluster.reader();
        while reader.has_doomed().unwrap() || reader.has_row_scans().unwrap() {
            for op in [
                VolumeOp::Prune { entries_max: 1000 },
                VolumeOp::ScanRows { rows_max: 1000 },
            ] {
                self.cluster.system(Op::Volume(op)).unwrap();
            }
        }
        let inodes = reader.orphans(0, 1000).unwrap();
        self.cluster.system(Op::Reap { inodes }).unwrap();
    }
}

#[tokio::test]
async fn all_parts_go_back_or_none_and_the_restore_can_be_undone() {
    let bench = Bench::with_site().await;
    assert!(bench.ino(".snapshots/_outside/s/volumes").await.is_some());
    assert!(bench.ino(".snapshots/_outside/s/volumes/db").await.is_none());
    bench.restore(&["db", "/site/missing"], "s").await.unwrap_err();
    bench.create("inner", &[("path", "site/inner")]).await.unwrap();
    bench.restore(&["db", "/site"], "s").await.unwrap_err();
    assert_eq!(
        (bench.has_new_files().await, bench.snapshot_names().len()),
        ([true; 2], 2)
    );

    let undo = bench.restore(&["db", "/site/html"], "s").await.unwrap().unwrap();
    assert_eq!(bench.has_new_files().await, [false; 2]);
    bench.clean_up();
    let (html, site) = (
        bench.ino("site/html").await.unwrap(),
        bench.ino("site").await.unwrap(),
    );
    let mode = raftstore::meta::RenameMode::Replace;
    let renamed = Op::Rename {
        parent: html,
        name: "old".into(),
        new_parent: site,
        new_name: "moved".into(),
        mode,
    };
    bench
        .volumes
        .parts
        .cluster
        .submit(renamed, Default::default())
        .await
        .expect("the directory is plain again");
    bench.restore(&["db", "/site/html"], &undo).await.unwrap();
    assert_eq!(bench.has_new_files().await, [true; 2]);
}

#[tokio::test]
async fn a_restored_directory_keeps_its_quota_and_a_path_below_it_means_the_whole() {
    let bench = Bench::with_site().await;
    let limits = ProjectLimits {
        bytes: 1 << 20,
        inodes: 0,
    };
    bench.volumes.set_quota("site", limits).await.unwrap();
    for (path, target) in [
        ("site/html", Some(RestoreTarget::Plain("site".into()))),
        ("volumes/db/old", Some(RestoreTarget::Volume("db".into()))),
        ("missing/too", Some(RestoreTarget::Plain("missing/too".into()))),
        ("volumes", None),
        ("", None),
    ] {
        assert_eq!(bench.volumes.locate(path).await.unwrap(), target, "{path}");
    }
    bench.restore(&["/site"], "s").await.unwrap();
    let (reader, site) = (bench.cluster.reader(), bench.ino("site").await.unwrap());
    let project = reader
        .project(reader.inode(site).unwrap().unwrap().project)
        .unwrap();
    assert_eq!(
        (project.unwrap().limits, bench.has_new_files().await),
        (limits, [true, false])
    );
}

#[tokio::test]
async fn one_refused_snapshot_takes_none_and_one_part_too_many_changes_nothing() {
    let bench = Bench::with_site().await;
    bench.create("other", &[]).await.unwrap();
    for (volumes, name) in [
        (["other", "db"], "s"),
        (["other", "unknown"], "t"),
        (["other", "db"], "daily-2027-01-05T0000Z-auto"),
    ] {
        bench.snapshot(&volumes, name).await.unwrap_err();
    }
    let error = bench.restore(&["db"; COPIES_MAX + 1], "s").await.unwrap_err();
    assert!(error.to_string().contains("at most 64"), "{error}");
    assert_eq!(bench.snapshot_names(), ["/@s", "db@s"]);
}

#[tokio::test]
async fn a_removed_volume_comes_back_with_its_path_its_limit_and_its_labels() {
    let bench = Bench::new();
    let made = bench
        .create(
            "share",
            &[("path", "data/share"), ("size", "1M"), ("exclusive", "true")],
        )
        .await
        .unwrap();
    bench.write("data/share", "file", 100).await;
    // The oldest snapshot of a removal or a restore makes room for the next one.
    for number in 1..SNAPSHOTS_MAX {
        bench.snapshot(&["share"], &number.to_string()).await.unwrap();
    }
    bench.restore(&["share"], "1").await.unwrap();
    let undo = bench
        .volumes
        .remove("share", Removal::default())
        .await
        .unwrap()
        .undo_snapshot
        .unwrap();
    bench.clean_up();
    assert_eq!(bench.restore(&["share"], &undo).await.unwrap(), None);
    let back = bench.volumes.get("share").await.unwrap();
    assert_eq!(
        (back.path, back.size_bytes, back.labels),
        (made.path, made.size_bytes, made.labels)
    );
    assert!(bench.ino("data/share/file").await.is_some());
}

#[tokio::test]
async fn the_undo_of_a_removal_stays_for_a_week() {
    let bench = Bench::with_site().await;
    bench.create("gone", &[]).await.unwrap();
    bench.write("volumes/gone", "file", 100).await;
    bench.volumes.remove("gone", Removal::default()).await.unwrap();
    bench.found();
    let (clock, cluster) = (ManualClock::at_wall(1_797_948_000), bench.cluster);
    let mut scheduler = SnapshotScheduler::new(Arc::new(bench.volumes), clock.clone(), || true);
    for hour in 0..=7 * 24 {
        scheduler.check().await;
        clock.pass(Duration::from_secs(3600));
        let kept = cluster.reader().snapshots(Some("gone")).unwrap();
        assert_eq!(kept.len(), usize::from(hour < 7 * 24), "after {hour} hours");
    }
}

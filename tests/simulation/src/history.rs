//! Invariant 17: no program notices the default snapshots. A recorder steers by `df` for days, among faults.

use std::io;
use std::sync::Arc;
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_daemon::embedded::Tuning;
use bramble_proto::volume_request::Action;
use bramble_proto::{VolumeCreate, VolumeRemove};
use bramble_tests::consistency::mount::OpenFile;
use rustix::fs::{AtFlags, OFlags};

use crate::cluster::{Cluster, JOIN_TIME_MAX, must_work, must_work_within, wait_until};
use crate::contents::Contents;
use crate::faults::{Fault, FaultKind};
use crate::injector::{Injector, pick};
use crate::node::Node;
use crate::progress::{REPORT_TIME, forget_losses, free_bytes, write_synced};
use crate::report::Report;
use crate::store_files::StoreFile;
use crate::{admin, os, trace};

/// A tenth of it, which snapshots leave to other programs, is less than the recorder keeps free.
pub const DEVICE_BYTES: u64 = 256 << 20;
const SPARE_BYTES: u64 = 44 << 20;
const HOUR: Duration = Duration::from_secs(5);
const DAYS: usize = 3;
const RECORDING_BYTES: u64 = 1 << 20;
/// The recorder keeps so much free that this many recordings fit.
const RECORDINGS: u64 = 16;
const PAGE_BYTES: u64 = 16 << 10;
const KINDS: [FaultKind; 3] = [FaultKind::PowerCut(None), FaultKind::Blackout, FaultKind::Crash];
const STEP_TIME_MAX: Duration = Duration::from_secs(300);

pub struct FastSchedules;

impl Tuning for FastSchedules {
    fn schedule_speed(&self) -> u32 {
        3600 / HOUR.as_secs() as u32
    }
}

struct Recorder<'a> {
    node: &'a Node,
    kept_free_bytes: u64,
    recordings: u64,
}

impl Recorder<'_> {
    fn names(&self, dir: &str) -> io::Result<Vec<String>> {
        let mut names = self.node.open(dir, OFlags::DIRECTORY)?.list()?;
        names.retain(|name| !name.starts_with('.'));
        names.sort();
        Ok(names)
    }

    fn try_record(&self) -> io::Result<()> {
        let dir = self.node.open("volumes/camera", OFlags::DIRECTORY)?;
        for oldest in self.names("volumes/camera")? {
            if dir.free_bytes()? >= self.kept_free_bytes {
                break;
            }
            dir.remove(&oldest, AtFlags::empty())?;
        }
        let path = format!("volumes/camera/{:04}", self.recordings);
        write_synced(self.node, &path, 0, RECORDING_BYTES)?;
        write_synced(self.node, "volumes/site/page", 0, PAGE_BYTES)
    }

    /// A fault may fail a call, but never for lack of room.
    fn record_for_an_hour(&mut self) {
        wait_until(STEP_TIME_MAX, || {
            self.try_record().map_err(|error| {
                assert_ne!(
                    error.raw_os_error(),
                    Some(libc::ENOSPC),
                    "invariant 17: df has offered this room"
                );
                error.to_string()
            })
        });
        self.recordings += 1;
        sleep(HOUR);
    }

    fn count(&self, dir: &str) -> u64 {
        must_work("a listing", || self.names(dir)).len() as u64
    }

    /// Returns the bytes that it has written before ENOSPC, or `bytes_max`.
    fn download(&self, bytes_max: u64) -> u64 {
        let mut bytes = 0;
        while bytes + RECORDING_BYTES <= bytes_max {
            let written =
                must_work_within(
                    Duration::from_secs(70),
                    "a write that may not fit",
                    || match write_synced(self.node, "download", bytes, RECORDING_BYTES) {
                        Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => Ok(false),
                        written => written.map(|()| true),
                    },
                );
            if !written {
                return bytes;
            }
            bytes += RECORDING_BYTES;
        }
        bytes_max
    }

    fn remove(&self, dir: &str, name: &str) {
        must_work("a removal", || {
            let dir = self.node.open(dir, OFlags::DIRECTORY)?;
            dir.remove(name, AtFlags::empty())?;
            dir.sync()
        });
    }
}

/// `order` has all nodes in a random order.
pub fn play(cluster: &Cluster, order: &[Arc<Node>], report: &mut Report) {
    let node = &order[0];
    for name in ["camera", "site"] {
        let create = VolumeCreate {
            name: name.into(),
            ..VolumeCreate::default()
        };
        admin::volume(node, Action::Create(create)).unwrap();
    }
    // The journal prepares its segments first.
    sleep(Duration::from_secs(30));
    order.iter().for_each(|node| node.device.leave_spare(SPARE_BYTES));
    sleep(3 * REPORT_TIME);
    let mut recorder = Recorder {
        node,
        kept_free_bytes: free_bytes(node, "") - RECORDINGS * RECORDING_BYTES,
        recordings: 0,
    };

    for _ in 0..DAYS {
        *report.faults.entry("BesideRecorder".into()).or_default() +=
            u64::from(record_a_day(cluster, &mut recorder));
        let kept = recorder.count("volumes/camera");
        assert!(
            kept >= RECORDINGS * 3 / 4,
            "invariant 17: the recorder has kept only {kept} files"
        );
    }
    let moments = recorder.count(".snapshots/site");
    assert!(
        moments >= 12,
        "invariant 17: a small site has only {moments} snapshots"
    );

    rescue_beside_a_download(&recorder);
    let left = recorder.count(".snapshots/site");
    assert!(
        left > 2,
        "invariant 17: a download has left a small site {left} snapshots"
    );

    delete_below_a_named_snapshot(&recorder);
    order.iter().for_each(|node| node.device.free());
}

/// Returns whether the day's fault has happened.
fn record_a_day(cluster: &Cluster, recorder: &mut Recorder<'_>) -> bool {
    let node = pick(0..cluster.nodes.len());
    let fault = Fault::of_node(
        node,
        KINDS[pick(0..KINDS.len())],
        StoreFile::ALL[0],
        Duration::from_millis(pick(0..15_000)),
    );
    let has_happened = scope(|scope| {
        scope.spawn(|| (0..24).for_each(|_| recorder.record_for_an_hour()));
        sleep(HOUR * pick(10..20) + Duration::from_millis(pick(0..5000)));
        trace::line(None, format_args!("begins beside a recorder: {fault:?}"));
        Injector::new(cluster, &[]).play(fault)
    });
    cluster.wait_until_healthy(JOIN_TIME_MAX);
    forget_losses(recorder.node);
    has_happened
}

fn rescue_beside_a_download(recorder: &Recorder<'_>) {
    let node = recorder.node;
    sleep(2 * HOUR);
    let snapshots = must_work("a listing", || recorder.names(".snapshots/camera"));
    let newest = snapshots.iter().rfind(|name| name.starts_with("hourly")).unwrap();
    let dir = format!(".snapshots/camera/{newest}");
    let names = must_work("a listing", || recorder.names(&dir));
    let verify = |name: &String| {
        let bytes = must_work("invariant 17: a read of a snapshot that was read before", || {
            let file: &dyn OpenFile = &node.open(&format!("{dir}/{name}"), OFlags::RDONLY)?;
            file.read_all()
        });
        assert!(bytes == Contents::Random.bytes(0, RECORDING_BYTES as usize));
    };
    verify(&names[0]);
    names
        .iter()
        .for_each(|name| recorder.remove("volumes/camera", name));

    let began = os::now();
    assert!(recorder.download(DEVICE_BYTES) < DEVICE_BYTES);
    assert!(
        os::now() - began < 24 * HOUR,
        "the download has outlasted the protection"
    );
    names.iter().for_each(verify);
    let status = admin::status(node).unwrap();
    assert_eq!(status.0["snapshot_shortage"]["refused_for"]["name"], **newest);

    recorder.remove("", "download");
    let remove = VolumeRemove {
        name: "camera".into(),
        snapshot: newest.clone(),
        ..VolumeRemove::default()
    };
    admin::volume(node, Action::Remove(remove)).unwrap();
    sleep(3 * REPORT_TIME);
    let offered_bytes = free_bytes(node, "");
    assert!(
        offered_bytes > SPARE_BYTES * 3 / 4,
        "invariant 17: df offers only {offered_bytes} bytes"
    );
    let wanted_bytes = offered_bytes / 10 * 9;
    assert_eq!(
        recorder.download(wanted_bytes),
        wanted_bytes,
        "invariant 17: df has offered this room"
    );
    recorder.remove("", "download");
}

/// Newer scheduled snapshots show the same files, but their removal would free nothing.
fn delete_below_a_named_snapshot(recorder: &Recorder<'_>) {
    let node = recorder.node;
    let write = |name: &str, bytes| {
        let path = format!("volumes/camera/{name}");
        must_work_within(STEP_TIME_MAX, "a recording", || {
            write_synced(node, &path, 0, bytes)
        });
    };
    let names: Vec<_> = (0..RECORDINGS / 2)
        .map(|number| format!("kept-{number}"))
        .collect();
    for name in &names {
        write(name, RECORDING_BYTES);
    }
    admin::volume(node, Action::Snapshot(admin::snapshot(&["camera"], "named"))).unwrap();

    // A volume without changes gets no scheduled snapshot.
    write("later", PAGE_BYTES);
    sleep(6 * HOUR);
    let before_bytes = free_bytes(node, "");

    for name in &names {
        recorder.remove("volumes/camera", name);
    }
    sleep(6 * HOUR);
    let gained_bytes = free_bytes(node, "").saturating_sub(before_bytes);
    assert!(
        gained_bytes < names.len() as u64 * RECORDING_BYTES / 2,
        "invariant 17: df offers {gained_bytes} bytes that a named snapshot holds"
    );
}

//! All devices fill up just before a write, so the node accepts bytes that no chunk takes. The log must carry them.

use std::thread::sleep;
use std::time::Duration;

use bramble_daemon::embedded::StopRequest;
use bramble_tests::consistency::mount::OpenFile as _;
use rustix::fs::AtFlags;

use crate::cluster::{Cluster, RECOVERY_TIME_MAX, must_work, wait_for};
use crate::contents::Contents;
use crate::injector::{JOURNAL_ROOM_BYTES, pick};
use crate::report::Report;
use crate::tenant::{create, read_file};

const NAME: &str = "unstored";
/// More than a batch carries.
const WRITTEN_BYTES: usize = 1 << 20;
/// A node begins to store unsynced bytes after 5 seconds.
const FULL_TIME: Duration = Duration::from_secs(8);

pub fn play(cluster: &Cluster, has_restart: bool, report: &mut Report) {
    let node = &cluster.nodes[pick(0..cluster.nodes.len())];
    let root = node.open_root().unwrap();
    let file = create(&root, NAME).unwrap();
    must_work("the fsync of a new file", || file.sync());
    let bytes = Contents::Random.bytes(pick(0..u64::MAX), WRITTEN_BYTES);
    let devices = || cluster.nodes.iter().map(|node| &node.device);
    devices().for_each(|device| device.fill(JOURNAL_ROOM_BYTES));
    let is_accepted = file.write_all(&bytes).is_ok();
    sleep(FULL_TIME);
    devices().for_each(|device| device.free());
    if has_restart {
        let before = node.daemon();
        node.signal(StopRequest::Restart);
        wait_for(RECOVERY_TIME_MAX, "a daemon does not end", || {
            node.daemon() != before
        });
    }
    cluster.wait_until_healthy(RECOVERY_TIME_MAX);
    file.sync()
        .expect("invariant 11: full devices have lost accepted bytes");
    if is_accepted {
        let read = || read_file(&cluster.other_than(node).open_root()?, NAME);
        assert!(
            must_work("a read after full devices", read) == bytes,
            "invariant 2: fsync hides that full devices have lost accepted bytes"
        );
        report.count("bytes accepted on full devices");
    }
    root.remove(NAME, AtFlags::empty()).unwrap();
    root.sync().unwrap();
}

//! All devices fill up just before a write, so the node accepts bytes that it cannot store. Their fsync must say so.

use std::thread::sleep;
use std::time::Duration;

use bramble_daemon::embedded::StopRequest;
use bramble_tests::consistency::mount::OpenFile as _;
use rustix::fs::AtFlags;

use crate::cluster::{Cluster, RECOVERY_TIME_MAX, must_work, wait_for};
use crate::contents::Contents;
use crate::injector::{JOURNAL_ROOM_BYTES, pick};
use crate::progress;
use crate::report::Report;
use crate::tenant::{create, read_file};

const NAME: &str = "unstored";
/// More than the log carries in the place of chunks.
const WRITTEN_BYTES: usize = 1 << 20;
/// A node begins to store unsynced bytes after 5 seconds.
const FULL_TIME: Duration = Duration::from_secs(8);

/// With `has_restart`, the next daemon must report the loss.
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
    let is_synced = must_work("the fsync after full devices", || Ok(file.sync().is_ok()));
    if is_accepted && is_synced {
        let read = || read_file(&cluster.other_than(node).open_root()?, NAME);
        assert!(
            must_work("a read after full devices", read) == bytes,
            "invariant 2: fsync hides that full devices have lost accepted bytes"
        );
    } else if is_accepted {
        report.count("reported loss of accepted bytes");
    }
    root.remove(NAME, AtFlags::empty()).unwrap();
    progress::forget_losses(node);
}

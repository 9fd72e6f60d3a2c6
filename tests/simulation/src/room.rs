//! Deleting makes room, whatever the data is. That also holds beside a dead node, and while daemons restart.

use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use rand::seq::SliceRandom as _;
use rustix::fs::{AtFlags, OFlags};

use crate::belongings::{Belonging, Claim};
use crate::cluster::{Cluster, JOIN_TIME_MAX, must_work, must_work_within};
use crate::contents::Contents;
use crate::injector::Injector;
use crate::node::Node;
use crate::progress::{REPORT_TIME, free_bytes};
use crate::{os, trace};

/// The garbage of [`keep_snapshots`] adds 13 to 19 MiB.
const SPARE_BYTES: u64 = 4 << 20;
/// The files of a pair end within frames and blocks.
const KEPT_BYTES: usize = 90_000;
const DELETED_BYTES: usize = 50_000;
/// More than a log entry carries.
const PAIRS_PER_SYNC: usize = 7;
/// A full node fetches the chunks that it lacks as soon as it has room.
const FALL_BYTES_MAX: u64 = 3 << 20;
/// A figure counts if it lasts this long. The cleaner's new chunks show in `df` before the garbage that they leave.
const LASTING_S: usize = 8;
/// The devices count and measure their garbage within this time.
const PRESSURE_TIME: Duration = Duration::from_secs(200);
const JOURNAL_PREPARATION_TIME: Duration = Duration::from_secs(30);
/// For 30 s after an fsync, the log carries small closed files. `df` counts them late, and the journal grows. A node's
/// clock may be a twentieth slow.
const SYNC_MEMORY: Duration = Duration::from_secs(32);
const WRITE_TIME_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    None,
    DeadNode,
    Restarts,
}

/// Pairs of files that share chunks.
#[derive(Clone, Copy)]
struct Album<'a> {
    node: &'a Node,
    kept: Contents,
    deleted: Contents,
    pairs: usize,
}

impl Album<'_> {
    fn add_pairs(&mut self, count: usize) {
        must_work_within(WRITE_TIME_MAX, "a write of pairs that have fitted", || {
            for pair in self.pairs..self.pairs + count {
                for (name, contents, bytes) in [
                    ("kept", self.kept, KEPT_BYTES),
                    ("deleted", self.deleted, DELETED_BYTES),
                ] {
                    let file = self
                        .node
                        .open(&format!("{name}{pair}"), OFlags::CREATE | OFlags::WRONLY)?;
                    assert_eq!(
                        file.write_at(&contents.bytes((pair * bytes) as u64 + 1, bytes), 0)?,
                        bytes
                    );
                }
            }
            self.node.open_root()?.sync()
        });
        self.pairs += count;
    }

    fn remove(&self, name: &str) {
        must_work("a removal", || {
            let root = self.node.open_root()?;
            (0..self.pairs).try_for_each(|pair| root.remove(&format!("{name}{pair}"), AtFlags::empty()))?;
            root.sync()
        });
    }

    /// Uses one large file, because small ones may use the reserve.
    fn write_again(&self) {
        must_work_within(
            WRITE_TIME_MAX,
            "a write of nine tenths of the deleted bytes",
            || {
                let file = self.node.open("again", OFlags::CREATE | OFlags::WRONLY)?;
                for pair in 0..self.pairs as u64 * 9 / 10 {
                    file.write_at(
                        &self.deleted.bytes(pair, DELETED_BYTES),
                        pair * DELETED_BYTES as u64,
                    )?;
                }
                file.sync()?;
                self.node.open_root()?.remove("again", AtFlags::empty())
            },
        );
    }
}

/// Watches `df` for a minute without writes. The daemons of `restarted` crash in turn.
fn watch_df(node: &Node, restarted: &[Arc<Node>]) {
    let (mut most_bytes, mut recent) = (0, [0; LASTING_S]);
    for second in 0..60 {
        if let Some(node) = restarted.get(second / 15).filter(|_| second % 15 == 14) {
            os::kill(node.daemon().unwrap());
        }
        sleep(Duration::from_secs(1));
        let bytes = free_bytes(node, "");
        trace::line(Some(node.host), format_args!("df offers {} KiB", bytes >> 10));
        recent[second % LASTING_S] = bytes;
        assert!(
            recent.iter().any(|bytes| bytes + FALL_BYTES_MAX >= most_bytes),
            "df has fallen from {most_bytes} to {bytes} without a write"
        );
        most_bytes = most_bytes.max(recent.into_iter().min().unwrap());
    }
}

/// `order` has all nodes in a random order.
pub fn play(cluster: &Cluster, order: &[Arc<Node>]) {
    use Contents::{Random, Shrinking};
    let mut troubles = [Trouble::None, Trouble::DeadNode, Trouble::Restarts];
    os::random(|rng| troubles.shuffle(rng));
    let album = |(kept, deleted)| Album {
        node: &order[0],
        kept,
        deleted,
        pairs: 0,
    };
    let kinds = [(Shrinking, Random), (Shrinking, Shrinking), (Random, Random)];
    sleep(JOURNAL_PREPARATION_TIME);
    keep_snapshots(order, album(kinds[0]));
    order.iter().for_each(|node| node.device.leave_spare(SPARE_BYTES));
    for (kind, trouble) in kinds.into_iter().zip(troubles) {
        trace::line(None, format_args!("begins: {kind:?} with {trouble:?}"));
        fill_and_delete(cluster, order, album(kind), trouble);
    }
    order.iter().for_each(|node| node.device.free());
}

fn fill_and_delete(cluster: &Cluster, order: &[Arc<Node>], mut album: Album<'_>, trouble: Trouble) {
    let mut copy = album;
    if trouble == Trouble::DeadNode {
        Injector::new(cluster, &[]).power_off(&order[1]);
    }
    sleep(3 * REPORT_TIME);
    while free_bytes(album.node, "") > 1 << 20 {
        album.add_pairs(PAIRS_PER_SYNC);
        sleep(Duration::from_millis(500));
    }
    assert!(
        album.pairs > 10 * PAIRS_PER_SYNC,
        "the last deletion has made no room"
    );
    album.remove("deleted");
    watch_df(album.node, if trouble == Trouble::Restarts { order } else { &[] });
    album.write_again();
    album.remove("kept");
    sleep(SYNC_MEMORY);

    // As a restore does, this writes at full speed.
    copy.add_pairs(album.pairs * 19 / 20);
    ["kept", "deleted"].into_iter().for_each(|name| copy.remove(name));
    cluster.start_all();
    cluster.wait_until_healthy(JOIN_TIME_MAX);
}

/// Only the garbage between the text keeps the devices above the line at which snapshots go.
fn keep_snapshots(order: &[Arc<Node>], mut album: Album<'_>) {
    let scheduled = Belonging::make(Claim::Schedule, album.node);
    sleep(SYNC_MEMORY);
    album.add_pairs(20 * PAIRS_PER_SYNC);
    let needed_bytes = (album.pairs * DELETED_BYTES) as u64 * 8 / 10;
    for node in order {
        node.device.leave_spare(node.device.short_bytes() - needed_bytes);
    }
    album.remove("deleted");
    sleep(PRESSURE_TIME);
    scheduled.check(album.node);
    album.remove("kept");
}

//! Invariant 13: a majority of the voters with good devices mounts and takes writes.

use std::io;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use rand::seq::SliceRandom as _;
use rustix::fs::{AtFlags, OFlags};

use crate::cluster::{Cluster, JOIN_TIME_MAX, must_work, must_work_within, wait_for};
use crate::contents::Contents;
use crate::injector::{Injector, pick};
use crate::node::Node;
use crate::{admin, os, trace};

const PIECE_BYTES: u64 = 1 << 20;
/// Each overwrite leaves this much of the last one in use.
const STRIDE_BYTES: u64 = 64 << 10;
/// A write waits for the cleaner for up to a minute.
const WRITE_TIME_MAX: Duration = Duration::from_secs(90);
/// Then all nodes know the present free space of the devices.
pub const REPORT_TIME: Duration = Duration::from_secs(4);

/// The first fsync may report what an earlier fault has lost.
pub fn forget_losses(node: &Node) {
    must_work_within(
        WRITE_TIME_MAX,
        &format!("invariant 13: a second fsync on {}", node.name()),
        || {
            let root = node.open_root()?;
            root.sync().or_else(|_| root.sync())
        },
    );
}

pub fn write_synced(node: &Node, path: &str, offset: u64, bytes: u64) -> io::Result<()> {
    write_contents(node, path, offset, bytes, Contents::Random)
}

fn write_contents(node: &Node, path: &str, offset: u64, bytes: u64, contents: Contents) -> io::Result<()> {
    let file = node.open(path, OFlags::CREATE | OFlags::WRONLY)?;
    assert_eq!(
        file.write_at(&contents.bytes(offset, bytes as usize), offset)? as u64,
        bytes
    );
    file.sync()
}

fn must_write(node: &Node, what: &str, path: &str, offset: u64, bytes: u64, contents: Contents) {
    let what = format!("invariant 13: {what} at byte {offset} on {}", node.name());
    must_work_within(WRITE_TIME_MAX, &what, || {
        write_contents(node, path, offset, bytes, contents)
    });
}

pub fn free_bytes(node: &Node, dir: &str) -> u64 {
    must_work("invariant 13: df", || {
        node.open(dir, OFlags::DIRECTORY)?.free_bytes()
    })
}

/// Writes through the journal, and as a chunk.
pub fn check_writes(node: &Node) {
    wait_for(
        JOIN_TIME_MAX,
        &format!("invariant 13: {} mounts nothing", node.name()),
        || node.is_served(),
    );
    forget_losses(node);
    for bytes in [100, 600 << 10] {
        must_write(node, "a write", "progress", 0, bytes, Contents::Shrinking);
    }
}

/// Overwrites a small file until it has left `bytes` of garbage. No chunk dies by itself.
pub fn make_garbage(node: &Node, bytes: u64) {
    let contents = Contents::ALL[pick(0..Contents::ALL.len())];
    for step in 0..contents.bytes_for(bytes) / PIECE_BYTES {
        must_write(
            node,
            "an overwrite",
            "overwritten",
            step * STRIDE_BYTES,
            PIECE_BYTES,
            contents,
        );
    }
}

/// Writes half of what `df` offers in `dir`, and removes it again. Returns false if `df` offers nothing.
pub fn check_offered_room(node: &Node, dir: &str) -> bool {
    let (bytes, path) = (free_bytes(node, dir) / 2, format!("{dir}/half"));
    for offset in (0..bytes).step_by(PIECE_BYTES as usize) {
        must_write(
            node,
            &format!("a write of {bytes} offered bytes"),
            &path,
            offset,
            PIECE_BYTES.min(bytes - offset),
            Contents::Random,
        );
    }
    if bytes > 0 {
        must_work("a removal", || {
            let dir = node.open(dir, OFlags::DIRECTORY)?;
            dir.remove("half", AtFlags::empty())?;
            dir.sync()
        });
    }
    bytes > 0
}

/// Overwrites and syncs this node's file of that `name` until `end`. Returns the longest wait.
pub fn sync_until(
    node: &Node,
    name: &str,
    data: &[u8],
    end: Duration,
    pause: impl Fn() -> Duration,
) -> Duration {
    let file = node
        .open(
            &format!("{name}-{}", node.name()),
            OFlags::CREATE | OFlags::WRONLY,
        )
        .unwrap();
    let mut longest = Duration::ZERO;
    while os::now() < end {
        let begun = os::now();
        file.write_at(data, 0).and_then(|_| file.sync()).unwrap();
        longest = longest.max(os::now() - begun);
        sleep(pause());
    }
    longest
}

/// Appends without fsync, as a shell script does.
pub fn append_to_log(node: &Node) -> io::Result<()> {
    let log = node.open(
        &format!("{}.log", node.name()),
        OFlags::CREATE | OFlags::WRONLY | OFlags::APPEND,
    )?;
    log.append(b"line\n")?;
    log.close_copy()
}

/// The voters, as `asked` knows them.
pub fn voters(cluster: &Cluster, asked: &Node) -> Vec<Arc<Node>> {
    let status = admin::status(asked).unwrap();
    cluster
        .nodes
        .iter()
        .filter(|node| node.member_in(&status)["role"] != "learner")
        .cloned()
        .collect()
}

/// Cuts the power of all nodes. Only a majority of `voters` boots, and the others stay off.
pub fn check_blackout(cluster: &Cluster, mut voters: Vec<Arc<Node>>) {
    let injector = Injector::new(cluster, &[]);
    injector.power_all_off();
    os::random(|rng| voters.shuffle(rng));
    voters.truncate(voters.len() / 2 + 1);
    for node in &voters {
        sleep(Duration::from_millis(pick(0..8000) >> pick(0..8)));
        trace::line(Some(node.host), format_args!("boots after the blackout"));
        injector.power_on(node);
    }
    voters.iter().for_each(|node| check_writes(node));
}

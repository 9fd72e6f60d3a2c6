//! Invariant 4: programs that only read, as a web server does. A program that also writes soon waits on a cut-off node,
//! and so never sees that node's caches.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile;
use rustix::fs::{OFlags, RenameFlags};

use crate::cluster::Cluster;
use crate::injector::pick;
use crate::node::Node;
use crate::tenant::enter;

const READ_INTERVAL: Duration = Duration::from_millis(100);
/// The permissions of the replaced file have its version.
const VERSION_MAX: u32 = 0o777;

/// Replaces one file, and overwrites another.
fn publish(node: &Node, site: &str, version: u32) -> io::Result<()> {
    let dir = enter(&node.open("", OFlags::DIRECTORY)?, site)?;
    let (new, flags) = (version.to_string(), OFlags::CREATE | OFlags::WRONLY);
    dir.open(&new, flags, version)?;
    dir.rename(&new, "replaced", RenameFlags::empty())?;
    let file = dir.open("overwritten", flags, 0o644)?;
    file.write_all(&version.to_le_bytes())?;
    file.sync()?;
    dir.sync()
}

fn read_until(node: &Node, site: &str, synced: &AtomicU32, stop: &AtomicBool) -> io::Result<()> {
    let dir = node.open(site, OFlags::DIRECTORY)?;
    let file = dir.open("overwritten", OFlags::RDONLY, 0)?;
    while !stop.load(Ordering::Relaxed) {
        let (oldest, mut bytes) = (synced.load(Ordering::Relaxed), [0; 4]);
        let version = if pick(0..4) == 0 {
            file.read_at(&mut bytes, 0)?;
            u32::from_le_bytes(bytes)
        } else {
            dir.mode_of("replaced")? & VERSION_MAX
        };
        assert!(
            version >= oldest,
            "invariant 4: {} has read version {version} after the sync of {oldest}",
            node.name()
        );
        sleep(READ_INTERVAL);
    }
    Ok(())
}

/// One node publishes versions, and all nodes read them, until `stop` is set. The other programs of the round show
/// whether a fault explains errors.
pub fn work(cluster: &Cluster, round: &str, stop: &AtomicBool) {
    let (site, synced) = (&format!("{round}-site"), &AtomicU32::new(0));
    let writer = &cluster.nodes[pick(0..cluster.nodes.len())];
    scope(|scope| {
        for node in &cluster.nodes {
            scope.spawn(move || {
                while read_until(node, site, synced, stop).is_err() && !stop.load(Ordering::Relaxed) {
                    sleep(READ_INTERVAL);
                }
            });
        }
        for version in (1..=VERSION_MAX).take_while(|_| !stop.load(Ordering::Relaxed)) {
            if publish(writer, site, version).is_ok() {
                synced.store(version, Ordering::Relaxed);
            }
            sleep(Duration::from_millis(pick(1000..6000)));
        }
    });
}

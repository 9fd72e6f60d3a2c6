//! An administrator who takes, clones, restores and removes snapshots of a volume while it changes and faults happen.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_proto::volume_request::Action;
use bramble_proto::{VolumeCreate, VolumeRemove, VolumeRestore, VolumeSnapshot};
use bramble_tests::consistency::history::now_us;
use bramble_tests::consistency::mount::ProgramHost;
use rand::Rng as _;
use rand::seq::IteratorRandom as _;
use rustix::fs::OFlags;

use crate::node::Node;
use crate::{admin, auditor, os};

const STEPS_MAX: u8 = 30;
const PAGE_BYTES: usize = 100;
const PAGES: usize = 4;

/// The snapshots and clones that the cluster has confirmed, with the contents of their one file.
pub struct Archive {
    volume: String,
    snapshots: BTreeMap<String, Vec<u8>>,
    clones: BTreeMap<String, Vec<u8>>,
    /// Read the snapshots, each on one node.
    hosts: Vec<Arc<dyn ProgramHost>>,
}

impl Archive {
    pub fn new(volume: String, hosts: Vec<Arc<dyn ProgramHost>>) -> Self {
        Self {
            volume,
            snapshots: BTreeMap::new(),
            clones: BTreeMap::new(),
            hosts,
        }
    }

    /// Works on `node` until `stop` is set, or until a write fails.
    pub fn fill(mut self, node: &Node, stop: &AtomicBool) -> Self {
        let create = VolumeCreate {
            name: self.volume.clone(),
            ..VolumeCreate::default()
        };
        let mut contents = Vec::new();
        if admin::volume(node, Action::Create(create)).is_ok() {
            for step in (1..=STEPS_MAX).take_while(|_| !stop.load(Ordering::Relaxed)) {
                if self.write(node, step, &mut contents).is_err() {
                    break;
                }
                self.administer(node, step, &contents);
                // After a failed restore, the contents are unknown.
                if os::random(|rng| rng.random_bool(0.15)) && self.restore(node, &mut contents).is_err() {
                    break;
                }
                self.hosts[node.host]
                    .pause(Duration::from_millis(os::random(|rng| rng.random_range(10..300))));
            }
        }
        self
    }

    fn write(&self, node: &Node, step: u8, contents: &mut Vec<u8>) -> io::Result<()> {
        let (host, opened_us) = (&*self.hosts[node.host], now_us());
        let dir = host.open(
            &format!("volumes/{}", self.volume),
            OFlags::RDONLY | OFlags::DIRECTORY,
        )?;
        let file = dir.open("file", OFlags::CREATE | OFlags::WRONLY, 0o644)?;
        let offset = os::random(|rng| rng.random_range(0..PAGES * PAGE_BYTES));
        contents.resize(contents.len().max(offset + PAGE_BYTES), 0);
        contents[offset..][..PAGE_BYTES].fill(step);
        assert_eq!(file.write_at(&[step; PAGE_BYTES], offset as u64)?, PAGE_BYTES);
        auditor::sync(host, node.host, &*file, opened_us)
    }

    /// A command that fails may still take effect, so nothing is expected of it.
    fn administer(&mut self, node: &Node, step: u8, contents: &[u8]) {
        let (volume, name) = (self.volume.clone(), format!("{}-{step}", self.volume));
        let snapshot = VolumeSnapshot {
            volume: volume.clone(),
            name: name.clone(),
        };
        if admin::volume(node, Action::Snapshot(snapshot)).is_ok() {
            self.snapshots.insert(name.clone(), contents.to_vec());
        }
        let (chosen, choice) =
            os::random(|rng| (self.snapshots.keys().choose(rng).cloned(), rng.random_range(0..4)));
        match (chosen, choice) {
            (Some(snapshot), 0) => {
                self.snapshots.remove(&snapshot);
                let remove = VolumeRemove {
                    name: volume,
                    snapshot,
                    ..VolumeRemove::default()
                };
                let _ = admin::volume(node, Action::Remove(remove));
            }
            (Some(snapshot), 1) => {
                let expected = self.snapshots[&snapshot].clone();
                let clone = VolumeCreate {
                    name: name.clone(),
                    source_volume: volume,
                    source_snapshot: snapshot,
                    ..VolumeCreate::default()
                };
                if admin::volume(node, Action::Create(clone)).is_ok() {
                    self.clones.insert(name, expected);
                }
            }
            _ => {}
        }
    }

    /// The next snapshot shows whether the restore was right.
    fn restore(&self, node: &Node, contents: &mut Vec<u8>) -> admin::CommandResult<()> {
        let Some((snapshot, old)) = os::random(|rng| self.snapshots.iter().choose(rng)) else {
            return Ok(());
        };
        contents.clone_from(old);
        let restore = VolumeRestore {
            volume: self.volume.clone(),
            snapshot: snapshot.clone(),
            force: true,
        };
        admin::volume(node, Action::Restore(restore))
    }

    /// Reads all snapshots and clones. Returns their number.
    pub fn verify(&self) -> u64 {
        let snapshots = self
            .snapshots
            .iter()
            .map(|(name, bytes)| (format!(".snapshots/{}/{name}", self.volume), bytes));
        let clones = self
            .clones
            .iter()
            .map(|(name, bytes)| (format!("volumes/{name}"), bytes));
        for ((path, expected), host) in snapshots.chain(clones).zip(self.hosts.iter().cycle()) {
            let found = host
                .open(&format!("{path}/file"), OFlags::RDONLY)
                .and_then(|file| file.read_all());
            assert_eq!(
                found.as_ref().ok(),
                Some(expected),
                "{path}: {:?}",
                found.as_ref().err()
            );
        }
        (self.snapshots.len() + self.clones.len()) as u64
    }
}

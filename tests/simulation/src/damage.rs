//! The fault that flips bits in the files of a store.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::RECOVERY_TIME_MAX;
use crate::faults::Fault;
use crate::injector::{Injector, pick, poll};
use crate::node::Node;
use crate::store_files::StoreFile;
use crate::{os, trace};

/// Most bytes of a store are garbage, so a single flip seldom meets a read.
const BYTES_PER_FLIP: usize = 16 << 10;
/// Payloads are smaller than chunks.
const JOURNAL_BYTES_PER_FLIP: usize = 1 << 10;
/// Then the administrator replaces the device.
const FAILED_STARTS_MAX: usize = 3;

/// Returns whether a bit has flipped.
fn flip_bits(node: &Node, kind: StoreFile) -> bool {
    let disk = node.device.contents();
    let mut paths = kind.paths(&disk);
    let is_single = kind == StoreFile::Note || pick(0..4) == 0;
    if is_single && !paths.is_empty() {
        paths = vec![paths.swap_remove(pick(0..paths.len()))];
    }
    let mut has_flipped = false;
    for path in paths {
        let bytes = disk.contents(&path).unwrap();
        // A segment of the journal ends with zeros.
        let unused = bytes.rchunks(512).take_while(|sector| **sector == [0; 512]);
        let len = bytes.len() - 512 * unused.count();
        let flips = if is_single {
            len.min(1)
        } else {
            len.div_ceil(if kind == StoreFile::Journal {
                JOURNAL_BYTES_PER_FLIP
            } else {
                BYTES_PER_FLIP
            })
        };
        trace::line(
            Some(node.host),
            format_args!("{flips} bits flip in {}", path.display()),
        );
        for _ in 0..flips {
            disk.flip_bits(&path, pick(0..len as u64), 1 << pick(0..8))
                .unwrap();
            has_flipped = true;
        }
    }
    has_flipped
}

impl Injector<'_> {
    pub fn damage(&self, node: &Arc<Node>, fault: Fault) -> bool {
        if fault.file == StoreFile::Journal {
            // The next daemon has no entries in its cache.
            node.daemon().into_iter().for_each(os::kill);
            poll(Duration::from_secs(1), || !node.is_served());
            poll(RECOVERY_TIME_MAX, || node.is_served());
        }
        node.state().has_damage = true;
        let has_flipped = flip_bits(node, fault.file);
        node.mount().inspect(|mount| mount.drop_all_pages());
        self.last(Duration::ZERO);
        if fault.file == StoreFile::Pack {
            std::thread::sleep(fault.lasts);
            return has_flipped;
        }
        // A daemon reads most other files only at its start.
        self.power_off(node);
        node.state().errors.clear();
        self.power_on(node);
        let refuses = || node.state().errors.len() >= FAILED_STARTS_MAX;
        poll(RECOVERY_TIME_MAX, || node.is_served() || refuses());
        if refuses() || node.is_temporary() {
            let errors = node.state().errors.concat();
            assert!(
                fault.file == StoreFile::Note
                    || node.is_temporary()
                    || errors.contains("replace this device"),
                "invariant 8: {} does not repair its store: {errors}",
                node.name()
            );
            self.power_off(node);
            self.join_blank(node);
        }
        has_flipped
    }
}

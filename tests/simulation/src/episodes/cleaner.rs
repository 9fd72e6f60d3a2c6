//! Invariants 2 and 13: the cleaner empties sparse chunks at rest, and takes back no write that meets its move.

use std::io;
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile;
use rustix::fs::OFlags;

use super::any_node;
use crate::cluster::{Cluster, JOIN_TIME_MAX, must_work, must_work_within};
use crate::contents::Contents;
use crate::injector::pick;
use crate::report::Report;
use crate::tenant::read_file;
use crate::{os, trace};

const PATH: &str = "sparse";
/// Fills several packs, because the cleaner leaves the newest one alone.
const FILE_BYTES: usize = 6 << 20;
/// An overwrite spares the first [`KEPT_BYTES`] of each such piece.
const PIECE_BYTES: usize = 256 << 10;
const KEPT_BYTES: usize = 16 << 10;
/// So few bytes commit sooner than the cleaner's new chunk.
const MARK_BYTES: usize = 16;
const CLEANER_START_MAX: Duration = Duration::from_secs(120);

/// Writes new bytes into the file and into its `model`: `len` of each piece, from `start` on.
fn write_pieces(file: &dyn OpenFile, model: &mut [u8], start: usize, len: usize) -> io::Result<()> {
    for offset in (start..FILE_BYTES).step_by(PIECE_BYTES) {
        let bytes = Contents::Random.bytes(pick(0..u64::MAX), len);
        assert_eq!(file.write_at(&bytes, offset as u64)?, len);
        model[offset..][..len].copy_from_slice(&bytes);
    }
    file.sync()
}

fn wait_for_cleaner() {
    let deadline = os::now() + CLEANER_START_MAX;
    while trace::take_cleaning_host().is_none() {
        assert!(os::now() < deadline, "invariant 13: no cleaner starts at rest");
        sleep(Duration::from_millis(1));
    }
}

pub fn overwrite_what_the_cleaner_moves(cluster: &Cluster, report: &mut Report) {
    let node = any_node(cluster);
    let mut model = vec![0; FILE_BYTES];
    let file = must_work_within(JOIN_TIME_MAX, "the overwrite of a file", || {
        let file = node.open(PATH, OFlags::CREATE | OFlags::WRONLY)?;
        write_pieces(&file, &mut model, 0, PIECE_BYTES)?;
        write_pieces(&file, &mut model, KEPT_BYTES, PIECE_BYTES - KEPT_BYTES)?;
        Ok(file)
    });

    trace::take_cleaning_host();
    wait_for_cleaner();
    must_work("a write beside the cleaner", || {
        write_pieces(&file, &mut model, 0, MARK_BYTES)
    });

    // Long enough for the move that has begun.
    sleep(Duration::from_secs(5));
    let read = || read_file(&cluster.other_than(node).open_root()?, PATH);
    assert!(
        must_work("a read after the cleaner", read) == model,
        "invariant 2: the cleaner has changed a file"
    );
    report.count("writes beside a resting cleaner");
}

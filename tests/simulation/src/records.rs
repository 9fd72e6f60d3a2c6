//! Records are marked bytes. The devices look for them, so a program can count its copies when fsync returns.

use std::io;

use bramble_tests::consistency::history::{Act, Call, Object, Outcome, now_us};
use bramble_tests::consistency::mount::{OpenFile, ProgramHost};

/// Begins each record in the bytes on a device. The number of the record follows.
const RECORD_MARK: &[u8; 8] = b"record: ";
pub const SMALL_BYTES: usize = 100;
const ZSTD_MAGIC: &[u8] = &zstd_safe::MAGICNUMBER.to_le_bytes();
/// Random bytes can look like the header of a larger frame.
const DECODED_BYTES_MAX: u64 = 8 << 20;
/// Stands for all files that the model of the consistency test does not know.
const OBJECT: Object = Object::Register(u8::MAX);

/// A large record is stored as a chunk, and a small one in the journal.
pub fn record_bytes(record: u64, is_large: bool) -> Vec<u8> {
    // The border of two frames can split one of them.
    let mut bytes = [*RECORD_MARK, record.to_le_bytes()].concat().repeat(2);
    bytes.resize(if is_large { 600 << 10 } else { SMALL_BYTES }, 1);
    bytes
}

/// The records in bytes that a daemon writes, also in compressed ones.
pub fn records_in(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let decode = |at: usize| {
        let stored = &bytes[at..][..zstd_safe::find_frame_compressed_size(&bytes[at..]).ok()?];
        let len = zstd_safe::get_frame_content_size(stored).ok()??;
        let mut decoded = vec![0; len.min(DECODED_BYTES_MAX) as usize];
        raftstore::compression::expand(stored, &mut decoded).ok()?;
        Some(Vec::from_iter(raw_records_in(&decoded)))
    };
    let compressed = memchr::memmem::find_iter(bytes, ZSTD_MAGIC).filter_map(decode);
    raw_records_in(bytes).chain(compressed.flatten())
}

fn raw_records_in(bytes: &[u8]) -> impl Iterator<Item = u64> {
    memchr::memmem::find_iter(bytes, RECORD_MARK).filter_map(|at| {
        Some(u64::from_le_bytes(
            *bytes[at + RECORD_MARK.len()..].first_chunk()?,
        ))
    })
}

/// Syncs a file that the model does not know.
pub fn sync(host: &dyn ProgramHost, node: usize, file: &dyn OpenFile, opened_us: u64) -> io::Result<()> {
    let start_us = now_us();
    file.sync().inspect_err(|error| {
        // This fsync may have reported a loss. Files that are opened later then do not, so the model must know.
        if error.raw_os_error() == Some(libc::EIO) {
            host.note(&Call {
                object: OBJECT,
                node,
                start_us,
                end_us: now_us(),
                act: Act::Sync,
                outcome: Outcome::Failed(libc::EIO),
                opened_us,
            });
        }
    })
}

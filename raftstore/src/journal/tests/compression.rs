//! Payloads that shrink.

use super::*;
use crate::compression::{DecodedSize, StoredSize};
use crate::journal::Salvage;
use crate::journal::format::{ChecksumSeed, DECODED_BYTES_MAX, RecordKind, decode_record, encode_record};

const PAYLOAD_BYTES: usize = 40_000;

fn with_large_segments(disk: &SimDisk) -> Arc<Journal> {
    let options = JournalOptions {
        segment_bytes: 1 << 20,
        ..options()
    };
    try_open(disk, options).unwrap().0
}

/// The journal has entries 1 to 4, and has compressed the last one. Returns it with the bytes that each has taken.
fn of_both_forms(disk: &SimDisk) -> (Arc<Journal>, [u64; 4]) {
    let journal = with_large_segments(disk);
    eventually("a spare segment", || journal.stats().free_segments == 1);
    let written = [1, 2, 3, 4].map(|index| {
        if index == 3 {
            journal.start_compression();
        }
        let before = journal.stats().written_bytes;
        fill(&journal, 1, index..index + 1, PAYLOAD_BYTES);
        journal.stats().written_bytes - before
    });
    journal.note_committed(log_id(1, 4));
    (journal, written)
}

#[test]
fn only_the_device_sees_a_difference() {
    let disk = SimDisk::new();
    let (journal, written) = of_both_forms(&disk);
    assert_eq!(written, [40_960, 40_960, 40_960, 4096]);
    let decoded_bytes = journal.stats().decoded_bytes;
    assert_eq!(decoded_bytes as usize / PAYLOAD_BYTES, 4);
    let expected = Vec::from_iter((1..5).map(|index| entry(1, index, PAYLOAD_BYTES)));
    assert_eq!(read(&journal, 1..5).unwrap(), expected);
    drop(journal);

    let salvage = Salvage::open(&disk, Path::new(DIR), &identity()).unwrap();
    assert_eq!(salvage.entry(4).as_ref(), expected.last());
    let journal = with_large_segments(&disk.crash(1));
    assert_eq!(journal.stats().decoded_bytes, decoded_bytes);
    assert_eq!(read(&journal, 1..5).unwrap(), expected);
    let piece = block_on(journal.read(3..5, PAYLOAD_BYTES * 3 / 2)).unwrap();
    assert_eq!(piece.len(), 1, "a reader's limit counts decoded bytes");
    purge(&journal, log_id(1, 4));
    assert_eq!(journal.payload(4).unwrap(), Some(payload(1, 4, PAYLOAD_BYTES)));
    journal.set_payload_low_watermark(5);
    assert_eq!(journal.stats().decoded_bytes, 0);
}

#[test]
fn a_journal_of_zeros_reaches_its_limit() {
    let journal = with_large_segments(&SimDisk::new());
    journal.start_compression();
    for index in 1..=40 {
        let mut entry = entry(1, index, 0);
        crate::journal::cache::put_payload(&mut entry, vec![0; 512 << 10].into());
        append(&journal, vec![entry]).unwrap();
    }
    let stats = journal.stats();
    assert_eq!((stats.live_bytes >> 20, stats.weighted_bytes() >> 20), (1, 5));
    assert_eq!(StoredSize(7).weighted(DecodedSize(7)), StoredSize(7));
}

#[test]
fn a_payload_that_has_valid_checksums_and_does_not_decode_is_damage() {
    let disk = SimDisk::new();
    drop(of_both_forms(&disk));
    let journal = with_large_segments(&disk);
    let (bytes, seed) = (
        disk.contents(&segment(0)).unwrap(),
        ChecksumSeed::new(&identity(), 0, 1),
    );
    let compressed = |at: usize| {
        Some((
            at,
            decode_record(&bytes[at..], seed).filter(|record| record.header.index == 4)?,
        ))
    };
    let (at, record) = (64..bytes.len()).step_by(4096).find_map(compressed).unwrap();
    let mut garbled = record.payload.to_vec();
    garbled[..8].fill(1);
    let mut forged = Vec::new();
    encode_record(
        &mut forged,
        seed,
        RecordKind::Entry,
        4,
        record.body,
        &garbled,
        record.header.decoded_bytes,
    );
    disk.corrupt(&segment(0), at as u64, &forged).unwrap();
    let error = journal.payload(4).unwrap_err();
    assert!(error.to_string().contains("cannot be decoded"), "{error}");
    assert_eq!(journal.stats().damaged_reads, 1);

    forged.clear();
    encode_record(
        &mut forged,
        seed,
        RecordKind::Entry,
        4,
        b"",
        b"",
        Some(DECODED_BYTES_MAX as u32 + 1),
    );
    assert_eq!(decode_record(&forged, seed), None);
}

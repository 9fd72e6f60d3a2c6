//! Keeps the list of this node's damaged copies of chunks over a restart, in a small file beside the *packs*.
//! Those are the append-only files that hold a *record* for each chunk.
//!
//! A start lists the chunks, but reads the bytes of only the last written ones. So it does not see damage
//! inside of the others. Without the list, the node would report that it has all its chunks, until a read or
//! a scrub (the regular read of all chunks) found the damage again.
//!
//! An entry names the chunk and the position of its record. A repair writes a new record elsewhere, so the
//! old entry loses its effect, and the list need not be saved for that. A list that is damaged itself is
//! ignored. `docs/FORMAT.md` has the layout.
//!
//! No read depends on the list, because each read verifies its bytes. A lost entry only delays a repair, and
//! a wrong one causes a needless repair. A save replaces the file atomically, so a crash leaves the old list
//! or the new one.

use std::io;

use raftstore::meta::ChunkId;

use super::files::PackFiles;
use super::index::{Index, Location};

const NAME: &str = "known-damage";
const MAGIC: [u8; 8] = *b"BRMBLDMG";
/// The magic, the crc of all entries, and four zeros.
const HEADER_BYTES: usize = 16;
/// The chunk's session and number, and the pack and block of its record.
const ENTRY_BYTES: usize = 24;
/// A device with more damaged chunks than this must be replaced anyway. Reads and scrubbing find the others
/// again.
const ENTRIES_MAX: usize = 65_536;

fn encode(damaged: &[(ChunkId, Location)]) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    for (id, at) in damaged.iter().take(ENTRIES_MAX) {
        bytes.extend_from_slice(&id.session.to_le_bytes());
        bytes.extend_from_slice(&id.seq.to_le_bytes());
        bytes.extend_from_slice(&at.pack.to_le_bytes());
        bytes.extend_from_slice(&at.block().to_le_bytes());
    }

    bytes[..8].copy_from_slice(&MAGIC);
    let crc = crc32fast::hash(&bytes[HEADER_BYTES..]);
    bytes[8..12].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// The chunks in the list with pack and block of their records; `None` if the list itself is damaged.
fn decode(bytes: &[u8]) -> Option<Vec<(ChunkId, u32, u32)>> {
    let (header, entries) = bytes.split_at_checked(HEADER_BYTES)?;
    let crc = u32::from_le_bytes(header[8..12].try_into().ok()?);
    if header[..8] != MAGIC || crc != crc32fast::hash(entries) {
        return None;
    }

    let entry = |bytes: &[u8; ENTRY_BYTES]| {
        let id = ChunkId {
            session: u64::from_le_bytes(bytes[..8].try_into().ok()?),
            seq: u64::from_le_bytes(bytes[8..16].try_into().ok()?),
        };
        let pack = u32::from_le_bytes(bytes[16..20].try_into().ok()?);
        Some((id, pack, u32::from_le_bytes(bytes[20..24].try_into().ok()?)))
    };
    entries.as_chunks().0.iter().map(entry).collect()
}

/// Replaces the list.
pub(super) fn save(files: &PackFiles, damaged: &[(ChunkId, Location)]) -> io::Result<()> {
    files.replace_note(NAME, &encode(damaged))
}

/// Marks the listed chunks as damaged, except those that have another record by now.
pub(super) fn load(files: &PackFiles, index: &mut Index) {
    let bytes = match files.note(NAME, HEADER_BYTES + ENTRIES_MAX * ENTRY_BYTES) {
        Ok(bytes) => bytes.unwrap_or_default(),
        Err(error) => {
            tracing::warn!(%error, "cannot read the list of damaged chunks");
            return;
        }
    };

    // A missing list has no bytes. It fails to decode as a damaged one does, and both mark nothing.
    for (id, pack, block) in decode(&bytes).unwrap_or_default() {
        if let Some(at) = index.get(id)
            && (at.pack, at.block()) == (pack, block)
        {
            index.mark_damaged(id, at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::format::RecordSize;
    use super::*;

    #[test]
    fn fuzz_the_list() {
        bramble_fuzz::run(NAME, &[vec![1; 2 * ENTRY_BYTES]], &|entries| {
            let crc = crc32fast::hash(entries).to_le_bytes();
            decode(entries).is_some() | decode(&[&MAGIC[..], &crc, &[0; 4], entries].concat()).is_some()
        });
    }

    #[test]
    fn a_list_survives_a_round_trip_and_a_damaged_one_is_ignored() {
        let id = |seq| ChunkId { session: 7, seq };
        let mut bytes = encode(&[
            (id(1), Location::new(3, 17, RecordSize::of_body(5, None))),
            (id(2), Location::new(4, 1, RecordSize::of_body(9, None))),
        ]);
        assert_eq!(decode(&bytes), Some(vec![(id(1), 3, 17), (id(2), 4, 1)]));
        assert_eq!(decode(&encode(&[])), Some(vec![]));
        bytes[20] ^= 1;
        assert_eq!(decode(&bytes), None);
        assert_eq!(decode(&bytes[..9]), None);
    }
}

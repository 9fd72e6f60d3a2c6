//! Rebuilds the index when a store is opened, also after a crash or a power cut.
//!
//! Chunks are *records* in append-only files, the *packs*. A *sealed* pack ends with a directory, so one read
//! usually lists its chunks. A pack without a readable directory is scanned from header to header. Bytes
//! inside a chunk cannot pass for a header, even if they are a copy of a pack, because a header is valid only
//! in the cluster, pack and block that it names.
//!
//! The difficulty is to tell a torn write, which is harmless, from damage, which needs repair. The writer
//! syncs each pack before it begins the next, so only the newest pack can have unfinished writes. Each record
//! there says up to which block its pack was durable when the record was written. The writer raises that
//! figure only after a successful sync, so it is true even in a record that was never synced itself. Recovery
//! takes the highest such *mark* (`durable_to`):
//!
//! - Beyond the mark, it verifies each record in full, and drops the incomplete ones without counting them as
//!   damage. A write that a power cut has torn was never acknowledged. The last acknowledged records are
//!   beyond the mark too, because no later record vouches for them. If one of those is damaged, it is dropped
//!   as well, and repair finds it missing.
//! - Below the mark, a gap between records is damage. It is counted, and *repair*, a background task, fetches
//!   the missing chunks from other nodes. The chunks' bytes there are not read: reads and the regular scrub
//!   of all chunks verify them later.
//!
//! Recovery then writes the good records beyond the mark again, and syncs the pack, because they may so far
//! be only in the kernel's cache. So each chunk that the index shows as good is durable.
//!
//! Packs are read from oldest to newest. So if a chunk was written again, to move or to repair it, the later
//! record wins. All records of a chunk have the same bytes. If the later one is torn, the earlier one is
//! still there, because the writer removes its pack only after the later one is durable. Deletions are not
//! recorded, so deleted chunks can come back, and the background work drops them again.

use std::io;
use std::path::Path;
use std::sync::Arc;

use raftstore::disk::{Disk, DiskFile, is_unreadable};

use super::error::ChunkStoreError;
use super::files::{PackFiles, at_block};
use super::format::{
    BLOCK_BYTES, DirectoryEntry, FORMAT_VERSION, PACK_BLOCKS_MAX, PackHeader, RecordPosition, StoreIdentity,
    body_blocks, decode_chunk_header, decode_directory, decode_directory_header, decode_pack_header,
    decode_void, encode_pack_header, encode_void, pack_name, parse_pack_name,
};
use super::index::{Index, Location};

/// A start reads the headers of this many of the newest packs, where a later format would show. In an older pack, a
/// valid directory proves the cluster and the pack's number. That halves the reads of a large store.
const CHECKED_HEADERS_MAX: usize = 64;

/// The pack that new chunks are appended to.
pub(super) struct ActivePack {
    pub(super) pack: u32,
    pub(super) file: Arc<dyn DiskFile>,
    /// First free block.
    pub(super) end: u32,
    /// Blocks below this are on the device.
    pub(super) durable_to: u32,
    /// The chunks that its directory will list.
    pub(super) entries: Vec<DirectoryEntry>,
}

/// What [`recover`] found.
pub(super) struct Recovered {
    pub(super) index: Index,
    pub(super) active: Option<ActivePack>,
    /// Number for the next new pack.
    pub(super) next_pack: u32,
    /// Number of damaged stretches of blocks.
    pub(super) bad_blocks: u64,
}

/// What recovery has found in one pack.
struct PackContents {
    /// The good records, in the order of their blocks.
    entries: Vec<DirectoryEntry>,
    /// The pack takes no more chunks.
    sealed: bool,
    /// The first block after the last good record, or after the whole file if the pack is sealed.
    end: u32,
    /// Everything below this block was durable once.
    durable_to: u32,
    /// The pack's first block is damaged.
    headless: bool,
    bad_blocks: u64,
}

/// Finds the chunks of all packs in `dir`. Removes incomplete records from the newest pack, and makes it
/// durable.
pub(super) fn recover(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    files: &PackFiles,
    identity: StoreIdentity,
) -> Result<Recovered, ChunkStoreError> {
    let io = |error: io::Error| ChunkStoreError::Io(format!("{}: {error}", dir.display()));
    disk.create_dir_all(dir).map_err(io)?;
    let mut packs: Vec<u32> = disk
        .list(dir)
        .map_err(io)?
        .iter()
        .filter_map(|name| parse_pack_name(name))
        .collect();
    packs.sort_unstable();

    // Make the packs' names durable first. Otherwise a power cut could still remove a pack whose chunks this
    // daemon has reported as durable.
    disk.sync_dir(dir).map_err(io)?;

    let newest = packs.last().copied();
    let mut recovered = Recovered {
        index: Index::default(),
        active: None,
        next_pack: newest.map_or(1, |pack| pack.saturating_add(1)),
        bad_blocks: 0,
    };
    for (newer_packs, pack) in (0..packs.len()).rev().zip(packs) {
        let file = match files.get(pack) {
            // Its chunks count as missing, so repair fetches them from other nodes.
            Err(error) if is_unreadable(&error) => {
                tracing::error!(pack, %error, "cannot open a pack; repair fetches its chunks");
                recovered.bad_blocks += 1;
                continue;
            }
            file => file.map_err(io)?,
        };
        let scan = scan_pack(file.as_ref(), identity, pack, newer_packs).map_err(io_or(io))?;
        recovered.bad_blocks += scan.bad_blocks;

        if scan.entries.is_empty() {
            if scan.bad_blocks > 0 {
                tracing::error!(
                    pack,
                    "a pack has no readable chunk; it was renamed to damaged-..."
                );
                files.set_aside(pack).map_err(io)?;
            } else {
                files.remove(pack).map_err(io)?;
            }
            continue;
        }

        for entry in &scan.entries {
            recovered
                .index
                .insert(entry.id, Location::new(pack, entry.block, entry.size));
        }
        let records_end = scan.entries.iter().map(DirectoryEntry::end).max();
        let info = recovered.index.pack_mut(pack);
        // All packs count as sealed here. The newest one is reopened below, once it is durable.
        info.sealed = true;
        // The `- 1` leaves out the pack's header.
        info.record_blocks = records_end.unwrap_or(1) - 1;
        info.blocks = blocks_of(file.as_ref()).map_err(io)?;

        if newest == Some(pack) {
            match make_durable(file.as_ref(), identity, pack, &scan) {
                // Its chunks can still be read, and the next chunk begins a new pack.
                Err(error) if is_unreadable(&error) => {
                    tracing::error!(pack, %error, "cannot write to the newest pack; using a new one");
                    recovered.bad_blocks += 1;
                    // The records beyond the mark may be only in the kernel's cache. Marking them as damaged
                    // has them repaired, and keeps other nodes from dropping their copies because of these.
                    for entry in scan.entries.iter().filter(|entry| entry.block >= scan.durable_to) {
                        let location = Location::new(pack, entry.block, entry.size);
                        recovered.index.mark_damaged(entry.id, location);
                    }
                    continue;
                }
                made => made.map_err(io)?,
            }

            if !scan.sealed {
                info.sealed = false;
                info.blocks = scan.end;
            }
            recovered.active = (!scan.sealed).then_some(ActivePack {
                pack,
                file,
                end: scan.end,
                durable_to: scan.end,
                entries: scan.entries,
            });
        }
    }
    Ok(recovered)
}

/// Makes the newest pack durable, and removes what a power cut tore. A crash in between does no harm: no good
/// record changes, and the next start does the same again.
fn make_durable(
    file: &dyn DiskFile,
    identity: StoreIdentity,
    pack: u32,
    scan: &PackContents,
) -> io::Result<()> {
    if !scan.sealed {
        cover_torn(file, identity, pack, scan)?;
    }
    // Before the pack's first sync, its header may be only in the kernel's cache, too.
    if scan.headless || scan.durable_to == 0 {
        file.write_all_at(&encode_pack_header(&identity, pack), 0)?;
    }
    rewrite_undurable(file, scan)?;
    if !scan.sealed {
        file.set_len(at_block(scan.end))?;
    }
    file.sync_data()
}

enum ScanError {
    Io(io::Error),
    Store(ChunkStoreError),
}

impl From<io::Error> for ScanError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Turns a [`ScanError`] into the store's error, and uses `io` for an I/O error.
fn io_or(io: impl Fn(io::Error) -> ChunkStoreError) -> impl Fn(ScanError) -> ChunkStoreError {
    move |error| match error {
        ScanError::Io(error) => io(error),
        ScanError::Store(error) => error,
    }
}

fn blocks_of(file: &dyn DiskFile) -> io::Result<u32> {
    Ok(u32::try_from(file.len()? / BLOCK_BYTES as u64).unwrap_or(u32::MAX))
}

/// Finds the good records of a pack without changing it. `newer_packs` is the number of packs after this one.
fn scan_pack(
    file: &dyn DiskFile,
    identity: StoreIdentity,
    pack: u32,
    newer_packs: usize,
) -> Result<PackContents, ScanError> {
    let blocks = blocks_of(file)?;
    let newest = newer_packs == 0;
    let directory = read_directory(file, identity, pack, blocks);
    let header = if directory.is_some() && newer_packs >= CHECKED_HEADERS_MAX {
        PackHeader::Good { identity, pack }
    } else {
        read_block(file, 0).map_or(PackHeader::Damaged, |block| decode_pack_header(&block))
    };
    let headless = match header {
        PackHeader::Newer(found) => {
            return Err(ScanError::Store(ChunkStoreError::NewerFormat {
                found,
                supported: FORMAT_VERSION,
            }));
        }
        PackHeader::Good { identity: found, .. } if found != identity => {
            return Err(ScanError::Store(ChunkStoreError::OtherCluster(pack_name(pack))));
        }
        PackHeader::Good { .. } => false,
        PackHeader::Damaged => true,
    };

    let mut scan = match directory {
        Some((durable_to, entries)) => {
            // An older pack was synced as a whole before the next one began.
            let durable_to = if newest { durable_to } else { blocks };
            PackContents {
                entries,
                sealed: true,
                end: blocks,
                durable_to,
                headless,
                bad_blocks: 0,
            }
        }
        None => scan_records(file, identity, pack, blocks, newest),
    };

    // Keep a record beyond the mark only if all its bytes are intact.
    let durable_to = scan.durable_to;
    let listed = scan.entries.len();
    scan.entries
        .retain(|entry| entry.block < durable_to || is_whole(file, identity, pack, entry));
    // A directory must not list torn records. If it does, it is given up, and the pack becomes active again.
    scan.sealed &= scan.entries.len() == listed;
    if !scan.sealed {
        scan.end = scan.entries.last().map_or(1, DirectoryEntry::end);
    }
    scan.headless = headless;
    // A bad header is damage only if the pack was ever synced. Otherwise a power cut has interrupted its
    // creation.
    scan.bad_blocks += u64::from(headless && durable_to > 0);
    Ok(scan)
}

/// The chunks in the directory of a sealed pack; `None` if it has no readable directory.
pub(super) fn listed(file: &dyn DiskFile, identity: StoreIdentity, pack: u32) -> Option<Vec<DirectoryEntry>> {
    let blocks = blocks_of(file).ok()?;
    read_directory(file, identity, pack, blocks).map(|(_, entries)| entries)
}

/// The directory of a sealed pack, and up to which block the pack was durable when it was sealed.
fn read_directory(
    file: &dyn DiskFile,
    identity: StoreIdentity,
    pack: u32,
    blocks: u32,
) -> Option<(u32, Vec<DirectoryEntry>)> {
    let position = RecordPosition {
        identity,
        pack,
        block: blocks.checked_sub(1)?,
    };
    // The directory's header is the last block, and its body comes before it. For a pack of large chunks the
    // body has only one block, so one read of two blocks usually gets both.
    let mut body = vec![0; 2 * BLOCK_BYTES];
    file.read_exact_at(&mut body, at_block(blocks.checked_sub(2)?))
        .ok()?;

    let header = decode_directory_header(&body[BLOCK_BYTES..], &position)?;
    body.resize(header.body_len as usize, 0);
    if body.len() > BLOCK_BYTES {
        file.read_exact_at(&mut body, at_block(position.block - body_blocks(header.body_len)))
            .ok()?;
    }
    let entries = decode_directory(&header, &position, &body)?;
    Some((header.durable_to, entries))
}

/// Writes a *void*, a header that says "skip these blocks", over each torn record between good ones in the
/// newest pack. Later records will say that everything before them was durable, so at the next start an
/// uncovered gap would count as damage.
fn cover_torn(
    file: &dyn DiskFile,
    identity: StoreIdentity,
    pack: u32,
    scan: &PackContents,
) -> io::Result<()> {
    // The first block after the previous record. Block 0 is the pack's header.
    let mut past = 1;
    for entry in &scan.entries {
        // A gap below the mark is real damage, and stays uncovered.
        if past >= scan.durable_to && entry.block > past {
            let position = RecordPosition {
                identity,
                pack,
                block: past,
            };
            file.write_all_at(&encode_void(&position, entry.block - past), at_block(past))?;
        }
        past = entry.end();
    }
    Ok(())
}

/// Writes everything again that may not be on the device. After a failed fdatasync, Linux keeps the pages but
/// marks them as clean. So the bytes can be read, and another sync alone would succeed without writing them.
fn rewrite_undurable(file: &dyn DiskFile, scan: &PackContents) -> io::Result<()> {
    let rewrite = |from: u32, past: u32| {
        let mut bytes = vec![0; (past - from) as usize * BLOCK_BYTES];
        file.read_exact_at(&mut bytes, at_block(from))?;
        file.write_all_at(&bytes, at_block(from))
    };

    let mut records_end = 1;
    for entry in &scan.entries {
        records_end = entry.end();
        if entry.block >= scan.durable_to {
            rewrite(entry.block, records_end)?;
        }
    }
    if scan.sealed && records_end < scan.end {
        // The directory.
        rewrite(records_end, scan.end)?;
    }
    Ok(())
}

/// Finds the records of a pack without a directory. It jumps from each valid header to the next, and searches
/// block by block where there is none.
fn scan_records(
    file: &dyn DiskFile,
    identity: StoreIdentity,
    pack: u32,
    blocks: u32,
    newest: bool,
) -> PackContents {
    let mut entries = Vec::new();
    // The first block of each stretch without a valid header.
    let mut gaps = Vec::new();
    // In the newest pack, only the records can prove that something was durable. An older one was synced as a
    // whole.
    let mut durable_to = if newest { 0 } else { blocks };
    let mut in_gap = false;
    let mut at = 1;
    while at < blocks.min(PACK_BLOCKS_MAX) {
        let position = RecordPosition {
            identity,
            pack,
            block: at,
        };
        // An unreadable block becomes an empty one, which is no valid header.
        let block = read_block(file, at).unwrap_or_default();
        if let Some(void) = decode_void(&block, &position) {
            at = at.saturating_add(void);
            in_gap = false;
            continue;
        }
        match decode_chunk_header(&block, &position) {
            Some(header) if at + header.size().blocks() <= blocks => {
                durable_to = durable_to.max(header.durable_to);
                entries.push(DirectoryEntry {
                    id: header.id,
                    block: at,
                    size: header.size(),
                });
                at += header.size().blocks();
                in_gap = false;
            }
            _ => {
                if !in_gap {
                    gaps.push(at);
                }
                in_gap = true;
                at += 1;
            }
        }
    }

    let bad_blocks = gaps.iter().filter(|gap| **gap < durable_to).count() as u64;
    PackContents {
        entries,
        sealed: !newest,
        end: blocks,
        durable_to,
        headless: false,
        bad_blocks,
    }
}

/// Whether a record can be read, and all its bytes match their checksums.
fn is_whole(file: &dyn DiskFile, identity: StoreIdentity, pack: u32, entry: &DirectoryEntry) -> bool {
    let position = RecordPosition {
        identity,
        pack,
        block: entry.block,
    };
    let Some(header) = read_block(file, entry.block).and_then(|block| decode_chunk_header(&block, &position))
    else {
        return false;
    };
    let mut body = vec![0; header.body_len as usize];
    (header.id, header.size()) == (entry.id, entry.size)
        && file.read_exact_at(&mut body, at_block(entry.block + 1)).is_ok()
        && header.bad_blocks(0, &body) == 0
}

fn read_block(file: &dyn DiskFile, block: u32) -> Option<Vec<u8>> {
    let mut bytes = vec![0; BLOCK_BYTES];
    file.read_exact_at(&mut bytes, at_block(block)).ok()?;
    Some(bytes)
}

//! Finds the chunks of a store when it is opened, also after a crash.
//!
//! A sealed pack ends with a directory, so one read usually lists its chunks. Only the newest pack can have
//! unfinished writes after a power cut. Each record says up to which block its pack was durable when the
//! record was written. Recovery verifies all records beyond the highest such mark, and drops incomplete ones:
//! they were never acknowledged. Errors below the mark are damage. They are counted, and repair fetches those
//! chunks from other nodes.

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

struct Scan {
    entries: Vec<DirectoryEntry>,
    sealed: bool,
    /// First block after the last good record.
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
    // The packs' names must be durable first: a crash must not remove a pack whose chunks are reported as
    // durable.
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
        info.sealed = true;
        info.record_blocks = records_end.unwrap_or(1) - 1;
        info.blocks = blocks_of(file.as_ref()).map_err(io)?;
        if newest == Some(pack) {
            match make_durable(file.as_ref(), identity, pack, &scan) {
                // Its chunks can still be read, and the next chunk begins a new pack.
                Err(error) if is_unreadable(&error) => {
                    tracing::error!(pack, %error, "cannot write to the newest pack; using a new one");
                    recovered.bad_blocks += 1;
                    // The last records may be only in the kernel's cache. No node may drop its copy for them.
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

/// Makes the newest pack durable, and removes what a power cut tore.
fn make_durable(file: &dyn DiskFile, identity: StoreIdentity, pack: u32, scan: &Scan) -> io::Result<()> {
    if !scan.sealed {
        cover_torn(file, identity, pack, scan)?;
    }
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

fn io_or(io: impl Fn(io::Error) -> ChunkStoreError) -> impl Fn(ScanError) -> ChunkStoreError {
    move |error| match error {
        ScanError::Io(error) => io(error),
        ScanError::Store(error) => error,
    }
}

fn blocks_of(file: &dyn DiskFile) -> io::Result<u32> {
    Ok(u32::try_from(file.len()? / BLOCK_BYTES as u64).unwrap_or(u32::MAX))
}

fn scan_pack(
    file: &dyn DiskFile,
    identity: StoreIdentity,
    pack: u32,
    newer_packs: usize,
) -> Result<Scan, ScanError> {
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
            let durable_to = if newest { durable_to } else { blocks };
            Scan {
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
    let durable_to = scan.durable_to;
    let listed = scan.entries.len();
    scan.entries
        .retain(|entry| entry.block < durable_to || is_whole(file, identity, pack, entry));
    // The directory must not list torn records. So it is dropped, and the pack takes further chunks.
    scan.sealed &= scan.entries.len() == listed;
    if !scan.sealed {
        scan.end = scan.entries.last().map_or(1, DirectoryEntry::end);
    }
    scan.headless = headless;
    // A power cut may have interrupted the creation of the newest pack, which is no damage.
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
    // One block lists a pack of large chunks, so it is read together with the header.
    let mut body = vec![0; 2 * BLOCK_BYTES];
    file.read_exact_at(&mut body, at_block(blocks.checked_sub(2)?))
        .ok()?;
    let header = decode_directory_header(&body[BLOCK_BYTES..], &position)?;
    body.resize(header.len as usize, 0);
    if body.len() > BLOCK_BYTES {
        file.read_exact_at(&mut body, at_block(position.block - body_blocks(header.len)))
            .ok()?;
    }
    let entries = decode_directory(&header, &position, &body)?;
    Some((header.durable_to, entries))
}

/// Marks torn records between good ones in the newest pack as gaps. Later records will say that everything
/// before them was durable, so torn records would count as damage.
fn cover_torn(file: &dyn DiskFile, identity: StoreIdentity, pack: u32, scan: &Scan) -> io::Result<()> {
    let mut past = 1;
    for entry in &scan.entries {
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
fn rewrite_undurable(file: &dyn DiskFile, scan: &Scan) -> io::Result<()> {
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

/// Finds records without a directory: from header to header, and block by block where there is none.
fn scan_records(file: &dyn DiskFile, identity: StoreIdentity, pack: u32, blocks: u32, newest: bool) -> Scan {
    let mut entries = Vec::new();
    let mut gaps = Vec::new();
    let mut durable_to = if newest { 0 } else { blocks };
    let mut in_gap = false;
    let mut at = 1;
    while at < blocks.min(PACK_BLOCKS_MAX) {
        let position = RecordPosition {
            identity,
            pack,
            block: at,
        };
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
    Scan {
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
    let mut body = vec![0; header.len as usize];
    (header.id, header.size()) == (entry.id, entry.size)
        && file.read_exact_at(&mut body, at_block(entry.block + 1)).is_ok()
        && header.bad_blocks(0, &body) == 0
}

fn read_block(file: &dyn DiskFile, block: u32) -> Option<Vec<u8>> {
    let mut bytes = vec![0; BLOCK_BYTES];
    file.read_exact_at(&mut bytes, at_block(block)).ok()?;
    Some(bytes)
}

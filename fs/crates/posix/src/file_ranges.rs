//! The calls on ranges of a file: fallocate, lseek for data and holes, and copy_file_range.
//!
//! A file is a list of extents. Each refers to bytes of an immutable chunk, or stands for allocated zeros,
//! and the gaps between them are holes. Writes of this node that are not committed yet (*unflushed* bytes)
//! lie on top. An *op* is a change of the replicated metadata. The backend orders a file's ops after its
//! unflushed writes. `refresh` brings this node's view of a file up to date with the changes of other nodes.
//!
//! - fallocate first reserves free space for the holes that it fills. That reservation lasts until the op has
//!   ended, so that other calls on this node cannot take the space in between.
//! - lseek reads only extents, so it commits the file's unflushed bytes first.
//! - copy_file_range reads and writes a small range, which needs no commit. For a larger one, an op makes the
//!   target's extents refer to the source's chunks, so no bytes are copied. Chunks never change, so a later
//!   write to one of the two files does not show in the other. A large copy takes several ops, and is not
//!   atomic.
//!
//! fallocate and copy_file_range note the node's *session*, on which its locks and its *leases* (permissions
//! to use an inode without asking the leader) rest, before their first wait. The `submit_in` methods submit
//! an op in that session. Their change of the bytes fails if that session ends meanwhile: other nodes may
//! have changed the file by then.

use bramble_backend::{ReadSet, SyncWhat, uncovered_ranges};
use bytes::Bytes;
use raftstore::meta::{AttrChange, Fallocate, FileKind, Ino, Inode, Op, Refusal, Reply, Source};

use super::vfs::present;
use super::{Caller, FsError, Vfs, WriteRequest};

/// Largest range that one copy op shares, bytes. The copy of a huge file must not block all other ops.
const COPY_BYTES_MAX: u64 = 64 << 20;

/// lseek reports only holes of whole blocks, as ext4 does. `cp` makes several calls for each hole.
const HOLE_BLOCK_BYTES: u64 = 4096;

/// What fallocate can do.
pub type FallocateMode = Fallocate;

/// What lseek searches for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seek {
    /// The next block with a byte that was written.
    Data,
    /// The next hole. The end of the file counts as one.
    Hole,
}

impl Vfs {
    /// Allocates, punches or zeroes a range.
    pub async fn fallocate(
        &self,
        ino: Ino,
        what: FallocateMode,
        offset: u64,
        len: u64,
        caller: Caller,
    ) -> Result<(), FsError> {
        if len == 0 {
            return Err(Refusal::Invalid.into());
        }

        let session = self.call_session();
        let _reservation = match what {
            Fallocate::PunchHole => None,
            _ => {
                self.refresh(ReadSet::whole(&[ino])).await?;
                Some(self.reserve(self.hole_bytes(ino, offset, len).await?).await?)
            }
        };

        let op = Op::Fallocate {
            ino,
            what,
            offset,
            len,
        };
        let change = async {
            let inode = self.submit_in_for_inode(session, op).await?;
            self.drop_privileges(&inode, caller).await
        };
        let changed = change.await;
        // Make the kernel forget the cached attributes. Do so also after an error, because the op may have
        // been applied in part.
        self.expire_attributes(ino);
        changed
    }

    /// The bytes of a range that are neither allocated nor written.
    pub(super) async fn hole_bytes(&self, ino: Ino, offset: u64, len: u64) -> Result<u64, FsError> {
        let end = offset.saturating_add(len);
        let gaps = uncovered_ranges(offset..end, self.backend.unflushed(ino, offset, end).written());
        let mut bytes = 0;
        for gap in gaps {
            let committed = self.allocated_in(ino, gap.clone()).await?;
            bytes += (gap.end - gap.start).saturating_sub(committed.written + committed.unwritten);
        }
        Ok(bytes)
    }

    /// Returns the next data or hole at or after `offset`. ENXIO beyond the end, or if no more data follows.
    pub async fn seek(&self, ino: Ino, offset: u64, what: Seek) -> Result<u64, FsError> {
        // Make the kernel write back what a mapping has changed, or those bytes could look like a hole.
        self.collect_changed_pages(ino).await;
        self.refresh(ReadSet::whole(&[ino])).await?;
        let reader = self.backend.reader();
        // `present` returns the inode, or ESTALE if it is gone.
        let size = present(&reader, ino)?.size;

        let block_of = |at: u64| at - at % HOLE_BLOCK_BYTES;
        if !self.backend.unflushed(ino, block_of(offset), size).is_empty() {
            // Only extents show holes, so the unflushed bytes must be committed first.
            self.backend.sync(SyncWhat::Inode(ino)).await?;
        }
        if offset >= size {
            return Err(FsError::BeyondEnd);
        }

        // The search has read the extents before `at`, and found data in all blocks before `data_end`.
        let mut at = block_of(offset);
        let mut data_end = block_of(offset);
        // Read few extents at first. Most searches end at the first or second one, and `cp` makes two
        // searches for each piece of a sparse file.
        let mut page_extents = 2;
        loop {
            let extents = reader.extents(ino, at, size, page_extents)?;
            let more = extents.len() >= page_extents;
            page_extents = self.limits.extents_max.min(4 * page_extents);
            for extent in extents {
                at = extent.end().max(at);
                // At least one whole block without data lies before this extent.
                if what == Seek::Hole && block_of(extent.offset) > data_end {
                    return Ok(data_end.max(offset));
                }
                // Allocated bytes that were never written count as a hole.
                if extent.source == Source::Zero {
                    continue;
                }
                match what {
                    Seek::Data => return Ok(block_of(extent.offset).max(offset)),
                    Seek::Hole => data_end = at.next_multiple_of(HOLE_BLOCK_BYTES),
                }
            }
            if !more || at >= size {
                break;
            }
        }

        // No more data follows.
        match what {
            Seek::Data => Err(FsError::BeyondEnd),
            Seek::Hole => Ok(data_end.clamp(offset, size)),
        }
    }

    /// Copies a range to another file or to another offset in the same file. `source` and `target` are each
    /// an inode and an offset. Returns the number of bytes, which is less than `len` at the end of the
    /// source, or if an op after the first has failed. If the target's privileges cannot be cleared, the
    /// result is an error, although the first op has copied bytes.
    pub async fn copy_range(
        &self,
        source: (Ino, u64),
        target: (Ino, u64),
        len: u64,
        caller: Caller,
    ) -> Result<u64, FsError> {
        let (source_ino, source_offset) = source;
        let (target_ino, target_offset) = target;
        if source_offset.checked_add(len).is_none() || target_offset.checked_add(len).is_none() {
            return Err(Refusal::Invalid.into());
        }
        if source_ino == target_ino && source_offset.abs_diff(target_offset) < len {
            return Err(Refusal::Invalid.into());
        }

        let session = self.call_session();
        self.refresh(ReadSet::whole(&[source_ino])).await?;
        let original = present(&self.backend.reader(), source_ino)?;
        let is_from_snapshot = self.snapshot_of(&original)?.is_some();
        if is_from_snapshot {
            // Rescuing files from a snapshot must work on a full cluster. This target exists already, but a
            // copy of a tree goes on to create further files, and a create does not say what it is for. So
            // for the next minute, new names on this node may use the devices' *reserve*, the space that `df`
            // never shows as free (`free_space.rs`).
            self.note_rescue();
        }

        // `cp` asks for a huge length, and then once more at the end of the file. So the source's size
        // decides whether the copy is small.
        let left_bytes = len.min(original.size.saturating_sub(source_offset));

        // Copy a small range with a read and a write, unless one of the following needs shared chunks.
        if let Ok(left_bytes) = u32::try_from(left_bytes)
            && left_bytes <= self.limits.small_copy_bytes_max
            // A copy out of a snapshot must fit on a full cluster, so it must share chunks, which takes no
            // space.
            && !is_from_snapshot
            // With O_SYNC, the copy must be durable when it returns. A write would return before its commit.
            && !self.locks.may_have_synchronous_writer(target_ino)
            // The holes of the source must stay holes. A write would fill them with zeros.
            && self.hole_bytes(source_ino, source_offset, left_bytes.into()).await? < HOLE_BLOCK_BYTES
        {
            let request = WriteRequest {
                ino: target_ino,
                offset: target_offset,
                data: self.read(source_ino, source_offset, left_bytes).await?,
                append: false,
                from_mapping: false,
                kill_suid_sgid: !caller.is_root(),
            };
            return Ok(self.write_bytes(session, request).await?.len as u64);
        }

        // Share the source's chunks, in steps.
        let mut done = 0;
        while done < len {
            let step = (len - done).min(COPY_BYTES_MAX);
            let op = Op::CopyRange {
                source: source_ino,
                source_offset: source_offset + done,
                target: target_ino,
                target_offset: target_offset + done,
                len: step,
            };
            let copy = async {
                // Where the source is allocated and not written, the copy will be too. That needs free space.
                let start = source_offset + done;
                let end = present(&self.backend.reader(), source_ino)?
                    .size
                    .min(start + step);
                let shared = self.allocated_in(source_ino, start..end).await?;
                let _reservation = self.reserve(shared.unwritten).await?;
                self.submit_in(session, op, Bytes::new()).await
            };

            match copy.await {
                Ok(Reply::Copied { len: copied, inode }) => {
                    if done == 0 && copied > 0 {
                        self.drop_privileges(&inode, caller).await?;
                    }
                    done += copied;
                    if copied < step {
                        break;
                    }
                }
                Ok(other) => return Err(FsError::unexpected(&other)),
                // Report a short copy, as `write` does after a partial failure.
                Err(_) if done > 0 => break,
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    /// Clears setuid, setgid and capabilities after `Op::Fallocate` or `Op::CopyRange`. Unlike a write, these
    /// ops have no flag for setuid and setgid.
    async fn drop_privileges(&self, inode: &Inode, caller: Caller) -> Result<(), FsError> {
        self.drop_capability(inode).await?;
        if caller.is_root() || inode.kind != FileKind::Regular || inode.mode & 0o6000 == 0 {
            return Ok(());
        }
        let change = AttrChange {
            kill_suid_sgid: true,
            ..AttrChange::default()
        };
        self.submit_for_inode(Op::SetAttr {
            ino: inode.ino,
            change,
        })
        .await?;
        Ok(())
    }
}

//! Writing to a file.
//!
//! [`Vfs::write_bytes`] checks the free space, and submits an *op*, a change of the replicated metadata. A
//! small write carries its bytes in the op, and so in the Raft log. A larger one first stores them on the
//! devices as immutable *chunks*, to which its ops refer. The daemon's usual backend, which keeps writes in
//! memory, takes up to a chunk's size in the op, and decides itself what becomes a chunk.
//!
//! All ops of one write belong to the *session*, the node's connection to the cluster, in which the call
//! began. If that session ends, they fail, because other nodes may have changed the file meanwhile. A *lease*
//! is the leader's permission to use a file, which the node returns when another node needs it.
//!
//! The rest of this file keeps the kernel's caches right. Files that are open for writing bypass the page
//! cache (direct I/O), but readers and mappings of the same file use it. The kernel locks no page for a
//! direct write, so a reader can fetch the old bytes until the node has applied the new ones. Therefore **a
//! write applies its bytes, makes the kernel drop their pages and the file's attributes, and only then
//! returns**. A file of which the kernel has cached nothing needs no notification. If too many writes wait
//! for such a drop already, a write returns before its own. A `read` still gets the new bytes then, but a
//! mapping can show the old ones for a moment.
//!
//! Changed pages of a mapping arrive here too, as a *write-back*. It never extends the file, and leaves out
//! the bytes that would undo a concurrent `write` (`mapped_pages.rs`).

use bramble_backend::{ChunkGuard, ReadSet};
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use raftstore::meta::{Data, FILE_BYTES_MAX, Ino, Inode, Op, Refusal, Reply, WriteAt};

use super::vfs::{CallSession, present};
use super::{FsError, Vfs, WriteRequest, Written};

impl Vfs {
    /// Writes data. Only [`Vfs::sync`] guarantees that it is on the devices of a majority.
    pub async fn write(&self, request: WriteRequest) -> Result<Written, FsError> {
        self.write_holding(request, ()).await
    }

    /// As [`Vfs::write`]. `turn` is the caller's guard that holds up the next write. It is dropped once the
    /// bytes are applied, so that the wait for the kernel delays no other write.
    pub async fn write_holding(&self, request: WriteRequest, turn: impl Send) -> Result<Written, FsError> {
        let session = self.call_session();
        let ino = request.ino;
        if request.from_mapping {
            let written = self.write_back(session, request).await;
            self.expire_attributes(ino);
            return written;
        }

        let range = request.offset..request.offset.saturating_add(request.data.len() as u64);
        let guard = self.mapped_pages.begin_write(ino, range.clone());
        // A mapping may have the old bytes of this range. Keep them, so that a write-back of its page can
        // leave out the bytes that the mapping has not changed.
        if let Some(stale) = guard.stale_range.clone() {
            let len = u32::try_from(stale.end - stale.start).unwrap_or(u32::MAX);
            guard.keep_old(&stale, &self.read(ino, stale.start, len).await?);
        }

        let written = self.write_bytes(session, request).await;
        drop(turn);

        // Until now, a reader could fetch the old bytes into the page cache (`fuse_direct_io` locks no page).
        // The pages are dropped after an error, too, because the write may have taken effect all the same.
        self.invalidations().push_range(ino, range);
        self.expire_attributes(ino);

        // Wait for the drop, unless too many writes wait already. The drop waits for locked pages, whose
        // reads need one of the kernel's few background requests (`flush_bg_queue`). Asynchronous writes must
        // not occupy them all. Without this wait, a cached `read` still gets the new bytes:
        // `fuse_cache_read_iter` first asks for the attributes, and that answer waits for the drop.
        if let Ok(_waiting) = self.page_waits.try_acquire() {
            self.invalidations().wait_delivered(ino).await;
        }
        written
    }

    /// Writes back mapped pages, without the bytes that a `write` has replaced since the kernel read them.
    async fn write_back(&self, session: CallSession, mut request: WriteRequest) -> Result<Written, FsError> {
        self.clamp_to_size(&mut request).await?;
        let parts = self
            .mapped_pages
            .changed_parts(request.ino, request.offset, &request.data);
        for part in parts {
            let part = WriteRequest {
                offset: request.offset + part.start as u64,
                data: request.data.slice(part),
                ..request.clone()
            };
            self.write_bytes(session, part).await?;
        }
        Ok(Written {
            len: request.data.len(),
            offset: request.offset,
        })
    }

    /// Checks the limits and submits the bytes. The caller takes care of the kernel's cached pages of the
    /// range.
    pub(super) async fn write_bytes(
        &self,
        session: CallSession,
        request: WriteRequest,
    ) -> Result<Written, FsError> {
        let nothing = Written {
            len: 0,
            offset: request.offset,
        };
        let len = request.data.len() as u64;
        if len == 0 {
            return Ok(nothing);
        }
        if !request.append && request.offset.saturating_add(len) > FILE_BYTES_MAX {
            return Err(Refusal::TooLarge.into());
        }

        self.check_write_space(request.ino, request.offset, len).await?;
        let overwrites = !request.append && self.size(request.ino).is_ok_and(|size| request.offset < size);
        // This waits if writers fill the devices faster than their garbage is freed.
        self.backend.limit_write_rate(len, overwrites).await;
        // A write must remove the file's capabilities, as on any Linux filesystem. That comes first, so that
        // the new bytes cannot be executed with the privileges of the old ones.
        if let Some(inode) = self.backend.reader().inode(request.ino)? {
            self.drop_capability(&inode).await?;
        }

        let ino = request.ino;
        let kernels_end = request.offset;
        let appends = request.append;
        let (written, inode) = if request.data.len() <= self.limits.inline_bytes_max {
            self.write_inline(session, request).await?
        } else {
            self.write_pieces(session, request).await?
        };
        self.locks
            .update_written_bytes(ino, |bytes| bytes.saturating_add(len));

        if appends && written.offset != kernels_end {
            // The kernel had an old size, so it has changed its cache in the wrong place.
            self.invalidations().push(ino);
        }

        // Another node may have set capabilities just before the write. The reply is newer than the check
        // above.
        self.drop_capability(&inode).await?;
        Ok(written)
    }

    /// Submits one op that carries the bytes.
    async fn write_inline(
        &self,
        session: CallSession,
        request: WriteRequest,
    ) -> Result<(Written, Inode), FsError> {
        let at = write_position(&request);
        let len = request.data.len();
        let op = Op::Write {
            ino: request.ino,
            at,
            data: Data::Inline,
            kill_suid_sgid: request.kill_suid_sgid,
        };

        // The kernel may keep a page locked during its write-back, and must drop that page before this node
        // can return the lease. So a write-back must not wait until the lease is returned, as other changes
        // do.
        let reply = if request.from_mapping {
            self.submit_pages(session, op, request.data).await?
        } else {
            self.submit_in(session, op, request.data).await?
        };
        let (offset, inode) = offset_and_inode(reply)?;
        Ok((Written { len, offset }, inode))
    }

    /// Stores the pieces as chunks concurrently, but adds them to the file in order. If one fails, the
    /// earlier ones count, and the result is a short write. Each piece is an op of its own, so another write
    /// can come between two pieces, also of an append.
    async fn write_pieces(
        &self,
        session: CallSession,
        request: WriteRequest,
    ) -> Result<(Written, Inode), FsError> {
        let mut stores = Vec::new();
        for piece in cut(&request.data, self.limits.piece_bytes_max) {
            stores.push(self.store(piece));
        }
        let mut stored = stream::iter(stores).buffered(self.limits.chunk_writes_max);

        let mut done: Option<(Written, Inode)> = None;
        while let Some(chunk) = stored.next().await {
            let placed = match chunk {
                Ok((guard, len)) => {
                    let so_far = done.as_ref().map_or(0, |(written, _)| written.len);
                    let at = match write_position(&request) {
                        WriteAt::Append => WriteAt::Append,
                        WriteAt::Offset(offset) => WriteAt::Offset(offset + so_far as u64),
                    };
                    let op = Op::Write {
                        ino: request.ino,
                        at,
                        data: Data::Chunk {
                            id: guard.id,
                            offset: 0,
                            len: u32::try_from(len).unwrap_or(u32::MAX),
                        },
                        kill_suid_sgid: request.kill_suid_sgid,
                    };
                    let reply = self.submit_in(session, op, Bytes::new()).await;
                    // Only now: a chunk whose guard is dropped before an op refers to it is deleted.
                    drop(guard);
                    reply
                        .and_then(offset_and_inode)
                        .map(|(offset, inode)| (len, offset, inode))
                }
                Err(error) => Err(error),
            };

            match (placed, done.take()) {
                (Ok((len, offset, inode)), None) => done = Some((Written { len, offset }, inode)),
                (Ok((len, _, inode)), Some((before, _))) => {
                    let len = before.len + len;
                    done = Some((Written { len, ..before }, inode));
                }
                (Err(_), Some(before)) => return Ok(before),
                (Err(error), None) => return Err(error),
            }
        }
        done.ok_or_else(|| Refusal::Invalid.into())
    }

    async fn store(&self, piece: Bytes) -> Result<(ChunkGuard, usize), FsError> {
        let len = piece.len();
        Ok((self.backend.write_chunk(piece).await?, len))
    }

    /// Another node may have truncated the file. Mapped bytes beyond the new end are dropped.
    async fn clamp_to_size(&self, request: &mut WriteRequest) -> Result<(), FsError> {
        request.append = false;
        if !self.backend.has_exclusive_lease(request.ino) {
            self.refresh(ReadSet::whole(&[request.ino])).await?;
        }
        let size = self.size(request.ino)?;
        let bytes_left = usize::try_from(size.saturating_sub(request.offset)).unwrap_or(usize::MAX);
        request.data.truncate(bytes_left);
        Ok(())
    }

    /// The file's size in this node's copy of the state.
    pub(super) fn size(&self, ino: Ino) -> Result<u64, FsError> {
        Ok(present(&self.backend.reader(), ino)?.size)
    }
}

fn write_position(request: &WriteRequest) -> WriteAt {
    if request.append {
        WriteAt::Append
    } else {
        WriteAt::Offset(request.offset)
    }
}

fn offset_and_inode(reply: Reply) -> Result<(u64, Inode), FsError> {
    match reply {
        Reply::Written { offset, inode } => Ok((offset, inode)),
        other => Err(FsError::unexpected(&other)),
    }
}

/// Splits the data into pieces of at most `piece_bytes_max`, without copying them.
fn cut(data: &Bytes, piece_bytes_max: usize) -> impl Iterator<Item = Bytes> + '_ {
    let step = piece_bytes_max.max(1);
    (0..data.len())
        .step_by(step)
        .map(move |start| data.slice(start..data.len().min(start + step)))
}

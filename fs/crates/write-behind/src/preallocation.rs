//! Allocates a small, empty file by writing zeros.
//!
//! A node answers most changes from memory, and commits them later. But only the cluster can decide
//! `fallocate`, so each call waits for two commits: that of the node's earlier changes, and its own. restic
//! and some archivers call it for each new file, and overwrite the range at once. For a range at the start of
//! an empty file, a write of zeros has the same effect: it destroys no bytes, and gives the file the same
//! size and contents. It passes the same check of the quota as any write, and the node can answer it from
//! memory. If the application then overwrites the zeros, they never leave this node.

use bytes::Bytes;
use raftstore::kv::KvError;
use raftstore::meta::{Data, Fallocate, Op, Reader, WriteAt};

/// If an application does not overwrite the range, this many zeros take about as long on a USB stick as two
/// commits.
const ZEROS_BYTES_MAX: usize = 512 << 10;

/// The write that has the effect of `op`, with its payload. `None` unless `op` allocates a small range at the
/// start of an empty file. The result is reliable only while the node holds the file's *lease*, the leader's
/// permission to change it, which keeps other nodes from changing the size. So the caller asks again after it
/// has got the lease. It then makes the write under the same lock, so no write of this node can come in
/// between and be replaced by zeros.
pub(super) fn as_write(op: &Op, reader: &Reader) -> Result<Option<(Op, Bytes)>, KvError> {
    let &Op::Fallocate {
        ino,
        what: Fallocate::Allocate,
        offset: 0,
        len,
    } = op
    else {
        return Ok(None);
    };
    let Ok(len @ 1..=ZEROS_BYTES_MAX) = usize::try_from(len) else {
        return Ok(None);
    };

    let is_empty = reader.inode(ino)?.is_some_and(|inode| inode.size == 0);
    let write = Op::Write {
        ino,
        at: WriteAt::Offset(0),
        data: Data::Inline,
        kill_suid_sgid: false,
    };
    Ok(is_empty.then(|| (write, vec![0; len].into())))
}

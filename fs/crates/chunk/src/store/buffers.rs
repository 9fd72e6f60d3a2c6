//! Reuses memory for large reads of chunks, the pieces of file data of at most 1 MiB. A new buffer must be
//! zeroed before a read fills it, and reuse avoids that: sequential reads reach 3,000 to 3,600 MiB/s instead
//! of 2,100 to 3,100.
//!
//! A buffer returns to the pool only when its last user has dropped it, so no two reads share one. A reused
//! buffer still has the bytes of another file. These never reach a reader, because `record_read.rs` hands a
//! buffer out only after the device or the decoder has filled all of it.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raftstore::meta::CHUNK_BYTES_MAX;

/// Smaller buffers are left to malloc, which keeps them too.
const LARGE_BYTES_MIN: usize = 256 << 10;
/// A sequential reader has two reads under way: the current one and one ahead.
const KEPT_MAX: usize = 2;

/// A pool of large read buffers that are not in use. Its clones share the pool.
#[derive(Debug, Clone, Default)]
pub(super) struct Buffers(Arc<Mutex<Vec<Vec<u8>>>>);

impl Buffers {
    fn kept(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        self.0.lock()
    }

    /// Returns a buffer of `len` bytes. They may be those of an earlier read, so the caller must fill all of
    /// them.
    pub(super) fn take(&self, len: usize) -> Buffer {
        let whole = CHUNK_BYTES_MAX as usize;
        if !(LARGE_BYTES_MIN..=whole).contains(&len) {
            let bytes = vec![0; len];
            return Buffer { bytes, pool: None };
        }

        let kept = self.kept().pop();
        // With full capacity, the buffer can serve any later read.
        let mut bytes = kept.unwrap_or_else(|| Vec::with_capacity(whole));
        bytes.resize(len, 0);
        Buffer {
            bytes,
            pool: Some(self.clone()),
        }
    }
}

/// Memory for one read. A large buffer returns to its [`Buffers`] when it is dropped.
#[derive(Debug)]
pub(super) struct Buffer {
    bytes: Vec<u8>,
    pool: Option<Buffers>,
}

impl Buffer {
    pub(super) fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    /// Shares the bytes without a copy. The buffer returns to its pool once the last slice of them is
    /// dropped.
    pub(super) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(pool) = self.pool.take() {
            let mut kept = pool.kept();
            if kept.len() < KEPT_MAX {
                kept.push(std::mem::take(&mut self.bytes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_buffers_come_back_and_no_more_are_kept_than_a_reader_needs() {
        let buffers = Buffers::default();
        let whole = CHUNK_BYTES_MAX as usize;
        let first = buffers.take(whole - 1);
        let address = first.as_ref().as_ptr();
        let bytes = first.freeze();
        let part = bytes.slice(5..10);
        drop(bytes);
        assert!(buffers.kept().is_empty(), "a part of it is still used");
        drop(part);
        let again = buffers.take(whole);
        assert_eq!((again.as_ref().as_ptr(), again.as_ref().len()), (address, whole));
        drop((again, buffers.take(whole), buffers.take(LARGE_BYTES_MIN)));
        assert_eq!(buffers.kept().len(), KEPT_MAX);
        drop((buffers.take(LARGE_BYTES_MIN - 1), buffers.take(whole + 1)));
        assert!(buffers.kept().iter().all(|kept| kept.capacity() == whole));
    }
}

//! Requests leases ahead for a program that empties a directory. Otherwise each unlink would wait for the leader.

use bramble_backend::lease::{Lease, LeaseMode};
use raftstore::kv::KvError;
use raftstore::meta::{FileKind, Ino, Reader};

/// Leases in the first request. Each further one has twice as many, so a wrong guess takes few from other nodes.
const AHEAD_LEASES_MIN: usize = 4;
const AHEAD_LEASES_MAX: usize = 256;

/// The last unlink that had to wait for a lease.
#[derive(Default)]
pub(super) struct RemovalRun {
    directory: Ino,
    cookie: u64,
    /// How many entries after it were requested, and the cookie of the last one.
    ahead: usize,
    requested_cookie: u64,
}

impl RemovalRun {
    /// An unlink needs a lease. Returns up to `leases_max` leases that the next ones will probably need.
    pub(super) fn leases_ahead(
        &mut self,
        reader: &Reader,
        (directory, name): (Ino, &[u8]),
        leases_max: usize,
    ) -> Result<Vec<Lease>, KvError> {
        let Some(cookie) = reader.lookup(directory, name)?.map(|entry| entry.cookie) else {
            return Ok(Vec::new());
        };
        let is_later = directory == self.directory && cookie >= self.cookie;
        if is_later && cookie <= self.requested_cookie {
            return Ok(Vec::new());
        }
        let mut next = Vec::new();
        // A program that leaves entries out, such as a cleanup of old files, must not take their leases.
        if is_later
            && reader
                .list(directory, self.cookie, 1)?
                .iter()
                .any(|item| item.entry.cookie == cookie)
        {
            let ahead = (2 * self.ahead).clamp(AHEAD_LEASES_MIN, AHEAD_LEASES_MAX);
            next = reader.list(directory, cookie, ahead.min(leases_max))?;
        }
        *self = Self {
            directory,
            cookie,
            ahead: next.len(),
            requested_cookie: next.last().map_or(cookie, |item| item.entry.cookie),
        };
        let files = next.iter().filter(|item| item.entry.kind != FileKind::Directory);
        let mode = LeaseMode::Exclusive;
        Ok(files
            .map(|item| Lease {
                ino: item.entry.ino,
                mode,
            })
            .collect())
    }
}

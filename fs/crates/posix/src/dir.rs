//! Listing directories (readdir).
//!
//! Each name has a *cookie*, its position in the directory, after which the kernel asks for the next page. A
//! name keeps its cookie while it exists, and new names get higher cookies. So a listing needs no snapshot: a
//! name that exists during the whole listing is returned exactly once. A listing leaves out names that are
//! newer than its first page. Otherwise it would never end for an application that creates a name for each
//! one that it reads. A rename makes a new name, so a listing can miss a file that is renamed during it, as
//! POSIX allows.

use bramble_backend::ReadSet;
use bytes::Bytes;
use raftstore::meta::{FIRST_COOKIE, FileKind, Ino};

use super::vfs::directory;
use super::{FsError, Vfs};

/// Cookie of `.`.
const SELF_COOKIE: u64 = 1;
/// Cookie of `..`.
const PARENT_COOKIE: u64 = 2;

/// One name in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirEntry {
    pub name: Bytes,
    /// The inode that the name refers to.
    pub ino: Ino,
    /// Kind of that inode.
    pub kind: FileKind,
    /// The listing continues after this cookie.
    pub cookie: u64,
}

impl Vfs {
    /// Returns up to `entries_max` entries after `cookie` (0: from the start), but at least one besides `.`
    /// and `..`. Returns none at the end.
    pub async fn read_dir(
        &self,
        ino: Ino,
        handle: u64,
        cookie: u64,
        entries_max: usize,
    ) -> Result<Vec<DirEntry>, FsError> {
        // Wait until this node's copy of the directory shows every change that any node has acknowledged.
        self.refresh(ReadSet::whole(&[ino])).await?;
        let reader = self.backend.reader();
        let dir = directory(&reader, ino)?;
        let first_new_cookie = self.listings.read(&dir, handle, cookie);
        let mut entries = Vec::new();
        // A removed directory has no entries, not even `.` and `..`.
        if dir.nlink == 0 {
            return Ok(entries);
        }

        for (dot_cookie, name, ino) in [
            (SELF_COOKIE, &b"."[..], dir.ino),
            (PARENT_COOKIE, &b".."[..], dir.parent),
        ] {
            if cookie < dot_cookie {
                entries.push(DirEntry {
                    name: Bytes::from_static(name),
                    ino,
                    kind: FileKind::Directory,
                    cookie: dot_cookie,
                });
            }
        }

        // The stored names have cookies from `FIRST_COOKIE` on, above those of `.` and `..`.
        let after = cookie.max(FIRST_COOKIE - 1);
        // A page has room for at least one stored name, however small `entries_max` is.
        let len_max = entries_max.max(entries.len() + 1);
        // Read one entry more than fits. One name can be hidden from listings: `.snapshots` in the root. A
        // page with only that name would be empty, which ends the listing.
        let items = reader.list(ino, after, len_max - entries.len() + 1)?.into_iter();
        for item in items.take_while(|item| item.entry.cookie < first_new_cookie) {
            if entries.len() == len_max || reader.is_hidden(ino, &item.name)? {
                continue;
            }
            // The backend can then request the leases of the following entries ahead.
            self.backend.note_entry(ino, item.entry);
            entries.push(DirEntry {
                name: item.name,
                ino: item.entry.ino,
                kind: item.entry.kind,
                cookie: item.entry.cookie,
            });
        }
        Ok(entries)
    }
}

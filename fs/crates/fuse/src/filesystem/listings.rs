//! Serves the listings of directories: READDIR, and READDIRPLUS, which also brings attributes.
//!
//! The kernel asks for one page at a time. Each entry has a *cookie*, which is its position, and the next
//! request names the last cookie that the kernel has used. So entries that do not fit into a reply can simply
//! be left out.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use fuser::{FileHandle, INodeNo, ReplyDirectory, ReplyDirectoryPlus, Request};

use super::{BrambleFilesystem, GENERATION, is_snapshots_entry};
use crate::convert;
use crate::request_times::CallKind;

/// Directory entries that one request keeps in memory.
const DIR_ENTRIES_MAX: usize = 512;
/// The smallest size of an entry with attributes in the kernel's buffer. It bounds how many entries are worth
/// reading for one reply.
const PLUS_ENTRY_BYTES_MIN: usize = 160;

impl BrambleFilesystem {
    pub(super) fn list(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        cookie: u64,
        reply: ReplyDirectory,
    ) {
        self.serve(
            CallKind::Lookup.on(ino),
            req,
            reply,
            |vfs| async move { vfs.read_dir(ino.0, fh.0, cookie, DIR_ENTRIES_MAX).await },
            |mut reply, entries| {
                for entry in entries {
                    let name = OsStr::from_bytes(&entry.name);
                    let kind = convert::file_type(entry.kind);
                    // `add` returns true if the buffer is full.
                    if reply.add(INodeNo(entry.ino), entry.cookie, kind, name) {
                        break;
                    }
                }
                reply.ok();
            },
        );
    }

    /// An entry comes with attributes only if the node may let the kernel cache them, and their `permit` says
    /// for how long. A listing thus spares the lookups of these entries. The others come as in a plain
    /// listing.
    pub(super) fn list_with_attributes(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        cookie: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let thread = req.pid();
        let entries_max = DIR_ENTRIES_MAX.min(reply.remaining_capacity() / PLUS_ENTRY_BYTES_MIN);
        self.serve(
            CallKind::Lookup.on(ino),
            req,
            reply,
            |vfs| async move { vfs.answer_listing(thread, ino.0, fh.0, cookie, entries_max).await },
            move |mut reply, entries| {
                for (entry, cached) in &entries {
                    let name = OsStr::from_bytes(&entry.name);
                    let is_full = match cached {
                        // The kernel must not cache the name of the snapshots' directory: see
                        // `is_snapshots_entry`.
                        Some((inode, permit)) if !is_snapshots_entry(ino, &entry.name) => {
                            let attributes = convert::attributes(inode);
                            reply.add(entry.cookie, name, &permit.time, &attributes, GENERATION)
                        }
                        _ => reply.add_without_attr(
                            INodeNo(entry.ino),
                            entry.cookie,
                            convert::file_type(entry.kind),
                            name,
                        ),
                    };
                    if is_full {
                        break;
                    }
                }
                reply.ok();
            },
        );
    }
}

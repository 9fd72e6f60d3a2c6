//! Serves the listings of directories.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use fuser::{FileHandle, INodeNo, ReplyDirectory, ReplyDirectoryPlus, Request};

use super::{BrambleFilesystem, GENERATION, is_snapshots_entry};
use crate::convert;
use crate::request_times::CallKind;

/// Directory entries that one request keeps in memory.
const DIR_ENTRIES_MAX: usize = 512;
/// The smallest entry with attributes in the kernel's buffer.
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
                    if reply.add(INodeNo(entry.ino), entry.cookie, kind, name) {
                        break;
                    }
                }
                reply.ok();
            },
        );
    }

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

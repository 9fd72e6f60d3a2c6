//! Answers the FUSE requests of replayed calls.
//!
//! To cause inotify events, a helper process of the daemon repeats on this mount the calls that other nodes
//! have made. The changes have happened already. So the handlers here only give the kernel the answers that
//! let each call succeed, and [`Vfs`] changes nothing. Those answers can be invented: before a replayed
//! removal, for example, the name must seem to exist.
//!
//! # Invariants
//! - The kernel may cache no answer, so no application sees an invented one.
//! - Each error of [`Vfs`] is answered with [`REFUSAL`], which leaves the kernel's cached name alone. A
//!   lookup gets ENOENT only if [`Vfs`] has decided that the name must seem missing.

use std::ffi::OsStr;
use std::sync::Arc;
use std::time::Duration;

use bramble_posix::watches::EntryPath;
use bramble_posix::{FsError, Vfs};
use bytes::Bytes;
use fuser::{FileHandle, FopenFlags, ReplyAttr, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyXattr};
use futures::FutureExt as _;
use raftstore::meta::{FileKind, Ino, Inode};

use super::calls::{GREETING, REPLAY_XATTR};
use crate::convert;
use crate::filesystem::GENERATION;
use crate::reply::Refuse;
use crate::tasks::{InterruptPolicy, Tasks};

/// The errno for a replayed call that cannot go on. After any other error of a lookup, the kernel would drop
/// the name that it has cached, and with it the mounts there.
pub(crate) const REFUSAL: i32 = libc::ENOMEM;
/// No open file has this handle, so its release does nothing.
const NO_HANDLE: FileHandle = FileHandle(0);

/// One request of the replaying process. `unique` is the kernel's number for it.
pub(crate) struct ReplayRequest<'a> {
    pub(crate) vfs: Arc<Vfs>,
    pub(crate) tasks: &'a Tasks,
    pub(crate) unique: u64,
    pub(crate) policy: InterruptPolicy,
}

impl ReplayRequest<'_> {
    fn serve<R: Refuse, T: Send + 'static, F: Future<Output = Result<T, FsError>> + Send + 'static>(
        self,
        reply: R,
        work: impl FnOnce(Arc<Vfs>) -> F,
        answer: fn(R, T),
    ) {
        let answer = move |reply: R, outcome| match outcome {
            Ok(value) => answer(reply, value),
            Err(_) => reply.refuse(REFUSAL),
        };
        self.tasks.serve(
            self.unique,
            None,
            self.policy,
            reply,
            // `Tasks` sees a success, so the closure above gets each error and chooses the errno.
            work(self.vfs).map(Ok),
            answer,
        );
    }

    pub(crate) fn lookup(self, parent: Ino, name: Bytes, reply: ReplyEntry) {
        self.serve(
            reply,
            |vfs| async move { vfs.replay_lookup(EntryPath { parent, name }).await },
            send_entry,
        );
    }

    pub(crate) fn getattr(self, ino: Ino, reply: ReplyAttr) {
        self.serve(
            reply,
            |vfs| async move { vfs.replay_getattr(ino).await },
            send_attributes,
        );
    }

    pub(crate) fn setattr(self, ino: Ino, reply: ReplyAttr) {
        self.serve(
            reply,
            |vfs| async move { vfs.replay_setattr(ino).await },
            send_attributes,
        );
    }

    /// Confirms a creation, with the attributes of the inode that the replay is about.
    pub(crate) fn make(self, kind: FileKind, reply: ReplyEntry) {
        // The process creates a named pipe only to make the kernel look the name up again, which has happened
        // by now.
        if kind == FileKind::Fifo {
            return reply.refuse(REFUSAL);
        }
        let work =
            |vfs: Arc<Vfs>| async move { vfs.replay_getattr(vfs.replay_name_change()?).await.map(Some) };
        self.serve(reply, work, send_entry);
    }

    /// Confirms an unlink, an rmdir or a rename.
    pub(crate) fn change_name(self, reply: ReplyEmpty) {
        self.serve(
            reply,
            |vfs| async move { vfs.replay_name_change() },
            |reply, _| reply.ok(),
        );
    }

    /// Confirms an open, which only serves the event of its close. The kernel keeps the file's pages.
    pub(crate) fn open(self, reply: ReplyOpen) {
        reply.opened(
            NO_HANDLE,
            FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_NOFLUSH,
        );
    }

    /// Answers the process's check that its own daemon serves the mount, and refuses all other attributes.
    pub(crate) fn getxattr(self, name: &OsStr, reply: ReplyXattr) {
        // The kernel also asks for ACLs. It would cache one, or its absence, although no lease covers that.
        // After EACCES it caches nothing, and lets root pass.
        reply.refuse(if name == REPLAY_XATTR {
            GREETING.raw_os_error()
        } else {
            libc::EACCES
        });
    }
}

fn send_entry(reply: ReplyEntry, inode: Option<Inode>) {
    match inode {
        Some(inode) => reply.entry(&Duration::ZERO, &convert::attributes(&inode), GENERATION),
        None => reply.refuse(libc::ENOENT),
    }
}

fn send_attributes(reply: ReplyAttr, inode: Inode) {
    reply.attr(&Duration::ZERO, &convert::attributes(&inode));
}

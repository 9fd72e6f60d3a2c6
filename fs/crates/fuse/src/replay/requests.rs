//! Translates the requests of replayed calls.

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

/// After any other error of a lookup, the kernel drops the name that it has cached.
pub(crate) const REFUSAL: i32 = libc::ENOMEM;
/// No open file has this handle, so its release does nothing.
const NO_HANDLE: FileHandle = FileHandle(0);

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

    pub(crate) fn make(self, kind: FileKind, reply: ReplyEntry) {
        // The call has only wanted its lookup.
        if kind == FileKind::Fifo {
            return reply.refuse(REFUSAL);
        }
        let work =
            |vfs: Arc<Vfs>| async move { vfs.replay_getattr(vfs.replay_name_change()?).await.map(Some) };
        self.serve(reply, work, send_entry);
    }

    pub(crate) fn change_name(self, reply: ReplyEmpty) {
        self.serve(
            reply,
            |vfs| async move { vfs.replay_name_change() },
            |reply, _| reply.ok(),
        );
    }

    pub(crate) fn open(self, reply: ReplyOpen) {
        reply.opened(
            NO_HANDLE,
            FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_NOFLUSH,
        );
    }

    pub(crate) fn getxattr(self, name: &OsStr, reply: ReplyXattr) {
        // The kernel would cache an ACL that no lease covers. After EACCES, it lets root pass.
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

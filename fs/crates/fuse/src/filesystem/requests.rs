//! Translates each request of the kernel into a call of [`Vfs`], which has the rules of the filesystem.
//!
//! fuser calls these handlers on the threads that read requests, so none may wait for the cluster. A few
//! answer at once. The others copy their arguments, and give `serve` two closures: the call, which may
//! continue as a task, and the code that puts its result into the reply.
//!
//! Two things recur:
//! - `as_replay` finds the requests of the daemon's own process, which repeats the calls of other nodes to
//!   cause inotify events. They are confirmed without a change (`crate::replay`).
//! - The answer to a lookup or a getattr comes with a *permit*, which says how long the kernel may cache it.
//!   Until the permit is dropped, the node keeps the lease that stops other nodes from changing the inode. So
//!   it must live until the reply is sent.

use std::ffi::OsStr;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::mount_log;
use bramble_posix::{Caller, FsError, LockRequest, PID_FILE_NAME, Seek, Vfs, WriteRequest, claims_pid_file};
use bytes::Bytes;
use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags,
    INodeNo, IoctlFlags, KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, PollEvents, PollNotifier,
    RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyStatx,
    ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, SetAttr, StatxMask, Whence, WriteFlags,
    XattrFlags,
};
use raftstore::meta::{AttrChange, FileKind, LockKind, NewInode, Refusal, XATTR_LIST_BYTES_MAX};

use super::capabilities::negotiate;
use super::locks::LockAction;
use super::{BrambleFilesystem, GENERATION, TTL, is_snapshots_entry, owned};
use crate::call::Call;
use crate::calling_thread::CallingThread;
use crate::convert;
use crate::readers::has_request;
use crate::reply::Refuse;
use crate::request_times::CallKind;
use crate::tasks::InterruptPolicy;

/// The user and group of the calling thread. Unknown ones become `u32::MAX`, which is not root.
fn caller(req: &Request) -> Caller {
    // A kernel that allows mounts with mapped ids sends no ids, on any mount. They then come from /proc.
    let ids = req
        .uid()
        .zip(req.gid())
        .or_else(|| CallingThread(req.pid()).ids());
    let (uid, gid) = ids.unwrap_or((u32::MAX, u32::MAX));
    Caller { uid, gid }
}

fn new_inode(owner: Owner, kind: FileKind, mode: Mode, umask: Mode) -> NewInode {
    NewInode {
        kind,
        mode: mode.bits().into(),
        umask: umask.bits().into(),
        uid: owner.uid,
        gid: owner.gid,
        rdev: 0,
        target: Bytes::new(),
    }
}

/// Replies with the length of an attribute value if `size` is 0, otherwise with the value if it fits.
fn answer_xattr(reply: ReplyXattr, value: &[u8], size: u32) {
    let len = u32::try_from(value.len()).unwrap_or(u32::MAX);
    if size == 0 {
        reply.size(len);
    } else if len <= size {
        reply.data(value);
    } else {
        reply.refuse(FsError::BufferTooSmall.errno());
    }
}

impl Filesystem for BrambleFilesystem {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        negotiate(config);
        self.vfs.invalidations().attach();
        Ok(())
    }

    fn destroy(&self) {
        self.vfs.invalidations().detach();
    }

    fn receive<T>(&self, device: BorrowedFd<'_>, read: impl FnOnce() -> T) -> T {
        let may_poll = !self.tasks.take_deferral();
        self.readers.receive(&|| has_request(device), may_poll, read)
    }

    fn interrupt(&self, _req: &Request, unique: RequestId) -> Result<(), Errno> {
        // If the request is unknown, another thread may just be making a task of it. After EAGAIN, fuser asks
        // again.
        if self.tasks.interrupt(unique.0) {
            Ok(())
        } else {
            Err(Errno::EAGAIN)
        }
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if let Some(replay) = self.as_replay(req) {
            return replay.lookup(parent.0, owned(name), reply);
        }
        let name = owned(name);
        let thread = req.pid();
        let is_guarded = is_snapshots_entry(parent, &name);
        // A sandbox that hides a directory must not find it in `/.snapshots`.
        if is_guarded && CallingThread(thread).is_sandboxed() {
            return reply.error(Errno::EACCES);
        }

        // A future that reads /proc only if `Vfs` awaits it.
        let is_renaming = CallingThread(thread).is_renaming();
        self.serve(
            CallKind::Lookup.on(parent),
            req,
            reply,
            |vfs| async move { vfs.answer_lookup(thread, parent.0, name, is_renaming).await },
            move |reply, (inode, permit)| {
                let attributes = inode.map_or_else(convert::no_entry, |inode| convert::attributes(&inode));
                let name_time = if is_guarded { Duration::ZERO } else { permit.time };
                reply.entry_with_ttls(&permit.time, &name_time, &attributes, GENERATION);
            },
        );
    }

    /// The kernel has dropped the inode. If the file has no name either, nobody may be able to read its
    /// uncommitted bytes, which then need no commit.
    fn forget(&self, _req: &Request, ino: INodeNo, _lookups: u64) {
        self.vfs.forget_unreadable(ino.0);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        if let Some(replay) = self.as_replay(req) {
            return replay.getattr(ino.0, reply);
        }
        let thread = req.pid();
        self.serve(
            CallKind::Lookup.on(ino),
            req,
            reply,
            |vfs| async move { vfs.answer_getattr(thread, ino.0).await },
            |reply, (inode, permit)| reply.attr(&permit.time, &convert::attributes(&inode)),
        );
    }

    /// The kernel asks this once for each inode, if an application wants the birth time.
    fn statx(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: Option<FileHandle>,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        let thread = req.pid();
        self.serve(
            CallKind::Lookup.on(ino),
            req,
            reply,
            |vfs| async move { vfs.answer_getattr(thread, ino.0).await },
            |reply, (inode, permit)| reply.statx(&permit.time, &convert::with_birth_time(&inode)),
        );
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        changes: SetAttr,
        fh: Option<FileHandle>,
        kill_suid_sgid: bool,
        reply: ReplyAttr,
    ) {
        if let Some(replay) = self.as_replay(req) {
            return replay.setattr(ino.0, reply);
        }

        let change = AttrChange {
            mode: changes.mode.map(|mode| mode.bits().into()),
            uid: changes.uid,
            gid: changes.gid,
            size: changes.size,
            atime: changes.atime.map(convert::set_time),
            mtime: changes.mtime.map(convert::set_time),
            kill_suid_sgid,
        };
        self.serve(
            CallKind::Change.on(ino),
            req,
            reply,
            |vfs| async move { vfs.setattr_through(ino.0, fh.map(|fh| fh.0), change).await },
            |reply, inode| reply.attr(&TTL, &convert::attributes(&inode)),
        );
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        self.serve(
            CallKind::Lookup.on(ino),
            req,
            reply,
            |vfs| async move { vfs.readlink(ino.0).await },
            |reply, target| reply.data(&target),
        );
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some(kind) = convert::kind_for_mknod(kind) else {
            return reply.error(Errno::EINVAL);
        };
        let new = NewInode {
            rdev,
            ..new_inode(owner, kind, mode, umask)
        };
        self.make(req, parent, name, new, reply);
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let new = new_inode(owner, FileKind::Directory, mode, umask);
        self.make(req, parent, name, new, reply);
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let new = NewInode {
            target: owned(target.as_os_str()),
            ..new_inode(
                owner,
                FileKind::Symlink,
                Mode::from_bits_truncate(0o777),
                Mode::empty(),
            )
        };
        self.make(req, parent, name, new, reply);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if let Some(replay) = self.as_replay(req) {
            return replay.change_name(reply);
        }
        let name = owned(name);
        let processes = self.lock_processes.clone();
        let thread = CallingThread(req.pid());
        let work = |vfs: Arc<Vfs>| async move {
            if name != PID_FILE_NAME {
                return vfs.unlink(parent.0, &name).await;
            }
            // In a box, because few requests need this large future.
            Box::pin(processes.remove_pid_file(parent.0, thread)).await
        };
        self.serve(CallKind::Change.on(parent), req, reply, work, |reply, ()| {
            reply.ok()
        });
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if let Some(replay) = self.as_replay(req) {
            return replay.change_name(reply);
        }
        let name = owned(name);
        let work = |vfs: Arc<Vfs>| async move { vfs.rmdir(parent.0, &name).await };
        self.serve(CallKind::Change.on(parent), req, reply, work, |reply, ()| {
            reply.ok()
        });
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _whiteout_owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if let Some(replay) = self.as_replay(req) {
            return replay.change_name(reply);
        }
        let Some(mode) = convert::rename_mode(flags) else {
            return reply.error(Errno::EINVAL);
        };
        let name = owned(name);
        let new_name = owned(new_name);
        // `Vfs` follows the lookups of each thread until its call has found all its names.
        self.vfs.end_path_walk(req.pid());
        let work =
            |vfs: Arc<Vfs>| async move { vfs.rename(parent.0, &name, new_parent.0, &new_name, mode).await };
        self.serve(CallKind::Change.on(parent), req, reply, work, |reply, ()| {
            reply.ok()
        });
    }

    fn link(&self, req: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = owned(name);
        self.serve_entry(req, parent, reply, |vfs| async move {
            vfs.link(ino.0, parent.0, &name).await
        });
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, kill_suid_sgid: bool, reply: ReplyOpen) {
        if let Some(replay) = self.as_replay(req) {
            return replay.open(reply);
        }

        let open_flags = convert::open_flags(flags.0, kill_suid_sgid);
        let thread = req.pid();
        // Other nodes must not write to a running binary. The request's number names this run, and stays the
        // same if the kernel repeats the request to the next daemon.
        let execution = convert::is_execution(flags.0).then(|| mount_log::number_of(req.request_id().0));
        self.serve(
            CallKind::Open.on(ino),
            req,
            reply,
            |vfs| async move {
                let file = vfs.open_for(ino.0, open_flags, execution).await?;
                vfs.end_path_walk(thread);
                Ok(file)
            },
            move |reply, file| reply.opened(FileHandle(file.handle), convert::file_flags(flags.0, &file)),
        );
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        kill_suid_sgid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let name = owned(name);
        let new = new_inode(owner, FileKind::Regular, mode, umask);
        let mut open_flags = convert::open_flags(flags.0, kill_suid_sgid);
        // The new file would belong to root although the caller is not root, because the caller's mount maps
        // the ids.
        open_flags.is_mapped_root = !open_flags.exclusive && owner.uid == 0 && !caller(req).is_root();
        let processes = self.lock_processes.clone();
        let thread = CallingThread(req.pid());
        self.serve(
            CallKind::Change.on(parent),
            req,
            reply,
            |vfs| async move {
                // The creator of PostgreSQL's pid file holds a lock of it until its process ends.
                if claims_pid_file(&name, open_flags)
                    && let Some(pid) = processes.watch_caller(thread)
                {
                    return Box::pin(vfs.create_pid_file(parent.0, new, open_flags, pid)).await;
                }
                vfs.create(parent.0, &name, new, open_flags).await
            },
            move |reply, file| {
                reply.created(
                    &TTL,
                    &convert::attributes(&file.inode),
                    GENERATION,
                    FileHandle(file.handle),
                    convert::file_flags(flags.0, &file),
                );
            },
        );
    }

    /// `O_TMPFILE` is a creation with an empty name.
    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        kill_suid_sgid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let name = OsStr::new("");
        self.create(
            req,
            parent,
            name,
            mode,
            umask,
            flags,
            kill_suid_sgid,
            owner,
            &[],
            reply,
        );
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        reader: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let budget = self.tasks.read_budget();
        // A read(2) has a lock owner. A read for the page cache has none.
        let for_pages = reader.is_none();
        self.serve(
            CallKind::Read.moving(ino, |(data, _): &(Bytes, _)| data.len() as u64),
            req,
            reply,
            |vfs| async move {
                // A read that waits for another node's lease must not reserve memory that other reads could
                // use.
                vfs.await_contents(ino.0).await?;
                let budget = budget.take(size).await;
                let data = if for_pages {
                    vfs.read_pages(ino.0, offset, size).await?
                } else {
                    vfs.read(ino.0, offset, size).await?
                };
                Ok((data, budget))
            },
            |reply, (data, _budget)| reply.data(&data),
        );
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let from_mapping = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        // A write(2) without a lock owner has gone through the page cache, which only files that version 0.4
        // has opened still do. The kernel has locked that page until the reply, and the reply would wait
        // until the kernel has dropped the page: a deadlock.
        if !from_mapping && lock_owner.is_none() {
            tracing::error!(
                ino = ino.0,
                "a program has had this file open since version 0.4: restart it"
            );
            return reply.error(Errno::EIO);
        }

        let queued = self.writes.accept(data, from_mapping);
        let len = data.len();
        // The flags are also set for a single call with RWF_DSYNC or RWF_SYNC.
        let synchronous = convert::is_synchronous(flags.0);
        let request = move |data| WriteRequest {
            ino: ino.0,
            offset,
            data,
            append: flags.0 & libc::O_APPEND != 0 && !from_mapping,
            from_mapping,
            kill_suid_sgid: write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
        };

        let call = Call {
            waits_for_sync: synchronous,
            // For a mapping, the kernel also sends an fsync.
            counts_as_sync: synchronous && !from_mapping,
            is_write_back: from_mapping,
            ..CallKind::Write.moving(ino, |len| *len as u64)
        };
        self.serve(
            call,
            req,
            reply,
            |vfs| async move {
                let (data, turn) = queued.start().await?;
                let written = vfs.write_holding(request(data), turn).await?;
                if synchronous {
                    vfs.sync(ino.0, Some(fh.0)).await?;
                }
                // Mapped bytes beyond the end of a truncated file are dropped. That is not an error.
                Ok(if from_mapping { len } else { written.len })
            },
            |reply, len| reply.written(u32::try_from(len).unwrap_or(u32::MAX)),
        );
    }

    /// The kernel sends this at each close of a writable descriptor, and the close waits for the reply.
    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        let thread = CallingThread(req.pid());
        let fate = move || thread.fate();
        let work = |vfs: Arc<Vfs>| async move { vfs.close_descriptor(ino.0, fh.0, owner.0, fate).await };
        self.serve(CallKind::Close.on(ino), req, reply, work, |reply, ()| reply.ok());
    }

    /// The last descriptor and mapping of an open file have ended. No application waits for the reply, so no
    /// signal can end this request.
    fn release(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let vfs = self.vfs.clone();
        let work = async move { vfs.release(ino.0, fh.0).await };
        self.tasks.serve(
            req.request_id().0,
            Some(self.call_log.call(CallKind::Close, ino.0, req.pid())),
            InterruptPolicy::Never,
            reply,
            work,
            |reply, ()| {
                reply.ok();
            },
        );
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let work = |vfs: Arc<Vfs>| async move { vfs.sync(ino.0, Some(fh.0)).await };
        self.serve(CallKind::Fsync.on(ino), req, reply, work, |reply, ()| reply.ok());
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        self.serve(
            CallKind::Open.on(ino),
            req,
            reply,
            |vfs| async move { vfs.open_dir(ino.0).await },
            |reply, handle| reply.opened(FileHandle(handle), FopenFlags::empty()),
        );
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, cookie: u64, reply: ReplyDirectory) {
        self.list(req, ino, fh, cookie, reply);
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        cookie: u64,
        reply: ReplyDirectoryPlus,
    ) {
        self.list_with_attributes(req, ino, fh, cookie, reply);
    }

    fn releasedir(&self, _req: &Request, ino: INodeNo, fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        self.vfs.release_dir(ino.0, fh.0);
        reply.ok();
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        self.fsync(req, ino, fh, datasync, reply);
    }

    fn syncfs(&self, req: &Request, root: INodeNo, reply: ReplyEmpty) {
        let work = |vfs: Arc<Vfs>| async move { vfs.sync_filesystem().await };
        self.serve(CallKind::Fsync.on(root), req, reply, work, |reply, ()| reply.ok());
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.serve(
            CallKind::Lookup.on(ino),
            req,
            reply,
            move |vfs| async move { vfs.statfs(ino.0).await },
            |reply, space| {
                reply.statfs(
                    space.blocks,
                    space.blocks_free,
                    space.blocks_free,
                    space.inodes.saturating_add(space.inodes_free),
                    space.inodes_free,
                    space.block_bytes,
                    space.name_bytes_max,
                    space.block_bytes,
                );
            },
        );
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        acl_kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let Some(mode) = convert::xattr_mode(flags.bits()) else {
            return reply.error(Errno::EINVAL);
        };
        let name = owned(name);
        let value = Bytes::copy_from_slice(value);
        let work =
            |vfs: Arc<Vfs>| async move { vfs.set_xattr(ino.0, &name, value, mode, acl_kill_sgid).await };
        self.serve(CallKind::Change.on(ino), req, reply, work, |reply, ()| reply.ok());
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        if let Some(replay) = self.as_replay(req) {
            return replay.getxattr(name, reply);
        }
        // The daemon's watchdog only asks whether these threads answer, so this needs no layer below.
        if name == bramble_base::mount::ALIVE_XATTR {
            return answer_xattr(reply, b"yes", size);
        }
        let name = owned(name);
        self.serve(
            CallKind::Lookup.on(ino),
            req,
            reply,
            |vfs| async move { vfs.get_xattr(ino.0, &name).await },
            move |reply, value| answer_xattr(reply, &value, size),
        );
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let caller = caller(req);
        self.serve(
            CallKind::Lookup.on(ino),
            req,
            reply,
            |vfs| async move {
                let list = vfs.list_xattrs(ino.0, caller).await?;
                if list.len() > XATTR_LIST_BYTES_MAX {
                    return Err(Refusal::AttributeTooLarge.into());
                }
                Ok(list)
            },
            move |reply, list| answer_xattr(reply, &list, size),
        );
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        // The replaying process causes IN_ATTRIB with this call.
        if self.replayers.is_own(req.pid()) {
            return reply.ok();
        }
        let name = owned(name);
        let work = |vfs: Arc<Vfs>| async move { vfs.remove_xattr(ino.0, &name).await };
        self.serve(CallKind::Change.on(ino), req, reply, work, |reply, ()| reply.ok());
    }

    fn access(&self, _req: &Request, _ino: INodeNo, _mask: AccessFlags, reply: ReplyEmpty) {
        // The kernel checks permissions itself (default_permissions). After ENOSYS, it does not ask again.
        reply.error(Errno::ENOSYS);
    }

    fn poll(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _events: PollEvents,
        _notifier: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        // After ENOSYS, the kernel reports all files as ready, as on ext4. fuser would also log a warning.
        reply.error(Errno::ENOSYS);
    }

    fn ioctl(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _flags: IoctlFlags,
        _command: u32,
        _input: &[u8],
        _output_bytes_max: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        lock_type: LockType,
        reply: ReplyLock,
    ) {
        let request = LockRequest {
            ino: ino.0,
            handle: fh.0,
            token: owner.0,
            kind: LockKind::Posix,
            // F_GETLK comes without a process id.
            pid: 0,
            exclusive: lock_type == LockType::Write,
            range: convert::lock_range(start, end),
        };
        self.test_lock(req, request, reply);
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        lock_type: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let request = LockRequest {
            ino: ino.0,
            handle: fh.0,
            token: owner.0,
            kind: LockKind::Posix,
            pid,
            exclusive: lock_type == LockType::Write,
            range: convert::lock_range(start, end),
        };
        self.change_lock(req, request, LockAction::of(lock_type, sleep), reply);
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        lock_type: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let request = LockRequest {
            ino: ino.0,
            handle: fh.0,
            token: owner.0,
            kind: LockKind::Flock,
            pid,
            exclusive: lock_type == LockType::Write,
            range: convert::lock_range(0, u64::MAX),
        };
        self.change_lock(req, request, LockAction::of(lock_type, sleep), reply);
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let Some(what) = convert::fallocate_mode(mode.bits()) else {
            return reply.error(Errno::EOPNOTSUPP);
        };
        let caller = caller(req);
        let work = |vfs: Arc<Vfs>| async move { vfs.fallocate(ino.0, what, offset, length, caller).await };
        self.serve(CallKind::Write.on(ino), req, reply, work, |reply, ()| reply.ok());
    }

    fn lseek(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let what = match whence {
            Whence::Data => Seek::Data,
            Whence::Hole => Seek::Hole,
        };
        self.serve(
            CallKind::Lookup.on(ino),
            req,
            reply,
            |vfs| async move { vfs.seek(ino.0, offset, what).await },
            |reply, offset| reply.offset(offset),
        );
    }

    fn copy_file_range(
        &self,
        req: &Request,
        source: INodeNo,
        _source_fh: FileHandle,
        source_offset: u64,
        target: INodeNo,
        _target_fh: FileHandle,
        target_offset: u64,
        len: u64,
        flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        if !flags.is_empty() {
            return reply.error(Errno::EINVAL);
        }
        let caller = caller(req);
        // One request copies at most the whole pages below 4 GiB, because the kernel locks both files during
        // it. Applications continue after a short copy.
        let len = len.min(u64::from(u32::MAX) & !0xfff);
        self.serve(
            CallKind::Write.moving(target, |len| *len),
            req,
            reply,
            |vfs| async move {
                vfs.copy_range((source.0, source_offset), (target.0, target_offset), len, caller)
                    .await
            },
            |reply, len| reply.copied(len),
        );
    }
}

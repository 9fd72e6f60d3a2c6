//! A FUSE filesystem that only serves one file from memory, without the kernel's cache. It shows what the requests alone cost.

use std::ffi::OsStr;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use bramble_hosts::janitor::Resource;
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyEntry, ReplyOpen, ReplyXattr, Request,
};

use super::SiteLab;
use crate::{Error, Result, files};

pub(super) const SERVED_NAME: &str = "file";
const ANSWER_TTL: Duration = Duration::from_secs(60);

struct ServedFile(Vec<u8>);

impl ServedFile {
    fn attributes(&self, ino: INodeNo) -> FileAttr {
        FileAttr {
            ino,
            size: self.0.len() as u64,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: if ino == INodeNo::ROOT {
                FileType::Directory
            } else {
                FileType::RegularFile
            },
            perm: 0o700,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }
}

impl Filesystem for ServedFile {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if name == SERVED_NAME {
            reply.entry(&ANSWER_TTL, &self.attributes(INodeNo(2)), Generation(0));
        } else {
            reply.error(Errno::ENOENT);
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&ANSWER_TTL, &self.attributes(ino));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(
            FileHandle(0),
            FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH,
        );
    }

    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENODATA);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let rest = self.0.get(offset as usize..).unwrap_or_default();
        reply.data(&rest[..rest.len().min(size as usize)]);
    }
}

/// Runs `work` with the path of a copy of `original`.
pub(super) fn serve<T>(lab: &SiteLab, original: &Path, work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
    let file = ServedFile(std::fs::read(original).map_err(Error::io("read", original))?);
    let row = original.parent().and_then(Path::file_name).unwrap_or_default();
    let mount = lab.hosts.first()?.dir.join(row);
    files::make_dir(&mount)?;
    lab.hosts
        .janitor()
        .register(Resource::Mount, &mount.to_string_lossy())?;
    let _mounted =
        fuser::spawn_mount(file, &mount, &Config::default()).map_err(Error::io("mount", &mount))?;
    work(&mount.join(SERVED_NAME))
}

//! System calls for the attributes of a path.

use std::io;

use super::files::{KernelFile, os_result};
use super::protocol::{Attributes, Opcode, Request};
use crate::os::Errno;

const SETS_MODE: u32 = 1;
/// FATTR_SIZE and FATTR_FH.
pub(super) const SETS_SIZE: u32 = 1 << 3 | 1 << 6;
const XATTR_BYTES_MAX: u32 = 1024;

pub(super) fn set_attributes(ino: u64, sets: u32, handle: u64, size: u64, mode: u32) -> Request {
    let request = Request::new(Opcode::SetAttributes, ino).u32(sets).u32(0);
    // The zeros are the owner of locks, the times, the user and the group.
    request
        .u64(handle)
        .u64(size)
        .bytes(&[0; 44])
        .u32(mode)
        .bytes(&[0; 16])
}

impl KernelFile {
    fn with_inode<T>(&self, path: &str, call: impl Fn(u64) -> Result<T, Errno>) -> io::Result<T> {
        let kernel = &self.kernel;
        os_result(kernel.retrying(|revalidates| call(kernel.resolve(self.ino, path, revalidates)?)))
    }

    fn change_attributes(&self, path: &str, request: impl Fn(u64) -> Request) -> io::Result<()> {
        self.with_inode(path, |ino| {
            let reply = self
                .kernel
                .locked(ino, true, || self.kernel.connection.call(request(ino)));
            self.kernel.caches.lock().outdate_attributes(ino);
            reply.map(drop)
        })
    }

    pub fn stat(&self, path: &str) -> io::Result<Attributes> {
        self.with_inode(path, |ino| self.kernel.attributes(ino))
    }

    pub fn fstat(&self) -> io::Result<Attributes> {
        os_result(self.kernel.attributes(self.ino))
    }

    pub fn read_link(&self, path: &str) -> io::Result<Vec<u8>> {
        self.with_inode(path, |ino| {
            self.kernel.connection.call(Request::new(Opcode::ReadLink, ino))
        })
    }

    pub fn set_mode(&self, path: &str, mode: u32) -> io::Result<()> {
        self.change_attributes(path, |ino| set_attributes(ino, SETS_MODE, 0, 0, mode))
    }

    pub fn xattr(&self, path: &str, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.with_inode(path, |ino| {
            let request = Request::new(Opcode::GetXattr, ino).u32(XATTR_BYTES_MAX).u32(0);
            match self.kernel.connection.call(request.name(name)) {
                Err(libc::ENODATA) => Ok(None),
                reply => reply.map(Some),
            }
        })
    }

    /// `None` removes the attribute.
    pub fn set_xattr(&self, path: &str, name: &str, value: Option<&[u8]>) -> io::Result<()> {
        self.change_attributes(path, |ino| match value {
            Some(value) => Request::new(Opcode::SetXattr, ino)
                .u32(value.len() as u32)
                .u32(0)
                .name(name)
                .bytes(value),
            None => Request::new(Opcode::RemoveXattr, ino).name(name),
        })
    }
}

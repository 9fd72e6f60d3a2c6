//! System calls that change a range of a file, and carry no bytes.

use std::io;

use rustix::fs::FallocateFlags;

use super::attributes::{SETS_SIZE, set_attributes};
use super::files::{KernelFile, os_result};
use super::protocol::{Fields, Opcode, Request};

impl KernelFile {
    fn change_range(&self, request: Request) -> io::Result<Vec<u8>> {
        self.kernel.locked(self.ino, true, || {
            let reply = self.kernel.connection.call(request);
            self.kernel.drop_contents(self.ino);
            os_result(reply)
        })
    }

    pub fn set_len(&self, len: u64) -> io::Result<()> {
        self.change_range(set_attributes(self.ino, SETS_SIZE, self.handle, len, 0))
            .map(drop)
    }

    pub fn allocate(&self, flags: FallocateFlags, offset: u64, len: u64) -> io::Result<()> {
        self.kernel.count_write(len);
        let request = self.request(Opcode::Allocate).u64(offset).u64(len);
        self.change_range(request.u32(flags.bits()).u32(0)).map(drop)
    }

    /// Returns the number of copied bytes.
    pub fn copy_from(&self, source: &Self, from: u64, to: u64, len: u64) -> io::Result<u64> {
        self.kernel.count_write(len);
        let request = source
            .request(Opcode::CopyRange)
            .u64(from)
            .u64(self.ino)
            .u64(self.handle);
        let reply = self.change_range(request.u64(to).u64(len).u64(0))?;
        Ok(Fields(&reply).u32().into())
    }
}

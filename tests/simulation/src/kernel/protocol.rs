//! The bytes of FUSE requests and replies.

use std::fmt;
use std::time::Duration;

pub const VERSION: (u32, u32) = (7, 40);
/// FUSE_HAS_EXPIRE_ONLY and FUSE_DIRECT_IO_ALLOW_MMAP.
pub const CAPABILITIES: u64 = 1 << 35 | 1 << 36;

/// Flags in the reply to an open.
pub const DIRECT_IO: u32 = 1;
pub const KEEP_CACHE: u32 = 1 << 1;
pub const NO_FLUSH: u32 = 1 << 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Opcode {
    Lookup = 1,
    Forget = 2,
    GetAttributes = 3,
    SetAttributes = 4,
    ReadLink = 5,
    Symlink = 6,
    MakeDir = 9,
    Unlink = 10,
    RemoveDir = 11,
    Link = 13,
    Open = 14,
    Read = 15,
    Write = 16,
    StatFs = 17,
    Release = 18,
    Sync = 20,
    SetXattr = 21,
    GetXattr = 22,
    RemoveXattr = 24,
    Flush = 25,
    OpenDir = 27,
    ReleaseDir = 29,
    SyncDir = 30,
    SetLock = 32,
    WaitForLock = 33,
    Create = 35,
    Interrupt = 36,
    Allocate = 43,
    ReadDirPlus = 44,
    Rename = 45,
    CopyRange = 47,
}

/// A request without its header.
#[derive(Debug, Clone)]
pub struct Request {
    pub opcode: Opcode,
    pub ino: u64,
    body: Vec<u8>,
}

impl Request {
    pub fn new(opcode: Opcode, ino: u64) -> Self {
        let body = Vec::new();
        Self { opcode, ino, body }
    }

    pub fn bytes(mut self, bytes: &[u8]) -> Self {
        self.body.extend(bytes);
        self
    }

    pub fn u32(self, value: u32) -> Self {
        self.bytes(&value.to_ne_bytes())
    }

    pub fn u64(self, value: u64) -> Self {
        self.bytes(&value.to_ne_bytes())
    }

    pub fn name(self, name: &str) -> Self {
        self.bytes(name.as_bytes()).bytes(&[0])
    }

    /// The caller is root.
    pub fn encode(&self, unique: u64, thread: u32) -> Vec<u8> {
        const HEADER_BYTES: u32 = 40;
        let header = Self::new(self.opcode, 0)
            .u32(HEADER_BYTES + self.body.len() as u32)
            .u32(self.opcode as u32);
        let header = header.u64(unique).u64(self.ino).u32(0).u32(0).u32(thread).u32(0);
        header.bytes(&self.body).body
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = self.body[..self.body.len().min(32)].escape_ascii();
        write!(f, "{:?} {} {start}", self.opcode, self.ino)
    }
}

/// Reads a message of the daemon. A message that is too short fails the run.
pub struct Fields<'a>(pub &'a [u8]);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Attributes {
    pub size: u64,
    pub mtime: (u64, u32),
    pub mode: u32,
    pub links: u32,
}

impl Attributes {
    pub fn is_dir(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFDIR
    }
}

#[derive(Debug, Clone, Copy)]
pub struct EntryReply {
    /// 0 if the name does not exist.
    pub ino: u64,
    pub name_ttl: Duration,
    pub attributes_ttl: Duration,
    pub attributes: Attributes,
}

pub struct ListedName {
    pub name: String,
    /// Where the listing continues.
    pub cookie: u64,
    pub entry: EntryReply,
}

impl<'a> Fields<'a> {
    fn take(&mut self, len: usize) -> &'a [u8] {
        self.0.split_off(..len).expect("the daemon's message is complete")
    }

    pub fn u32(&mut self) -> u32 {
        u32::from_ne_bytes(self.take(4).try_into().unwrap())
    }

    pub fn u64(&mut self) -> u64 {
        u64::from_ne_bytes(self.take(8).try_into().unwrap())
    }

    fn name(&mut self, len: usize) -> String {
        String::from_utf8_lossy(self.take(len)).into()
    }

    fn attributes(&mut self) -> Attributes {
        let [_ino, size, _blocks, _atime, mtime_s, _ctime] = std::array::from_fn(|_| self.u64());
        let [_, mtime_ns, _, mode, links, ..]: [u32; 10] = std::array::from_fn(|_| self.u32());
        let mtime = (mtime_s, mtime_ns);
        Attributes {
            size,
            mtime,
            mode,
            links,
        }
    }

    pub fn attributes_reply(&mut self) -> (Duration, Attributes) {
        let (ttl, _padding) = (Duration::new(self.u64(), self.u32()), self.u32());
        (ttl, self.attributes())
    }

    pub fn entry_reply(&mut self) -> EntryReply {
        let [ino, _generation, name_s, attributes_s] = std::array::from_fn(|_| self.u64());
        EntryReply {
            ino,
            name_ttl: Duration::new(name_s, self.u32()),
            attributes_ttl: Duration::new(attributes_s, self.u32()),
            attributes: self.attributes(),
        }
    }

    /// The next name of a listing.
    pub fn listed_name(&mut self) -> Option<ListedName> {
        if self.0.is_empty() {
            return None;
        }
        let entry = self.entry_reply();
        let (_ino, cookie, len, _kind) = (self.u64(), self.u64(), self.u32() as usize, self.u32());
        let name = self.name(len);
        self.take(len.next_multiple_of(8) - len);
        Some(ListedName { name, cookie, entry })
    }
}

#[derive(Debug)]
pub enum Notification {
    Attributes(u64),
    /// Also covers the attributes.
    Pages(u64),
    Name(u64, String),
    /// The daemon asks whether the kernel has an inode.
    Store,
    Resend,
}

impl Notification {
    pub fn decode(code: i32, mut fields: Fields<'_>) -> Self {
        match code {
            2 => match (fields.u64(), fields.u64().cast_signed()) {
                (ino, ..0) => Self::Attributes(ino),
                (ino, _) => Self::Pages(ino),
            },
            3 => {
                let (dir, len, _flags) = (fields.u64(), fields.u32(), fields.u32());
                Self::Name(dir, fields.name(len as usize))
            }
            4 => Self::Store,
            7 => Self::Resend,
            _ => panic!("the model of the kernel lacks notification {code}"),
        }
    }
}

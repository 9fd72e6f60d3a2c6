//! The calls of the programs, and their answers.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Descriptors of one program.
pub(super) const SLOTS: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Access {
    Read,
    Write,
    ReadWrite,
    Append,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LockFamily {
    Flock,
    /// fcntl locks that belong to the process.
    Process,
    /// fcntl locks that belong to the open file (OFD).
    OpenFile,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LockMode {
    Shared,
    Exclusive,
    Unlock,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LockCall {
    pub(super) family: LockFamily,
    pub(super) mode: LockMode,
    pub(super) start: i64,
    /// 0 has no end.
    pub(super) len: i64,
}

impl LockCall {
    pub(super) fn whole(family: LockFamily, mode: LockMode) -> Self {
        Self {
            family,
            mode,
            start: 0,
            len: 0,
        }
    }
}

/// A range of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Span {
    pub(super) offset: u64,
    pub(super) len: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TwinCall {
    /// Changes the working directory. Answers with the id of the calling thread.
    Enter(PathBuf),
    Open(char, Access),
    Close,
    /// Starts a child that only keeps the descriptors. Answers with its process id.
    Fork,
    TryLock(LockCall),
    WaitForLock(LockCall),
    /// `F_GETLK`.
    TestLock(LockCall),
    /// One call, with this many buffers.
    Write(Span, usize),
    /// This many threads write the range at once, each in a file of its own.
    WriteInThreads(Span, usize),
    /// Changes the range through a mapping. Can set the file's time, in seconds, before it removes the mapping.
    WriteMapped(Span, Option<u64>),
    Read(Span),
    ReadMapped(Span),
    Truncate(u64),
    Punch(Span),
    Zero(Span),
    Allocate(Span),
    /// Copies the range from the other descriptor to this offset.
    Copy(Span, u64),
    SetTime(u64),
    Stat,
    /// Visits all holes.
    Seek,
    Sync,
}

/// A call through one of a program's descriptors. `number` decides which bytes it writes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TwinRequest {
    pub(super) slot: usize,
    pub(super) call: TwinCall,
    pub(super) number: u64,
}

/// The text of the result, or an errno.
pub(super) type TwinAnswer = Result<String, i32>;

//! The allowed differences between Bramble and ext4. docs/SEMANTICS.md has a line for each.

use std::fs::File;
use std::io;
use std::time::SystemTime;

use super::calls::{Access, LockCall, LockFamily, LockMode, Span, TwinAnswer, TwinCall};

/// Closing a read-only descriptor keeps the fcntl locks of its process. So the program first makes this call.
pub(super) fn read_only_close(access: Access) -> Option<TwinCall> {
    let unlock = LockCall::whole(LockFamily::Process, LockMode::Unlock);
    (access == Access::Read).then_some(TwinCall::TryLock(unlock))
}

/// A lock ends a moment after the close or the exit. Until then, the program may repeat such a call.
pub(super) fn late_release(call: &TwinCall, on_bramble: &TwinAnswer) -> bool {
    match call {
        TwinCall::TryLock(_) => *on_bramble == Err(libc::EAGAIN),
        TwinCall::TestLock(_) => on_bramble.as_ref().is_ok_and(|blocker| !blocker.is_empty()),
        _ => false,
    }
}

/// A call that waits beside another one.
pub(super) struct WaiterPair {
    pub(super) families: [LockFamily; 2],
    pub(super) is_on_one_node: bool,
    /// A third lock owner may block one of the calls, too.
    pub(super) has_third_owner: bool,
}

/// Whether one side may report a deadlock while the other one waits. Bramble sees no deadlock across nodes, and also
/// reports those of OFD locks. Of several blocking locks, each filesystem follows only one.
pub(super) fn deadlock(pair: &WaiterPair) -> bool {
    !pair.is_on_one_node || pair.has_third_owner || pair.families.contains(&LockFamily::OpenFile)
}

/// `F_GETLK` can name any lock that blocks. Only an exclusive lock is surely the only one on its byte.
pub(super) fn any_blocker(lock: &libc::flock) -> String {
    match i32::from(lock.l_type) {
        libc::F_UNLCK => String::new(),
        libc::F_RDLCK => "shared".into(),
        _ => format!("exclusive {}+{}", lock.l_start, lock.l_len),
    }
}

/// Mappings and the source of a copy end where the node last saw the end of the file. So the program calls fstat first.
pub(super) fn stale_end(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.len())
}

/// An allocation inside a file keeps its modification time. So the program sets that itself.
pub(super) fn allocation_time(file: &File, range: Span) -> io::Result<()> {
    if range.offset + range.len as u64 <= stale_end(file)? {
        file.set_modified(SystemTime::now())?;
    }
    Ok(())
}

/// Filesystems differ in which zeros they call a hole. A hole must be whole blocks of zeros, or the rest of the file.
pub(super) fn any_holes(contents: &[u8], hole: std::ops::Range<usize>) -> bool {
    let is_border = |at: usize| at.is_multiple_of(4096) || at == contents.len();
    is_border(hole.start) && is_border(hole.end) && contents[hole].iter().all(|byte| *byte == 0)
}

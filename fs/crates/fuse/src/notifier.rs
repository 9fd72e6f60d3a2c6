//! Tells the kernel what to drop from its cache.
//!
//! The kernel caches names, attributes and pages of the mount. Before another node changes them, and after
//! some writes of this node, it must forget them. The layers above decide what and when. This module sends
//! the FUSE notifications.
//!
//! A notification about a name or about pages can wait in the kernel, for a directory or a page that an
//! application has locked. A thread of the daemon should not wait there, so these go through a helper
//! process: see [`crate::notify_process`]. If that process fails to drop pages, the daemon does it itself.
//! Without the process, the daemon also reports that it cannot make the kernel forget names. The kernel may
//! then cache names only briefly.

use std::io;
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::thread::JoinHandle;

use bramble_backend::{AnswerKind, KernelEntry, KernelNotifier};
use bramble_posix::{Invalidations, KernelInodes};
use fuser::{INodeNo, Notifier};
use raftstore::meta::Ino;

use super::notify_process::NotifyProcess;

/// Threads that drop pages. The kernel blocks such a thread while a page is being read, and the others then
/// continue with other files.
const THREADS: usize = 4;

/// Starts the threads that drop the pages which `invalidations` names. They end when it is detached.
pub(super) fn spawn(
    notifier: &Arc<FuseNotifier>,
    invalidations: &Arc<Invalidations>,
) -> io::Result<Vec<JoinHandle<()>>> {
    let start = |_| {
        let notifier = Arc::clone(notifier);
        let invalidations = Arc::clone(invalidations);
        let thread = std::thread::Builder::new().name("fuse-invalidate".into());
        thread.spawn(move || {
            while let Some((ino, range)) = invalidations.next() {
                notifier.drop_pages(ino, range);
                invalidations.delivered(ino);
            }
        })
    };
    (0..THREADS).map(start).collect()
}

/// Makes the kernel forget pages, names and attributes.
pub(super) struct FuseNotifier {
    /// For notifications that never wait.
    notifier: Notifier,
    /// For notifications that can wait. `None` if the process could not be started.
    process: Option<NotifyProcess>,
    /// Whether the kernel can be made to forget that a name does not exist. Some kernels from 6.19 on ignore
    /// that notification.
    forgets_missing_names: bool,
}

impl FuseNotifier {
    /// `device` is the FUSE connection.
    pub(super) fn new(notifier: Notifier, device: BorrowedFd<'_>) -> Self {
        let process = NotifyProcess::start(device);
        if let Err(error) = &process {
            tracing::warn!(%error, "cannot start the process that notifies the kernel: web pages become slower");
        }
        Self {
            notifier,
            process: process.ok(),
            forgets_missing_names: bramble_base::kernel::version().is_some_and(|version| version < (6, 19)),
        }
    }

    /// Makes the kernel drop the pages with these bytes of a file.
    fn drop_pages(&self, ino: Ino, range: Range<u64>) {
        // A range without an end is too long for an `i64`. It gets the length 0, which for the kernel's
        // `fuse_reverse_inval_inode` means the rest of the file.
        let len = i64::try_from(range.end - range.start).unwrap_or(0);
        let offset = i64::try_from(range.start).unwrap_or(0);

        let process = self.process.as_ref();
        if process.is_some_and(|process| process.notify(&drop_inode(ino, offset, len))) {
            return;
        }
        if let Err(error) = self.notifier.inval_inode(INodeNo(ino), offset, len) {
            tracing::debug!(ino, %error, "the kernel refused to drop cached pages");
        }
    }
}

impl KernelNotifier for FuseNotifier {
    fn can_forget(&self, kind: AnswerKind) -> bool {
        let has_process = || self.process.as_ref().is_some_and(NotifyProcess::is_running);
        match kind {
            AnswerKind::Attributes => true,
            AnswerKind::Name => has_process(),
            AnswerKind::MissingName => self.forgets_missing_names && has_process(),
        }
    }

    fn forget(&self, entry: &KernelEntry) -> bool {
        match entry {
            // A negative offset means: no pages. Then the kernel waits for nothing.
            KernelEntry::Attributes(ino) => self.notifier.inval_inode(INodeNo(*ino), -1, 0).is_ok(),
            KernelEntry::Name(directory, name) => {
                let process = self.process.as_ref();
                process.is_some_and(|process| process.notify(&expire_name(*directory, name)))
            }
        }
    }
}

/// Asks the kernel, through its FUSE connection, whether it still has an inode. A file without a name must
/// live as long as some kernel has it.
pub(super) struct InodeProbe(pub(super) OwnedFd);

impl KernelInodes for InodeProbe {
    fn has(&self, ino: Ino) -> bool {
        // FUSE_NOTIFY_STORE (4) of no bytes changes nothing, but fails if the kernel does not know the inode.
        // An invalidation would tell the same, but would make the kernel discard replies that are on their
        // way.
        let stored = nix::unistd::write(&self.0, &notification(4, &[&ino.to_ne_bytes(), &[0; 16]]));
        !matches!(stored, Err(nix::errno::Errno::ENOENT | nix::errno::Errno::ENODEV))
    }
}

/// FUSE_NOTIFY_INVAL_INODE.
fn drop_inode(ino: Ino, offset: i64, len: i64) -> Vec<u8> {
    notification(
        2,
        &[&ino.to_ne_bytes(), &offset.to_ne_bytes(), &len.to_ne_bytes()],
    )
}

/// FUSE_NOTIFY_INVAL_ENTRY with FUSE_EXPIRE_ONLY: the kernel asks for the name again, and unmounts nothing.
fn expire_name(directory: Ino, name: &[u8]) -> Vec<u8> {
    let len = u32::try_from(name.len()).unwrap_or(u32::MAX).to_ne_bytes();
    let flags = 1_u32.to_ne_bytes();
    notification(3, &[&directory.to_ne_bytes(), &len, &flags, name, &[0]])
}

/// FUSE_NOTIFY_RESEND: the kernel repeats all requests that were read and not answered.
pub(super) fn repeat_requests() -> Vec<u8> {
    notification(7, &[])
}

/// A notification as the kernel expects it: the length of the whole, a code, and 0 in place of a request's
/// number.
fn notification(code: u32, parts: &[&[u8]]) -> Vec<u8> {
    const HEADER_BYTES: usize = 16;
    let len = HEADER_BYTES + parts.iter().map(|part| part.len()).sum::<usize>();
    let mut message = Vec::with_capacity(len);
    message.extend(u32::try_from(len).unwrap_or(u32::MAX).to_ne_bytes());
    message.extend(code.to_ne_bytes());
    message.extend(0_u64.to_ne_bytes());
    for part in parts {
        message.extend(*part);
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notifications_have_the_layout_of_the_kernel() {
        let message = expire_name(7, b"ab");
        assert_eq!(message.len(), 16 + 16 + 3);
        assert_eq!(message[..4], 35_u32.to_ne_bytes());
        assert_eq!(message[4..8], 3_u32.to_ne_bytes());
        assert_eq!(message[16..24], 7_u64.to_ne_bytes());
        assert_eq!(
            message[24..32],
            [2_u32.to_ne_bytes(), 1_u32.to_ne_bytes()].concat()
        );
        assert_eq!(&message[32..], b"ab\0");
        assert_eq!(drop_inode(7, 0, 0).len(), 16 + 24);
    }
}

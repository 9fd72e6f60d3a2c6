//! The FUSE features and limits that the daemon asks the kernel for, once at the start of a mount. A kernel
//! that lacks a feature still mounts.

use fuser::{InitFlags, KernelConfig};

/// Largest write that the kernel sends in one request, bytes.
const WRITE_BYTES_MAX: u32 = 1 << 20;

/// Features that the kernel should use if it supports them.
const CAPABILITIES: [InitFlags; 19] = [
    InitFlags::FUSE_ASYNC_READ,
    // The daemon decides fcntl locks and flock, so that they hold across nodes.
    InitFlags::FUSE_POSIX_LOCKS,
    InitFlags::FUSE_FLOCK_LOCKS,
    // An open brings its O_TRUNC along, without a second request.
    InitFlags::FUSE_ATOMIC_O_TRUNC,
    // Files can be opened by handle, as the process in `replay` does.
    InitFlags::FUSE_EXPORT_SUPPORT,
    InitFlags::FUSE_BIG_WRITES,
    // The daemon applies the umask, because a default ACL replaces it.
    InitFlags::FUSE_DONT_MASK,
    // A cached read first checks the file's attributes, and drops the pages if the mtime has changed.
    InitFlags::FUSE_AUTO_INVAL_DATA,
    // Each page of a listing brings attributes. With FUSE_READDIRPLUS_AUTO in addition, `du` would get them
    // only with the first page of a directory.
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_ASYNC_DIO,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_POSIX_ACL,
    InitFlags::FUSE_MAX_PAGES,
    // The kernel may keep the target of a symbolic link: it never changes, and no inode number comes twice.
    InitFlags::FUSE_CACHE_SYMLINKS,
    // The daemon clears setuid and setgid at a write, a truncation or a change of the owner.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    InitFlags::FUSE_SETXATTR_EXT,
    // Files that are open for writing bypass the page cache, and must still allow shared mappings.
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
    // Bind mounts may map user ids.
    InitFlags::FUSE_ALLOW_IDMAP,
    InitFlags::FUSE_HAS_SYNCFS,
];

pub(super) fn negotiate(config: &mut KernelConfig) {
    for capability in CAPABILITIES {
        if config.add_capabilities(capability).is_err() {
            tracing::debug!(?capability, "the kernel does not support this FUSE feature");
        }
    }

    let _ = config.set_max_write(WRITE_BYTES_MAX);
    let _ = config.set_max_background(bramble_posix::BACKGROUND_REQUESTS_MAX);
}

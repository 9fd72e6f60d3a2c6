//! The features and limits that the daemon asks the kernel for.

use fuser::{InitFlags, KernelConfig};

/// Largest write that the kernel sends in one request, bytes.
const WRITE_BYTES_MAX: u32 = 1 << 20;

/// Features that the kernel should use if it supports them.
const CAPABILITIES: [InitFlags; 19] = [
    InitFlags::FUSE_ASYNC_READ,
    InitFlags::FUSE_POSIX_LOCKS,
    InitFlags::FUSE_FLOCK_LOCKS,
    InitFlags::FUSE_ATOMIC_O_TRUNC,
    InitFlags::FUSE_EXPORT_SUPPORT,
    InitFlags::FUSE_BIG_WRITES,
    InitFlags::FUSE_DONT_MASK,
    InitFlags::FUSE_AUTO_INVAL_DATA,
    // With FUSE_READDIRPLUS_AUTO, `du` would get attributes only with the first page of a directory.
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_ASYNC_DIO,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_POSIX_ACL,
    InitFlags::FUSE_MAX_PAGES,
    // The target of a link never changes, and no inode number comes twice.
    InitFlags::FUSE_CACHE_SYMLINKS,
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    InitFlags::FUSE_SETXATTR_EXT,
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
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

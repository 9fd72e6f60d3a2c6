//! Keeps this process in memory.
//!
//! When memory runs short, the kernel drops code and swaps data. One thread polls all tasks, so each page
//! fault would delay all applications on the mount, and the keep-alives of the node's session.
//!
//! So the daemon calls `mlockall` at its start. That locks only the pages that it really uses. Without the
//! permission, it warns and runs unlocked.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

static IS_LOCKED: AtomicBool = AtomicBool::new(false);

/// Locks each page once the process has used it. Child processes do not inherit the lock.
///
/// # Errors
/// If the process has neither `CAP_IPC_LOCK` nor an unlimited `RLIMIT_MEMLOCK`.
pub fn lock() -> io::Result<()> {
    let limit = getrlimit(Resource::Memlock);
    // With a finite limit, the lock could succeed now, and a later allocation would fail and abort the
    // process. So a finite limit is lowered to 0 for the call. It then succeeds only if no limit applies to
    // this process, that is with `CAP_IPC_LOCK`.
    let current = limit.current.map(|_| 0);
    setrlimit(Resource::Memlock, Rlimit { current, ..limit })?;

    #[expect(
        unsafe_code,
        reason = "mlockall has no safe wrapper among the enabled features"
    )]
    // SAFETY: mlockall takes no pointer, and changes no contents.
    // Without MCL_ONFAULT, the 512 MiB of the mount log and all stacks would become resident.
    let locked = unsafe { libc::mlockall(libc::MCL_CURRENT | libc::MCL_FUTURE | libc::MCL_ONFAULT) };
    let locked = nix::errno::Errno::result(locked);

    setrlimit(Resource::Memlock, limit)?;
    locked?;
    IS_LOCKED.store(true, Ordering::Relaxed);
    Ok(())
}

/// Runs `work` without the lock. This is for returning free memory, because the kernel refuses to take locked
/// pages back.
pub(crate) fn while_unlocked(work: impl FnOnce()) {
    if !IS_LOCKED.swap(false, Ordering::Relaxed) {
        return work();
    }

    #[expect(
        unsafe_code,
        reason = "munlockall has no safe wrapper among the enabled features"
    )]
    // SAFETY: munlockall takes no pointer, and changes no contents.
    unsafe {
        libc::munlockall();
    }

    work();
    lock_or_warn();
}

pub(crate) fn lock_or_warn() {
    if let Err(error) = lock() {
        tracing::warn!(%error,
            "cannot lock the daemon into memory, so it will be slow when memory runs short: give it CAP_IPC_LOCK");
    }
}

//! Keeps restic from allocating files in advance during a restore.
//!
//! restic calls `fallocate` for the files that it restores. In Bramble, that reserves the whole size of a
//! file, although its bytes may take far less after compression. One large dump could thus take all free
//! space from the applications, and from the other files of the restore. restic has no option against it, but
//! ignores a refusal. So its process gets a seccomp filter, which makes that one system call fail.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, sock_filter, sock_fprog};

/// One instruction of classic BPF. A comparison that fails skips the next `skipped_if_false` instructions.
const fn instruction(code: u32, operand: u32, skipped_if_false: u8) -> sock_filter {
    sock_filter {
        code: code as u16,
        jt: 0,
        jf: skipped_if_false,
        k: operand,
    }
}

/// Loads the number of the system call, which is at the start of the filter's input. Answers `EOPNOTSUPP` if
/// it is `fallocate`, and allows all others.
static FALLOCATE_FILTER: [sock_filter; 4] = [
    instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0),
    instruction(BPF_JMP | BPF_JEQ, libc::SYS_fallocate as u32, 1),
    instruction(BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EOPNOTSUPP as u32, 0),
    instruction(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
];

/// Lets the process of `command` install the filter before it executes restic.
pub(super) fn refuse_fallocate(command: &mut Command) {
    #[expect(unsafe_code, reason = "only the child can install its filter")]
    // SAFETY: the closure makes one system call, and neither allocates nor locks. The kernel only reads the
    // filter.
    unsafe {
        command.pre_exec(|| {
            let program = sock_fprog {
                len: FALLOCATE_FILTER.len() as u16,
                filter: FALLOCATE_FILTER.as_ptr().cast_mut(),
            };
            // On a kernel without seccomp, the restore only needs more space.
            libc::prctl(
                libc::PR_SET_SECCOMP,
                libc::c_ulong::from(libc::SECCOMP_MODE_FILTER),
                &raw const program,
            );
            Ok(())
        });
    }
}

//! Continues another thread's stack, together with its thread-local values.
//!
//! A stack that waits has the registers that a call must keep on its top, and then the thread pointer.
#![allow(unsafe_code, reason = "only assembly can change the stack")]

#[cfg(not(target_arch = "x86_64"))]
pub(super) use self::other::{is_supported, lend, switch};
#[cfg(target_arch = "x86_64")]
pub(super) use self::x86_64::{is_supported, lend, switch};

/// Gets its argument and the pointer of the lent stack. Returns the pointer at which its real thread continues.
pub(super) type Sleep<T> = extern "C" fn(&'static T, usize) -> usize;

#[cfg(target_arch = "x86_64")]
mod x86_64 {
    use std::arch::naked_asm;

    use super::Sleep;

    /// In `AT_HWCAP2`: a program may set its thread pointer (since Linux 5.9).
    const HWCAP2_FSGSBASE: u64 = 2;

    /// Enough for a [`Sleep`] that is not optimised.
    type SpareStack = [u128; 256];

    macro_rules! save {
        () => {
            "push rbp; push rbx; push r12; push r13; push r14; push r15; push qword ptr fs:[0]"
        };
    }
    macro_rules! resume {
        () => {
            "pop rax; wrfsbase rax; pop r15; pop r14; pop r13; pop r12; pop rbx; pop rbp; ret"
        };
    }

    pub(in crate::os) fn is_supported() -> bool {
        unsafe { libc::getauxval(libc::AT_HWCAP2) & HWCAP2_FSGSBASE != 0 }
    }

    /// Stores the current stack pointer at `own`, and continues the stack at `next`.
    ///
    /// # Safety
    /// `next` must come from this function or from [`lend`], and may be continued only once.
    #[unsafe(naked)]
    pub(in crate::os) unsafe extern "C" fn switch(own: *mut usize, next: usize) {
        naked_asm!(save!(), "mov [rdi], rsp", "mov rsp, rsi", resume!())
    }

    /// Calls `sleep` on a spare stack. Another real thread may [`switch`] to the current one, and then returns from this
    /// call.
    ///
    /// # Safety
    /// `sleep` must touch no thread-local value. Its result must be valid as `next` of [`switch`].
    pub(in crate::os) unsafe fn lend<T>(argument: &'static T, sleep: Sleep<T>) {
        #[unsafe(naked)]
        unsafe extern "C" fn call_on_stack<T>(argument: &'static T, top: *mut u8, sleep: Sleep<T>) {
            naked_asm!(save!(), "xchg rsp, rsi", "call rdx", "mov rsp, rax", resume!())
        }

        // The system's allocator, because this thread runs beside the simulation. The stack is never freed.
        let spare = unsafe { libc::malloc(size_of::<SpareStack>()) }.cast::<SpareStack>();
        assert!(!spare.is_null());
        unsafe { call_on_stack(argument, spare.add(1).cast(), sleep) };
    }
}

#[cfg(not(target_arch = "x86_64"))]
mod other {
    pub(in crate::os) fn is_supported() -> bool {
        false
    }

    pub(in crate::os) unsafe fn switch(_: *mut usize, _: usize) {
        unreachable!()
    }

    pub(in crate::os) unsafe fn lend<T>(_: &'static T, _: super::Sleep<T>) {
        unreachable!()
    }
}

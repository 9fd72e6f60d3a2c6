//! Functions of the C library that this program defines itself. The linker prefers them to those of the library.
//!
//! A call that bypasses the C library, as those of rustix do, reaches the real kernel. So the daemons must use the
//! standard library or nix for clocks, waits and sockets.
#![allow(
    unsafe_code,
    reason = "these functions take the pointers of C, and trust them as the C library does"
)]
#![expect(
    invalid_runtime_symbol_definitions,
    reason = "`open` is variadic, but Linux on amd64 and arm64 passes its mode like a fixed argument"
)]

use std::ffi::{CStr, c_int};
use std::os::fd::RawFd;

use super::Errno;

/// The real function, as a pointer of the given type.
macro_rules! real {
    ($name:ident: $kind:ty) => {{
        use std::sync::atomic::{AtomicUsize, Ordering};
        static ADDRESS: AtomicUsize = AtomicUsize::new(0);
        if ADDRESS.load(Ordering::Relaxed) == 0 {
            let name = concat!(stringify!($name), "\0");
            ADDRESS.store(
                libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()) as usize,
                Ordering::Relaxed,
            );
        }
        std::mem::transmute::<usize, $kind>(ADDRESS.load(Ordering::Relaxed))
    }};
}

/// Defines functions of the C library. A body runs only for simulated threads. It returns the result or the error
/// number, or `None` to call the real function.
macro_rules! replace {
    ($(fn $name:ident($($argument:ident: $kind:ty),*) -> $result:ty $body:block)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $kind),*) -> $result {
            #[allow(unused_unsafe, unused_variables, reason = "not each body needs them")]
            unsafe fn simulated($($argument: $kind),*) -> Option<Result<$result, crate::os::Errno>> {
                unsafe { $body }
            }
            unsafe {
                match crate::os::is_inside().then(|| simulated($($argument),*)).flatten() {
                    Some(Ok(result)) => result,
                    Some(Err(error)) => {
                        *libc::__errno_location() = error;
                        -1
                    }
                    None => real!($name: unsafe extern "C" fn($($kind),*) -> $result)($($argument),*),
                }
            }
        }
    )*};
}

mod files;
mod sockets;
mod threads;

pub(super) use threads::{prepare_process, register_with_parking_lot};

/// Must run inside `with_world`.
pub(super) fn close_real(fd: RawFd) {
    unsafe { libc::close(fd) };
}

/// Converts the result of a real call.
fn checked(result: c_int) -> Result<c_int, Errno> {
    match result {
        -1 => Err(std::io::Error::last_os_error()
            .raw_os_error()
            .unwrap_or(libc::EIO)),
        result => Ok(result),
    }
}

unsafe fn text<'a>(text: *const libc::c_char) -> Option<&'a str> {
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) }.to_str().ok())?
}

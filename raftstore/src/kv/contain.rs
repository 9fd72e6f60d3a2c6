//! Catches the panics of the libraries behind the key-value engines. Some of them panic on damaged files
//! instead of returning an error.
//!
//! Any other panic is a defect of Bramble, and aborts the daemon. But after damage, the daemon must live long
//! enough to mark its store, so that the next start replaces the metadata with that of another node. So calls
//! of an engine run inside `contain`, which sets a mark on the thread. The panic hook lets a panic unwind
//! only on a thread with that mark, or on one of an engine's own threads.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::KvError;

thread_local! {
    /// The number of nested calls of `contain` that this thread is in.
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// Names of threads that an engine library starts begin with this. After a panic in one of them, the next
/// call to the engine fails.
const ENGINE_THREADS: &str = "sled-";

/// Whether a panic of the current thread is handled. This is so in calls to an engine library, whose caller
/// then gets an error.
#[must_use]
pub fn panic_is_contained() -> bool {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or_default();
    DEPTH.get() > 0 || name.starts_with(ENGINE_THREADS)
}

/// Makes every panic abort the process, except those for which [`panic_is_contained`] returns true. Call this
/// in `main`. The binary must be built with unwinding panics.
pub fn abort_on_other_panics() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        report(info);
        if !panic_is_contained() {
            std::process::abort();
        }
    }));
}

/// A caught panic, with its message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct Panicked(String);

impl Panicked {
    /// An engine's panic counts as damage of its files.
    pub(super) fn into_damage(self) -> KvError {
        KvError::Damaged(self.0)
    }
}

/// Runs `call`. If it panics, returns the panic's message as an error.
pub(super) fn contain<T>(call: impl FnOnce() -> T) -> Result<T, Panicked> {
    /// Lowers `DEPTH` again, also while a panic unwinds.
    struct Leave;
    impl Drop for Leave {
        fn drop(&mut self) {
            DEPTH.set(DEPTH.get() - 1);
        }
    }

    // A panic can leave the engine half changed. That is safe, because the callers that read or write rows
    // treat it as damage, after which the engine refuses all calls.
    catch_unwind(AssertUnwindSafe(|| {
        DEPTH.set(DEPTH.get() + 1);
        let _leave = Leave;
        call()
    }))
    .map_err(|panic| Panicked(message(&*panic)))
}

fn message(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else {
        "the engine panicked without a message".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_becomes_an_error_and_the_thread_is_as_before() {
        assert!(!panic_is_contained());
        let caught = contain(|| -> u32 {
            assert!(panic_is_contained());
            panic!("page {} is bad", 7)
        });
        assert_eq!(caught, Err(Panicked("page 7 is bad".to_owned())));
        assert!(!panic_is_contained());
        assert_eq!(contain(|| 5), Ok(5));
    }
}

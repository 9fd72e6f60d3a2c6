//! Passes the processor from one simulated thread to the next. These calls must be made outside the simulation.
//!
//! Each simulated thread is a real one, because the C library then gives it a stack and thread-local values. Where
//! [`super::stacks`] works, the real thread lends both to the first thread, and sleeps. A turn then changes without the
//! kernel. Elsewhere each real thread runs its own turns. A seed gives the same run either way.
#![allow(unsafe_code, reason = "the compiler cannot check a stack pointer")]

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};

use rustix::thread::futex;

use super::stacks;

static LENDS_STACKS: OnceLock<bool> = OnceLock::new();

/// A thread that has just ended. Its real thread gets the stack back once the next turn runs on another one.
static ENDED: Mutex<Option<&'static Seat>> = Mutex::new(None);

/// Lets a real thread sleep. It uses rustix, because the C library would touch the thread-local values that are lent.
#[derive(Default)]
struct Gate(AtomicU32);

impl Gate {
    fn open(&self) {
        self.0.store(1, Ordering::Release);
        futex::wake(&self.0, futex::Flags::PRIVATE, 1).unwrap();
    }

    fn pass(&self) {
        while self.0.swap(0, Ordering::Acquire) == 0 {
            // An error means that the gate has opened meanwhile, or that a signal has arrived.
            let _ = futex::wait(&self.0, futex::Flags::PRIVATE, 0, None);
        }
    }
}

/// Where a simulated thread waits for its turn.
#[derive(Default)]
pub(super) struct Seat {
    /// The real thread sleeps here.
    wake_up: Gate,
    /// Opens when the real thread has lent its stack.
    lent: Gate,
    /// Where the thread continues. It is 0 until the real thread has lent its stack.
    stack_pointer: AtomicUsize,
}

impl Seat {
    /// Waits for the first turn of a new thread.
    pub(super) fn begin(&'static self) {
        extern "C" fn sleep(seat: &Seat, stack_pointer: usize) -> usize {
            seat.stack_pointer.store(stack_pointer, Ordering::Release);
            seat.lent.open();
            seat.wake_up.pass();
            seat.stack_pointer.load(Ordering::Acquire)
        }

        if !*LENDS_STACKS.wait() {
            return self.wake_up.pass();
        }
        // SAFETY: the gate opens only after `end` has stored the thread's last stack pointer.
        unsafe { stacks::lend(self, sleep) };
        return_ended_stack();
    }

    /// Gives the turn to `next`, and waits for the next own one.
    pub(super) fn pass_turn(&self, next: &Self) {
        if *LENDS_STACKS.wait() {
            self.switch_to(next);
            return_ended_stack();
        } else {
            next.wake_up.open();
            self.wake_up.pass();
        }
    }

    /// Gives the last turn to `next`. The real thread returns from this call, and ends beside the simulation.
    pub(super) fn end(&'static self, next: &Self) {
        if *LENDS_STACKS.wait() {
            *ENDED.lock().unwrap() = Some(self);
            self.switch_to(next);
        } else {
            next.wake_up.open();
        }
    }

    fn switch_to(&self, next: &Self) {
        if next.stack_pointer.load(Ordering::Acquire) == 0 {
            next.lent.pass();
        }
        // SAFETY: `next` waits for its turn, so `lend` or `switch` has stored this value, and nobody has used it yet.
        unsafe {
            stacks::switch(
                self.stack_pointer.as_ptr(),
                next.stack_pointer.load(Ordering::Acquire),
            );
        }
    }
}

/// Must run before the second thread begins.
pub(super) fn prepare(uses_real_threads: bool) {
    LENDS_STACKS.get_or_init(|| !uses_real_threads && stacks::is_supported());
}

fn return_ended_stack() {
    if let Some(ended) = ENDED.lock().unwrap().take() {
        ended.wake_up.open();
    }
}

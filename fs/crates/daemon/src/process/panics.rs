//! Decides which panics end the daemon.
//!
//! Normally a panic aborts the process, so that no task goes on with broken state, and the next daemon
//! continues the mount. There are two exceptions. `raftstore` catches panics inside its key-value engine. And
//! a task may panic only because the daemon is already shutting down, which is ignored.

use super::logging;

/// tokio's timers panic with this text once their runtime has shut down.
const AFTER_SHUTDOWN: &str = "context was found, but it is being shutdown";

/// Installs the panic hooks. Each wraps those before it, so the last one sees a panic first.
pub(crate) fn set_up() {
    if logging::logs_to_journald() {
        // The standard hook prints the backtrace, but without the priority that marks a line as an error for
        // journald. So the message is printed once before, with it.
        let standard_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            logging::print_error(&panic.to_string());
            standard_hook(panic);
        }));
    }

    raftstore::kv::abort_on_other_panics();
    allow_panics_after_shutdown();
}

/// Lets work unwind silently if it outlives its runtime. All other panics reach the current hook.
///
/// Such work exists because a daemon that stops cannot wait for all threads that poll its futures.
/// Applications may still send requests to a detached mount, and a task may wait for a device that hangs.
pub fn allow_panics_after_shutdown() {
    let other_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !panic.to_string().contains(AFTER_SHUTDOWN) {
            other_hook(panic);
        }
    }));
}

#[cfg(test)]
mod tests;

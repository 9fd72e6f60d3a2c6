//! Decides which panics end the daemon.

use super::logging;

/// tokio's timers panic with this text once their runtime has shut down.
const AFTER_SHUTDOWN: &str = "context was found, but it is being shutdown";

pub(crate) fn set_up() {
    if logging::logs_to_journald() {
        // The standard hook prints the backtrace, but no priority.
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
/// A daemon that stops cannot wait for all threads that poll its futures. Applications may still send requests to a detached
/// mount, and a task may wait for a device that hangs.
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

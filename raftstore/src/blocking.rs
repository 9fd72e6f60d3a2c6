//! Lets an async task make a call that may wait for the device, without stopping the other tasks of its
//! thread.
//!
//! The daemon's tasks, including Raft's heartbeats, share a thread, and a device can stall for seconds.
//! Unlike `spawn_blocking`, [`in_place`] keeps the call on the caller's thread, so the call can borrow local
//! variables.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `call` on this thread. If this thread polls tasks, another thread polls them until `call` returns.
/// The calling task itself stands still, with all futures that it joins or selects, so no timeout around it
/// can end the call. So a slow device delays neither heartbeats nor requests that do not need it. This costs
/// two switches between threads.
pub fn in_place<T>(call: impl FnOnce() -> T) -> T {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    match flavor {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(call),
        // Outside of a runtime, no task needs this thread. In a runtime of the flavour `CurrentThread`, no
        // other thread can take over. So the daemon uses `MultiThread`, with one worker.
        _ => call(),
    }
}

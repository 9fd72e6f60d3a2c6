//! A barrier for the threads of a test.

use std::sync::{Condvar, Mutex, PoisonError};

use crate::HANG_TIME;

/// A barrier with a time limit, so that threads do not wait forever for one that has failed.
pub struct Meeting {
    threads: usize,
    // Threads that have arrived, counted over all uses of the barrier.
    arrived: Mutex<usize>,
    changed: Condvar,
}

impl Meeting {
    /// Creates a barrier for this number of threads.
    #[must_use]
    pub fn new(threads: usize) -> Self {
        Self {
            threads,
            arrived: Mutex::new(0),
            changed: Condvar::new(),
        }
    }

    /// Waits until all threads have arrived.
    ///
    /// # Panics
    /// If one does not come within [`HANG_TIME`].
    pub fn wait(&self) {
        let mut arrived = self.arrived.lock().unwrap_or_else(PoisonError::into_inner);
        *arrived += 1;
        let goal = arrived.div_ceil(self.threads) * self.threads;
        self.changed.notify_all();
        let waiting = self
            .changed
            .wait_timeout_while(arrived, HANG_TIME, |arrived| *arrived < goal);
        assert!(
            !waiting.is_ok_and(|(_, timeout)| timeout.timed_out()),
            "another thread has failed or hangs"
        );
    }
}

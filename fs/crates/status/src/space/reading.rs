//! A value that a task measures in the background, so that no answer depends on a slow device.
//!
//! Readers get the last value at once. They can ask for a new one, and then wait only briefly. However often
//! they ask, each measurement is followed by a pause in proportion to its duration, so that measuring takes
//! only a small part of the device's time.

use std::fmt::Display;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// Well below the time for which other nodes wait for the node report.
const REFRESH_WAIT_MAX: Duration = Duration::from_millis(200);
const INTERVAL_MIN: Duration = Duration::from_secs(15);

pub(super) struct Reading<T> {
    value: watch::Sender<Option<T>>,
    wanted: Notify,
}

#[derive(Clone, Copy)]
pub(super) struct ReadingSchedule {
    /// The wait for the first measurement, unless somebody asks.
    pub(super) first_after: Duration,
    /// The longest wait between two measurements, and the longest pause.
    pub(super) interval: Duration,
    /// A measurement is followed by a pause of this many times its duration, however many requests arrive.
    pub(super) pause_factor: u32,
}

impl<T> Reading<T> {
    pub(super) fn new() -> Self {
        Self {
            value: watch::Sender::new(None),
            wanted: Notify::new(),
        }
    }

    /// `None` before the first measurement, and after a failed one.
    pub(super) fn get<R>(&self, part: impl FnOnce(&T) -> R) -> Option<R> {
        self.value.borrow().as_ref().map(part)
    }

    /// Asks for a measurement, and waits briefly for it.
    pub(super) async fn refresh(&self) {
        let mut values = self.value.subscribe();
        self.wanted.notify_one();
        let _ = timeout(REFRESH_WAIT_MAX, values.changed()).await;
    }

    /// Measures on schedule and on request, until the future is dropped.
    pub(super) async fn keep_measured<E: Display, F: Future<Output = Result<T, E>>>(
        &self,
        schedule: ReadingSchedule,
        measure: impl Fn() -> F,
    ) {
        let started = Instant::now();
        let mut delay = schedule.first_after;
        loop {
            let _ = timeout(delay, self.wanted.notified()).await;
            let begun = Instant::now();
            let log = |error: E| tracing::debug!(%error, "cannot measure the use of the device");
            self.value.send_replace(measure().await.map_err(log).ok());

            sleep((begun.elapsed() * schedule.pause_factor).min(schedule.interval)).await;

            // Measure more often after a start. A new node still creates files in its store, which an old
            // value would attribute to other processes.
            delay = started.elapsed().clamp(INTERVAL_MIN, schedule.interval);
        }
    }
}

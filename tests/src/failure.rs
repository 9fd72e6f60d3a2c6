//! Tells a missed time limit from all other failures.
//!
//! A busy machine can make a correct cluster late, so `scripts/repeat-late-tests` gives a late test a second attempt.
//! That script finds the markers of this file in the test's output.

use std::fmt::{Debug, Display};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

const TIME_LIMIT: &str = "missed time limit:";
const DEFECT: &str = "defect:";
const TEARDOWN: &str = "the harness ends the daemons";

/// Like `assert!`, for a condition that a correct cluster can miss on a busy machine: a duration, a rate, or a fault
/// that must arrive at a certain moment. Check the data first, because the test ends here.
#[macro_export]
macro_rules! assert_in_time {
    ($condition:expr, $($message:tt)+) => {{
        let is_in_time: bool = $condition;
        if !is_in_time {
            $crate::failure::miss_time_limit(format_args!($($message)+));
        }
    }};
}

/// # Panics
/// Always, as a missed time limit.
#[track_caller]
pub fn miss_time_limit(what: impl Display) -> ! {
    panic!("{TIME_LIMIT} {what}");
}

/// Rules out a second attempt, whatever ends the test. The caller must still make the test fail.
pub fn report_defect(what: impl Display) {
    eprintln!("{DEFECT} {what}");
}

/// Later panics do not count, because threads get errors when their mounts go away.
pub(crate) fn report_teardown() {
    eprintln!("{TEARDOWN}");
}

/// Calls `check` until it returns `Some`. `None` must mean "not yet": use [`wait_for_ok`] for errors and wrong bytes.
///
/// # Panics
/// After `limit`, as a missed time limit.
#[track_caller]
pub fn wait_for<T>(what: &str, limit: Duration, mut check: impl FnMut() -> Option<T>) -> T {
    match poll(limit, || check().ok_or(())) {
        Ok(answer) => answer,
        Err(()) => miss_time_limit(format_args!("waited {limit:?} for {what}")),
    }
}

/// Repeats an `attempt` that may fail for a while. Choose a `limit` that is enough for a busy machine.
///
/// # Panics
/// After `limit`, with the last error. A lasting error is a defect, so the test gets no second attempt.
#[track_caller]
pub fn wait_for_ok<T, E: Debug>(what: &str, limit: Duration, attempt: impl FnMut() -> Result<T, E>) -> T {
    match poll(limit, attempt) {
        Ok(answer) => answer,
        Err(error) => panic!("waited {limit:?} for {what}, and still got {error:?}"),
    }
}

/// Waits until `read` returns `expected`.
///
/// # Panics
/// As [`wait_for_ok`].
#[track_caller]
pub fn wait_for_value<T: PartialEq<U> + Debug, U>(
    what: &str,
    limit: Duration,
    expected: U,
    mut read: impl FnMut() -> T,
) {
    wait_for_ok(what, limit, || {
        let found = read();
        if found == expected { Ok(()) } else { Err(found) }
    });
}

fn poll<T, E>(limit: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let start = Instant::now();
    loop {
        // The last attempt begins after the limit, so a stalled machine cannot cause an outdated verdict.
        let is_last = start.elapsed() >= limit;
        let outcome = attempt();
        if outcome.is_ok() || is_last {
            return outcome;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The time limit of a whole test. Dropping it cancels the limit.
pub(crate) struct Watchdog {
    _cancel: Sender<()>,
}

impl Watchdog {
    pub(crate) fn start(limit: Duration, on_expiry: impl FnOnce() + Send + 'static) -> Self {
        let (cancel, cancelled) = channel();
        std::thread::spawn(move || {
            if cancelled.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                eprintln!("{TIME_LIMIT} the test took more than {limit:?}");
                report_teardown();
                on_expiry();
            }
        });
        Self { _cancel: cancel }
    }
}

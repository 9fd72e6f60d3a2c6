//! Tells a missed time limit from all other failures.
//!
//! A busy machine can make a correct cluster late, so `scripts/repeat-late-tests` gives a late test a second attempt.
//! A loss or a hang gets none. That script finds the markers of this file in the test's output.

use std::fmt::{Debug, Display};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

const TIME_LIMIT: &str = "missed time limit:";
const DEFECT: &str = "defect:";
const TEARDOWN: &str = "the harness ends the daemons";

/// A busy machine cannot explain a delay of this length.
pub const HANG_TIME: Duration = Duration::from_secs(120);

/// The time limits that the tests of this process have missed.
static MISSED_LIMITS: AtomicU64 = AtomicU64::new(0);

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
    MISSED_LIMITS.fetch_add(1, Ordering::Relaxed);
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

/// Calls `check` until it returns `Some`. `None` must mean "not yet": use [`wait_for_ok`] for errors and wrong bytes,
/// and [`wait_for_progress`] for what can hang.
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

/// Like [`wait_for`], for what only a hang can prevent: the return of a call, a program's next step, a free lock, or
/// the start and the end of a daemon.
///
/// # Panics
/// As a missed time limit if it comes after `limit`. If it is still missing [`HANG_TIME`] later, the test gets no second
/// attempt.
#[track_caller]
pub fn wait_for_progress<T>(what: &str, limit: Duration, check: impl FnMut() -> Option<T>) -> T {
    wait_with_hang_time(what, limit, HANG_TIME, check)
}

/// [`wait_for_progress`] with another time than [`HANG_TIME`], for the tests of the harness.
///
/// # Panics
/// As that function.
#[track_caller]
pub fn wait_with_hang_time<T>(
    what: &str,
    limit: Duration,
    hang_time: Duration,
    mut check: impl FnMut() -> Option<T>,
) -> T {
    let start = Instant::now();
    let mut attempt = || check().ok_or(());
    if let Ok(answer) = poll(limit, &mut attempt) {
        return answer;
    }

    let has_come = poll(hang_time, attempt).is_ok();
    let waited = start.elapsed();
    assert!(has_come, "a hang: the test has waited {waited:.0?} for {what}");
    miss_time_limit(format_args!("waited {waited:.1?} for {what}, and not {limit:?}"));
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

/// The time after which a whole test counts as hanging. Dropping it cancels the limit.
pub(crate) struct Watchdog {
    _cancel: Sender<()>,
}

impl Watchdog {
    pub(crate) fn start(limit: Duration, on_expiry: impl FnOnce() + Send + 'static) -> Self {
        let (cancel, cancelled) = channel();
        let missed_before = MISSED_LIMITS.load(Ordering::Relaxed);
        std::thread::spawn(move || {
            if cancelled.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                // A test that ends early can leave a link cut, or a thread without its signal to stop. That hang is its own.
                if MISSED_LIMITS.load(Ordering::Relaxed) == missed_before {
                    report_defect(format_args!("a hang: the test took more than {limit:?}"));
                } else {
                    eprintln!("{TIME_LIMIT} the late test took more than {limit:?}");
                }

                report_teardown();
                on_expiry();
            }
        });
        Self { _cancel: cancel }
    }
}

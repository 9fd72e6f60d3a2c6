//! Notices that this node's changes do not commit although it has a majority, whatever the cause is.
//!
//! The age of the oldest uncommitted change would raise a false alarm after each outage, because the change
//! has then waited for a good reason. So only the time counts in which all checks have found a majority.
//! `inspect/health.rs` notes each check here, and the result becomes the finding `changes_stuck`.

use std::time::Duration;

use raftstore::clock::Moment;

/// A change that has waited so long is stuck. It normally commits within 5 seconds.
const PENDING_TIME_MAX: Duration = Duration::from_mins(1);
/// The alerts check the majority every 20 seconds. After a longer gap, this daemon may have been frozen.
const CHECK_GAP_MAX: Duration = Duration::from_secs(40);

/// The first and the last of the checks in a row that have found a majority.
#[derive(Default)]
pub(super) struct MajoritySpan(Option<(Moment, Moment)>);

impl MajoritySpan {
    /// Notes the result of a check. One without a majority ends the span.
    pub(super) fn note(&mut self, has_majority: bool, now: Moment) {
        let since = self.start(now).unwrap_or(now);
        self.0 = has_majority.then_some((since, now));
    }

    /// The beginning of the span. `None` without one, or if its last check is too long ago.
    fn start(&self, now: Moment) -> Option<Moment> {
        let (since, last) = self.0?;
        (now.since(last) <= CHECK_GAP_MAX).then_some(since)
    }

    /// For how long a change of this `age` has waited while there was a majority. `None` below
    /// `PENDING_TIME_MAX`.
    pub(super) fn stuck_time(&self, age: Duration, now: Moment) -> Option<Duration> {
        Some(age.min(now.since(self.start(now)?))).filter(|time| *time >= PENDING_TIME_MAX)
    }
}

#[cfg(test)]
mod tests {
    use raftstore::testing::at_s;

    use super::*;

    /// The checks are at these seconds, and find no majority at `outage_s`. Asks at the last one.
    fn stuck_s(checks_s: &[u64], outage_s: Option<u64>, age_s: u64) -> Option<u64> {
        let mut span = MajoritySpan::default();
        for check_s in checks_s {
            span.note(Some(*check_s) != outage_s, at_s(*check_s));
        }
        let time = span.stuck_time(Duration::from_secs(age_s), at_s(*checks_s.last()?))?;
        Some(time.as_secs())
    }

    #[test]
    fn only_a_minute_beside_a_majority_counts() {
        let checks_s = [0, 20, 40, 60, 80];
        assert_eq!(stuck_s(&checks_s, None, 59), None);
        assert_eq!(stuck_s(&checks_s, None, 60), Some(60));
        assert_eq!(stuck_s(&checks_s, Some(0), 900), Some(60));
        assert_eq!(stuck_s(&checks_s, Some(20), 900), None);
        assert_eq!(stuck_s(&checks_s, Some(80), 900), None);
        assert_eq!(stuck_s(&[0, 40, 80], None, 900), Some(80));
        assert_eq!(stuck_s(&[0, 40, 81], None, 900), None);
    }
}

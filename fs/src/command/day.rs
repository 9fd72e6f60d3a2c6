//! Parses the option `--date`.

use bramble_base::human::calendar::format_time;
use bramble_base::human::moment::{MomentError, parse_moment};
use raftstore::clock::{Clock as _, SystemClock};

/// Returns the last second at which a snapshot or a backup may have been taken.
pub(crate) fn last_second(text: &str) -> Result<i64, MomentError> {
    parse_moment(text, SystemClock.wall().sec)
}

/// The option for a command that a message offers, after a space. An age would mean a later time by then.
pub(crate) fn arguments(until_s: i64) -> String {
    let past_s = until_s.min(SystemClock.wall().sec);
    format!(" --date {}", format_time(past_s, "%Y-%m-%dT%H:%M:%SZ"))
}

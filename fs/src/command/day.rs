//! Parses the option `--date` of the restoring commands, and writes it for a command that a message suggests.

use bramble_base::human::calendar::format_time;
use bramble_base::human::moment::{MomentError, parse_moment};
use raftstore::clock::{Clock as _, SystemClock};

/// Parses an age, a day or a time, and returns the last second that belongs to it, in Unix time. A restore
/// takes the newest snapshot or backup up to that second.
pub(crate) fn last_second(text: &str) -> Result<i64, MomentError> {
    parse_moment(text, SystemClock.wall().sec)
}

/// Returns ` --date TIME`, with a leading space, for a command that a message suggests.
///
/// The time is absolute, because an age such as `2h` would mean a later moment when the administrator runs
/// that command. It is at most the present time: `until_s` can be the end of today, and `--date` takes no
/// future time.
pub(crate) fn arguments(until_s: i64) -> String {
    let past_s = until_s.min(SystemClock.wall().sec);
    format!(" --date {}", format_time(past_s, "%Y-%m-%dT%H:%M:%SZ"))
}

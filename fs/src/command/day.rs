//! Parses the option `--date`.

use bramble_base::human::calendar::{day_number, parse_end_of_day};
use bramble_base::human::{DAY_S, parse};
use raftstore::clock::{Clock as _, SystemClock};

/// Returns the last second of the day in UTC.
pub(crate) fn end_of_day(text: &str) -> Result<i64, String> {
    end_of_day_at(text, SystemClock.wall().sec)
}

fn end_of_day_at(text: &str, now_s: i64) -> Result<i64, String> {
    let days_ago = match parse::keyword(text).as_str() {
        "today" => 0,
        "yesterday" => 1,
        _ => return parse_end_of_day(text).map_err(|advice| format!("{advice}, or `yesterday` or `today`")),
    };
    Ok((day_number(now_s) + 1 - days_ago) * DAY_S.cast_signed() - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_can_be_a_word() {
        let last_s = parse_end_of_day("2026-03-01").unwrap();
        for now_s in [last_s - 86_399, last_s] {
            assert_eq!(end_of_day_at("Yesterday", now_s), end_of_day_at("2026-02-28", 0));
            assert_eq!(end_of_day_at("today", now_s), Ok(last_s));
        }
        assert!(end_of_day("tomorrow").unwrap_err().contains("`yesterday`"));
    }
}

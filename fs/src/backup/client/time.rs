//! Reads and writes the dates of backups.

use std::process::Command;

use raftstore::clock::Timestamp;

use crate::volumes::rfc3339;

/// Parses a time as restic writes it: `2026-12-25T03:00:01.25+01:00`.
pub(super) fn parse_rfc3339(text: &str) -> Option<Timestamp> {
    let (date, time) = text.split_once('T')?;
    let (clock, zone) = time.split_at(time.find(['Z', '+', '-'])?);
    let (clock, fraction) = clock.split_once('.').unwrap_or((clock, ""));
    let [hour, minute, second] = numbers(clock, ':')?;
    Some(Timestamp {
        sec: day_number(date)? * 86_400 + hour * 3600 + minute * 60 + second - offset_s(zone)?,
        nsec: format!("{fraction:0<9}").get(..9)?.parse().ok()?,
    })
}

/// Returns the last second of a day such as `2026-12-25`, in UTC.
pub fn parse_end_of_day(text: &str) -> Result<i64, String> {
    let day = day_number(text.trim()).ok_or("give a date such as 2026-12-25")?;
    Ok((day + 1) * 86_400 - 1)
}

/// Formats a time as `2026-12-25 03:00 UTC`.
#[must_use]
pub fn shown_time(sec: i64) -> String {
    let time: String = rfc3339(Timestamp { sec, nsec: 0 }).chars().take(16).collect();
    format!("{} UTC", time.replace('T', " "))
}

/// How far this machine's time zone is ahead of UTC. 0 if that is unknown.
#[must_use]
pub fn utc_offset_s() -> i64 {
    let output = Command::new("date").arg("+%:z").output().ok();
    let zone = output.and_then(|output| String::from_utf8(output.stdout).ok());
    zone.and_then(|zone| offset_s(zone.trim())).unwrap_or(0)
}

fn offset_s(zone: &str) -> Option<i64> {
    if zone == "Z" {
        return Some(0);
    }
    let [hours, minutes] = numbers(zone.get(1..)?, ':')?;
    let sign = if zone.starts_with('-') { -1 } else { 1 };
    Some(sign * (hours * 3600 + minutes * 60))
}

fn numbers<const N: usize>(text: &str, separator: char) -> Option<[i64; N]> {
    let numbers = text
        .split(separator)
        .map(|part| part.parse::<u16>().ok().map(i64::from));
    numbers.collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// Days since 1970.
fn day_number(date: &str) -> Option<i64> {
    let [year, month @ 1..=12, day @ 1..=31] = numbers(date, '-')? else {
        return None;
    };
    // Years are counted from March, so that the leap day is a year's last.
    let (year, month) = (year - i64::from(month <= 2), (month + 9) % 12);
    Some(year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day - 719_469)
}

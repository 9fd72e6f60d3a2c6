//! Parses values as people type them. The command line, Docker's options and `config.json` share these
//! parsers.
//!
//! They accept whatever has one clear meaning: spaces and quotes around a value, a comment behind it, and the
//! case of its unit do not matter. They refuse what could be misread by a large factor, such as `1,500`
//! (thousands or decimals) and the time `3M` (minutes or months). Each error says what to write instead.

use std::time::Duration;

use nix::unistd::{Group, User};

/// The quotes that may stand around a value. Editors and web pages replace the plain ones with the
/// typographic ones.
pub const QUOTES: [char; 7] = ['"', '\'', '“', '”', '„', '‘', '’'];

/// Why a value is refused. Each variant contains the value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("{0:?} is not a size: give a number with K, M, G or T, such as 500M or 1.5G")]
    Size(String),
    #[error("{0:?} is not a time: give a number with s, m, h or d, such as 90s or 1.5h")]
    Time(String),
    #[error("{0:?} is not a whole number: give only digits")]
    Count(String),
    #[error(
        "{0:?} is ambiguous, because the separator can mark thousands or decimals: write thousands without it, as in 1500, \
         or give fewer decimals, as in 1.5"
    )]
    Separator(String),
    #[error(
        "{0:?} is ambiguous, because M can mean minutes or months: write min for minutes, or give days with d"
    )]
    Months(String),
    #[error("{0:?} is too large")]
    TooLarge(String),
    #[error("{0:?} is neither true nor false")]
    Bool(String),
    #[error("this machine has no user {0:?}: give the numeric id that the user has in the container")]
    User(String),
    #[error("this machine has no group {0:?}: give the numeric id that the group has in the container")]
    Group(String),
}

/// Removes spaces around a value, also the invisible ones that come along when people copy it.
#[must_use]
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{200b}' | '\u{feff}'))
}

/// Removes the spaces and quotes around a value, and a comment behind it. Not for secrets and paths, which can contain `#`.
#[must_use]
pub fn bare(text: &str) -> &str {
    match trim(text.split('#').next().unwrap_or_default()) {
        quoted if quoted.starts_with(QUOTES) => trim(quoted.trim_matches(QUOTES)),
        plain => plain,
    }
}

/// Like [`bare`], in lower case.
#[must_use]
pub fn keyword(text: &str) -> String {
    bare(text).to_lowercase()
}

/// Yields the number and the trimmed text of each line that is neither empty nor a comment. LF, CR LF and CR end a line.
pub fn content_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().flat_map(|line| line.split('\r')).map(trim);
    (1..)
        .zip(lines)
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Parses a number of bytes. K, M, G and T are powers of 1024, as in Docker. KB, Ki and KiB mean the same as K.
pub fn size(text: &str) -> Result<u64, ValueError> {
    let (number, unit, rest) = split_quantity(bare(text));
    let shift = match (unit.to_ascii_lowercase().as_str(), rest) {
        ("" | "b" | "byte" | "bytes", "") => 0,
        ("k" | "kb" | "ki" | "kib", "") => 10,
        ("m" | "mb" | "mi" | "mib", "") => 20,
        ("g" | "gb" | "gi" | "gib", "") => 30,
        ("t" | "tb" | "ti" | "tib", "") => 40,
        _ => return Err(ValueError::Size(text.into())),
    };
    scale(number, 1 << shift, ValueError::Size).map_err(|error| error(text.into()))
}

/// Parses whole seconds, or numbers with units: `90`, `1.5h`, `10 min`, `1h30m`.
pub fn duration(text: &str) -> Result<Duration, ValueError> {
    let mut rest = bare(text);
    let mut total_s = 0_u64;
    loop {
        let (number, unit, after) = split_quantity(rest);
        let unit_s = match unit.to_ascii_lowercase().as_str() {
            _ if unit == "M" => return Err(ValueError::Months(text.into())),
            // A number without a unit means seconds only if it is the whole text. In `1h30`, it does not.
            "" if number == bare(text) => 1,
            "s" | "sec" | "secs" | "second" | "seconds" => 1,
            "m" | "min" | "mins" | "minute" | "minutes" => 60,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3600,
            "d" | "day" | "days" => 86_400,
            "w" | "week" | "weeks" => 7 * 86_400,
            _ => return Err(ValueError::Time(text.into())),
        };

        let part_s = scale(number, unit_s, ValueError::Time).map_err(|error| error(text.into()))?;
        total_s = total_s
            .checked_add(part_s)
            .ok_or_else(|| ValueError::TooLarge(text.into()))?;

        if after.is_empty() {
            return Ok(Duration::from_secs(total_s));
        }
        rest = after;
    }
}

/// Parses a whole number.
pub fn count<T: TryFrom<u64>>(text: &str) -> Result<T, ValueError> {
    let number: u64 = bare(text).parse().map_err(|_| ValueError::Count(text.into()))?;
    T::try_from(number).map_err(|_| ValueError::TooLarge(text.into()))
}

/// Parses yes or no.
pub fn boolean(text: &str) -> Result<bool, ValueError> {
    match keyword(text).as_str() {
        "true" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "no" | "n" | "off" | "0" => Ok(false),
        _ => Err(ValueError::Bool(text.into())),
    }
}

/// Whether the value stands for "no limit".
#[must_use]
pub fn is_unlimited(text: &str) -> bool {
    matches!(keyword(text).as_str(), "none" | "unlimited" | "infinity")
}

/// Parses a user id, or the name of a user of this machine.
pub fn user(text: &str) -> Result<u32, ValueError> {
    let named = || Some(User::from_name(bare(text)).ok()??.uid.as_raw());
    count(text)
        .ok()
        .or_else(named)
        .ok_or_else(|| ValueError::User(text.into()))
}

/// Parses a group id, or the name of a group of this machine.
pub fn group(text: &str) -> Result<u32, ValueError> {
    let named = || Some(Group::from_name(bare(text)).ok()??.gid.as_raw());
    count(text)
        .ok()
        .or_else(named)
        .ok_or_else(|| ValueError::Group(text.into()))
}

/// Decodes a file that an editor has saved: UTF-8, or UTF-16 with a byte order mark. Returns UTF-8 without the mark.
/// Bytes of other encodings stay as they are, because they do no harm in a comment.
#[must_use]
pub fn edited_file(bytes: &[u8]) -> Vec<u8> {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = rest.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units).into_bytes()
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => rest.to_vec(),
    }
}

/// Splits rules such as `daily:7` at spaces, `:` and `=`, and between digits and other characters.
#[must_use]
pub fn rule_words(part: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for mut rest in part.split(|c: char| c.is_whitespace() || matches!(c, ':' | '=')) {
        while let Some(first) = rest.chars().next() {
            let end = rest.find(|c: char| c.is_ascii_digit() != first.is_ascii_digit());
            let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
            words.push(word);
            rest = after;
        }
    }
    words
}

/// Splits a text into its first number, that number's unit, and the rest.
fn split_quantity(text: &str) -> (&str, &str, &str) {
    fn take(text: &str, belongs: fn(char) -> bool) -> (&str, &str) {
        text.split_at(text.find(|c| !belongs(c)).unwrap_or(text.len()))
    }

    let (number, rest) = take(trim(text), |c| c.is_ascii_digit() || matches!(c, '.' | ','));
    let (unit, rest) = take(trim(rest), char::is_alphabetic);
    (number, unit, rest)
}

/// A variant of [`ValueError`] that still lacks its value.
type ValueErrorKind = fn(String) -> ValueError;

/// Multiplies a decimal number by its unit, and rounds down. The decimal separator is a point or a comma. It
/// computes with integers, which keep large values exact. `malformed` is the error for a text that is no
/// number.
fn scale(number: &str, unit: u64, malformed: ValueErrorKind) -> Result<u64, ValueErrorKind> {
    let (whole, decimals) = number.split_once(['.', ',']).unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{decimals}").parse().map_err(|_| malformed)?;

    // `1,500` and `1.500` could both mean 1500. `0.500` and `1500.500` could not.
    if decimals.len() == 3 && (1..=3).contains(&whole.len()) && !whole.starts_with('0') {
        return Err(ValueError::Separator);
    }

    let divisor = u32::try_from(decimals.len())
        .ok()
        .and_then(|len| 10_u128.checked_pow(len));
    let divisor = divisor.ok_or(malformed)?;

    // Nobody means a fraction of a byte or of a second: in `1.5`, the unit was forgotten.
    if unit == 1 && !digits.is_multiple_of(divisor) {
        return Err(malformed);
    }

    let product = digits.checked_mul(unit.into());
    product
        .and_then(|product| u64::try_from(product / divisor).ok())
        .ok_or(ValueError::TooLarge)
}

#[cfg(test)]
mod tests;

//! Reads a node's `config.json` as people write it: with comments, units, and words in any case.
//!
//! `from_bytes` turns the edited file into plain JSON. The other functions are the `deserialize_with` hooks
//! of `Config`'s fields. They read a value as text, so that `5` and `"5"` mean the same, and parse it like an
//! option of the command line.

use bramble_base::human::parse;
use clap::ValueEnum;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// Parses JSON that may have a byte order mark, comments, and a comma after a last element.
pub(super) fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, serde_json::Error> {
    let original = parse::edited_file(bytes);
    let mut plain = original.clone();
    if json_strip_comments::strip_slice(&mut plain).is_err() {
        return Err(Error::custom(
            "it has a / outside of quotes: a path needs quotes, and a comment begins with //",
        ));
    }

    // The comments have become spaces. Restore their line breaks, so that an error reports the right line.
    for (byte, _) in plain.iter_mut().zip(original).filter(|(_, old)| *old == b'\n') {
        *byte = b'\n';
    }
    serde_json::from_slice(&plain)
}

/// The text of a value, with or without quotes.
pub(super) fn scalar<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    Ok(match Value::deserialize(input)? {
        Value::String(text) => text,
        other => other.to_string(),
    })
}

/// A number of bytes, such as `67108864` or `"64 MB"`.
pub(super) fn size<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
    parse::size(&scalar(input)?).map_err(Error::custom)
}

pub(super) fn count<'de, D: Deserializer<'de>, T: TryFrom<u64>>(input: D) -> Result<T, D::Error> {
    parse::count(&scalar(input)?).map_err(Error::custom)
}

/// A number with or without `%`.
pub(super) fn percent<'de, D: Deserializer<'de>>(input: D) -> Result<u8, D::Error> {
    parse::count(parse::trim(&scalar(input)?).trim_end_matches('%')).map_err(Error::custom)
}

pub(super) fn yes_or_no<'de, D: Deserializer<'de>>(input: D) -> Result<Option<bool>, D::Error> {
    parse::boolean(&scalar(input)?).map(Some).map_err(Error::custom)
}

/// The name of a variant of `T`, in any case.
pub(super) fn word<'de, D: Deserializer<'de>, T: ValueEnum>(input: D) -> Result<T, D::Error> {
    choice(&scalar(input)?)
}

/// A list of such names.
pub(super) fn words<'de, D: Deserializer<'de>, T: ValueEnum>(input: D) -> Result<Vec<T>, D::Error> {
    Vec::<String>::deserialize(input)?
        .iter()
        .map(|text| choice(text))
        .collect()
}

fn choice<T: ValueEnum, E: Error>(text: &str) -> Result<T, E> {
    T::from_str(parse::trim(text), true).map_err(|_| {
        let values = T::value_variants().iter().filter_map(T::to_possible_value);
        unknown_word(text, values.map(|value| value.get_name().to_owned()))
    })
}

/// The error for a `text` that is none of the `known` words.
pub(super) fn unknown_word<E: Error>(text: &str, known: impl Iterator<Item = String>) -> E {
    let known: Vec<String> = known.collect();
    E::custom(format!("{text:?} is unknown: give {}", known.join(" or ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    const PLAIN: &str = r#"{"name": "a", "listen": "192.0.2.1:7400", "mount": "/m//#,}", "on_quorum_loss": "error",
        "mount_options": ["nodev"], "limits": {"journal_bytes_max": 67108864, "reserve_percent": 5}}"#;
    const TYPED: &str = r#"{ /* a comment
        of two lines */ "name": "a", "listen": "192.0.2.1 ", "mount": "/m//#,}", // a comment
        "on_quorum_loss": "Error", "mount_options": ["NoDev",], # a comment
        "limits": {"journal_bytes_max": "64 MB", "reserve_percent": "5%", "inflight_proposals_max": "512",},
    }"#;

    #[test]
    fn an_edited_file_means_the_same_as_plain_json() {
        let plain: Config = serde_json::from_str(PLAIN).unwrap();
        let marked = format!("\u{feff}{}", TYPED.replace('\n', "\r\n"));
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [PLAIN.as_bytes(), TYPED.as_bytes(), marked.as_bytes(), &utf16] {
            assert_eq!(from_bytes::<Config>(bytes).unwrap(), plain);
        }
    }

    #[test]
    fn an_error_names_the_cause_and_the_line() {
        for (good, bad, cause, line) in [
            ("Error", "fail", "wait or error", 3),
            ("64 MB", "1,500M", "ambiguous", 4),
        ] {
            let error = from_bytes::<Config>(TYPED.replace(good, bad).as_bytes()).unwrap_err();
            assert!(
                error.to_string().contains(cause) && error.line() == line,
                "{error}"
            );
        }
    }

    #[test]
    fn fuzz_the_configuration() {
        bramble_fuzz::run("config.json", &[PLAIN.into(), TYPED.into()], &|bytes| {
            from_bytes::<Config>(bytes).is_ok_and(|config| config.validate().is_ok())
        });
    }
}

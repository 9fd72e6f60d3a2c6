//! Parses the options of volumes, which arrive as pairs of a name and a value from the command line, from
//! Docker and from Kubernetes.
//!
//! Most options become fields of `VolumeOptions`. Two are stored elsewhere, so a caller takes them out before
//! it parses the rest: `snapshots` ([`take_schedule`]) and `exclusive` ([`take_exclusive`]).

use std::collections::BTreeMap;

use bramble_base::human::parse::{self, ValueError};
use raftstore::meta::{ProjectLimits, VolumeChange, VolumeOptions};

use super::schedule::{ScheduleChoice, ScheduleError};

/// Marks a change as that of `bramble volume set --all`.
pub const ALL_VOLUMES_OPTION: &str = "all";

/// Marks an option of a change as a label.
pub const LABEL_OPTION_PREFIX: &str = "label:";
/// A smaller size without a unit is a mistake: it has no space for one block.
const BARE_SIZE_BYTES_MIN: u64 = 4096;

/// All options with their descriptions.
pub const OPTIONS: [(&str, &str); 10] = [
    ("size", "largest size of the volume, such as 500M, 1.5G or none"),
    ("inodes", "largest number of files and directories"),
    ("uid", "owner of the directory, as a user id or name"),
    ("gid", "group of the directory, as a group id or name"),
    (
        "mode",
        "permissions of the directory, as an octal number such as 0750",
    ),
    (
        "path",
        "directory of the volume, relative to the mount point, such as data/web; volumes/NAME by default",
    ),
    (
        "replicas",
        "number of copies, which must be the cluster's own number",
    ),
    (
        "keep",
        "true: keep the directory and its files when the volume is removed",
    ),
    (
        "exclusive",
        "true: containers on only one node at a time get the volume",
    ),
    (
        "snapshots",
        "schedule of snapshots, such as hourly:24,daily:7,weekly:4 or none",
    ),
];

/// Why an option is refused. The texts are for the user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    #[error("the option {0} is given twice")]
    Repeated(String),
    #[error("there is no option {:?}. The options are: {}", .0, described_options())]
    Unknown(String),
    #[error(
        "{0} cannot be changed: only size, inodes and keep can, exclusive, and the schedule of snapshots"
    )]
    Unchangeable(String),
    #[error("{name}: {error}")]
    Value { name: String, error: ValueError },
    #[error("snapshots: {0}")]
    Schedule(ScheduleError),
    #[error("size: {0} has no unit: did you mean {0}G? For bytes, write {0}B")]
    SizeWithoutUnit(String),
    #[error(
        "{0}: a {noun} of 0 would allow nothing: give a larger number, or none for no limit",
        noun = limit_noun(.0)
    )]
    ZeroLimit(String),
    #[error(
        "mode={0:?} is not an octal number of permissions such as 0750. In a compose file, put it in quotes"
    )]
    Mode(String),
    #[error("path={0:?} is not valid: give a path relative to the mount point, without . and ..")]
    Path(String),
    #[error("path={0:?} is not allowed: .snapshots is reserved for snapshots")]
    ReservedPath(String),
}

/// Collects options under their names in lower case.
pub(super) fn with_plain_names(
    given: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, OptionError> {
    let mut plain = BTreeMap::new();
    for (name, value) in given {
        if plain.insert(parse::keyword(name), value.clone()).is_some() {
            return Err(OptionError::Repeated(name.clone()));
        }
    }
    Ok(plain)
}

/// Takes the option `snapshots` out of the given ones, and parses it. A schedule is no part of the volume's
/// own record.
pub fn take_schedule(given: &mut BTreeMap<String, String>) -> Result<Option<ScheduleChoice>, OptionError> {
    let choice = given
        .remove("snapshots")
        .map(|value| value.parse::<ScheduleChoice>());
    choice.transpose().map_err(OptionError::Schedule)
}

/// Takes the option `exclusive` out of the given ones, and parses it. It is stored as a label.
pub fn take_exclusive(given: &mut BTreeMap<String, String>) -> Result<Option<bool>, OptionError> {
    let value = given.remove("exclusive");
    value.map(|value| parse_bool("exclusive", &value)).transpose()
}

/// Parses the options for a new volume.
pub fn parse_options(given: &BTreeMap<String, String>) -> Result<VolumeOptions, OptionError> {
    let mut options = VolumeOptions::default();
    let mut limits = ProjectLimits::default();
    for (name, value) in given {
        let named = |error| invalid(name, error);
        match name.as_str() {
            "size" => limits.bytes = size_limit(value)?,
            "inodes" => limits.inodes = limit(name, value, parse::count)?,
            "uid" => options.uid = Some(parse::user(value).map_err(named)?),
            "gid" => options.gid = Some(parse::group(value).map_err(named)?),
            "mode" => options.mode = Some(parse_mode(value)?),
            "path" => options.path = parse_path(value)?,
            "replicas" => options.replicas = Some(parse::count(value).map_err(named)?),
            "keep" => options.keep = parse_bool(name, value)?,
            _ => return Err(OptionError::Unknown(name.clone())),
        }
    }
    options.limits = limits;
    Ok(options)
}

/// Parses changes of an existing volume. The value `none` removes a limit.
pub fn parse_change(given: &BTreeMap<String, String>) -> Result<VolumeChange, OptionError> {
    let mut change = VolumeChange::default();
    for (name, value) in given {
        match name.as_str() {
            "size" => change.bytes = Some(size_limit(value)?),
            "inodes" => change.inodes = Some(limit(name, value, parse::count)?),
            "keep" => change.keep = Some(parse_bool(name, value)?),
            _ => return Err(OptionError::Unchangeable(name.clone())),
        }
    }
    Ok(change)
}

fn described_options() -> String {
    let known: Vec<String> = OPTIONS
        .iter()
        .map(|(name, takes)| format!("{name} ({takes})"))
        .collect();
    known.join(", ")
}

fn limit_noun(option: &str) -> &'static str {
    if option == "size" { "size" } else { "limit" }
}

fn invalid(name: &str, error: ValueError) -> OptionError {
    OptionError::Value {
        name: name.to_owned(),
        error,
    }
}

/// Parses the option `size`. Refuses `20`, by which people mean gigabytes and not bytes.
fn size_limit(value: &str) -> Result<u64, OptionError> {
    let bytes = limit("size", value, parse::size)?;
    let number = parse::bare(value);
    if bytes < BARE_SIZE_BYTES_MIN && !number.contains(char::is_alphabetic) {
        return Err(OptionError::SizeWithoutUnit(number.to_owned()));
    }
    Ok(bytes)
}

/// Parses a limit. The state stores "no limit" as 0, so a limit of 0 is refused.
fn limit(name: &str, value: &str, parser: fn(&str) -> Result<u64, ValueError>) -> Result<u64, OptionError> {
    if parse::is_unlimited(value) {
        return Ok(0);
    }
    match parser(value).map_err(|error| invalid(name, error))? {
        0 => Err(OptionError::ZeroLimit(name.to_owned())),
        limit => Ok(limit),
    }
}

fn parse_mode(value: &str) -> Result<u32, OptionError> {
    let value = parse::keyword(value);
    let digits = value.strip_prefix("0o").unwrap_or(&value);
    // `from_str_radix` alone would accept a sign.
    let has_only_digits = digits.chars().all(|c| c.is_ascii_digit());
    match u32::from_str_radix(digits, 8) {
        Ok(mode) if has_only_digits && mode <= 0o7777 => Ok(mode),
        _ => Err(OptionError::Mode(value)),
    }
}

fn parse_bool(name: &str, value: &str) -> Result<bool, OptionError> {
    match value {
        // `-o keep` without a value means true.
        "" => Ok(true),
        value => parse::boolean(value).map_err(|error| invalid(name, error)),
    }
}

/// Parses a path relative to the mount point, and removes slashes at both ends.
fn parse_path(value: &str) -> Result<String, OptionError> {
    let path = value.trim_matches('/');
    let parts = || path.split('/');
    if path.is_empty() || parts().any(|part| matches!(part, "" | "." | "..") || part.contains('\0')) {
        return Err(OptionError::Path(value.to_owned()));
    }
    if parts().next() == Some(".snapshots") {
        return Err(OptionError::ReservedPath(value.to_owned()));
    }
    Ok(path.to_owned())
}

#[cfg(test)]
mod tests;

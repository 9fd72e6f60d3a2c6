//! Reads the daemon's settings from its environment variables, and explains mistakes in them.
//!
//! Administrators set them in `/etc/bramble/environment`, which systemd reads. That looks like a shell
//! script, but is none: systemd passes a trailing comment on as a part of the value, and drops a line that
//! begins with `export`. So the parsers here tolerate comments, quotes and either case.
//!
//! No mistake keeps the daemon from starting. Each one gives a warning in the log and in `status`
//! (`warnings`), and so does a line of the file whose name seems misspelt.

use std::sync::LazyLock;
use std::time::Duration;

use bramble_base::human::parse::{self, ValueError};
use bramble_status::web;
use tracing_subscriber::filter::Targets;

use crate::node::environment::Tuning;

/// Log lines that are written unless `BRAMBLE_LOG` says otherwise. `lsm_tree::tree` is muted, because with
/// four cores it would warn at each start that unpartitioned filters do not fit its cache. That does not
/// apply: Bramble's filters are partitioned or pinned.
pub(super) const LOGGED: &str = "info,openraft=error,lsm_tree=warn,lsm_tree::tree=error";
/// A filter without a default level may name only these. See [`parse_log_filter`].
const LOGGING_CRATES: [&str; 6] = ["bramble", "raftstore", "openraft", "fjall", "lsm_tree", "fuser"];

const FILE: &str = "/etc/bramble/environment";
/// All variables that Bramble reads.
const NAMES: [&str; 9] = [
    "BRAMBLE_LOG",
    web::WEB_VARIABLE,
    "BRAMBLE_DOCKER_WAIT",
    "BRAMBLE_END_PROGRAMS",
    "BRAMBLE_STORE",
    "BRAMBLE_DISPOSABLE_STORE",
    "BRAMBLE_MACHINE_ROOT",
    "BRAMBLE_SCHEDULE_SPEED",
    "BRAMBLE_TOKEN",
];
/// A name that is further from all of ours probably belongs to another tool, unless it begins with `BRAMBLE`.
const TYPOS_MAX: usize = 2;
const LINE_WARNINGS_MAX: usize = 8;

/// Warnings about lines of the file. A dropped or misspelt line sets none of our variables, so only the file
/// shows it. The file is read once, because the variables do not change after the start either.
static LINE_WARNINGS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let text = std::fs::read(FILE).unwrap_or_default();
    String::from_utf8_lossy(&text)
        .lines()
        .filter_map(line_warning)
        .take(LINE_WARNINGS_MAX)
        .collect()
});

#[derive(Debug, thiserror::Error)]
#[error(
    "{name}={value:?} is ignored. In /etc/bramble/environment, set it to {expected}. Then restart the daemon"
)]
pub struct VariableError {
    name: &'static str,
    value: String,
    expected: &'static str,
}

/// Empty if the variable is not set. The case of its name does not matter.
pub(crate) fn value_of(name: &str) -> String {
    let in_other_case = || {
        let (_, value) = std::env::vars_os().find(|(given, _)| given.eq_ignore_ascii_case(name))?;
        Some(value)
    };
    let value = std::env::var_os(name).or_else(in_other_case).unwrap_or_default();
    value.to_string_lossy().into()
}

/// Parses the variable `name`. `parser` gets an empty text if it is not set, and chooses the default then.
fn read<T>(
    name: &'static str,
    expected: &'static str,
    parser: fn(&str) -> Option<T>,
) -> Result<T, VariableError> {
    let value = value_of(name);
    parser(&value).ok_or(VariableError {
        name,
        value,
        expected,
    })
}

pub(super) fn log_filter() -> Result<Targets, VariableError> {
    read("BRAMBLE_LOG", "error, warn, info or debug", parse_log_filter)
}

/// How long Docker's start waits for the filesystem.
pub fn docker_wait() -> Result<Duration, VariableError> {
    let expected = "a time such as 10m, `no` for no wait, or `none` for no limit";
    read("BRAMBLE_DOCKER_WAIT", expected, |text| {
        parse_wait_limit(text).ok()
    })
}

/// Whether the daemon may end and start the applications outside of containers that have lost the mount. The
/// default is yes.
pub(crate) fn ends_applications() -> Result<bool, VariableError> {
    read("BRAMBLE_END_PROGRAMS", "yes or no", |text| {
        parse::boolean(text)
            .ok()
            .or(parse::bare(text).is_empty().then_some(true))
    })
}

/// What a test can change in the daemon of a real process.
pub(crate) struct VariableTuning;

impl Tuning for VariableTuning {
    fn schedule_speed(&self) -> u32 {
        let speed: Result<u16, _> = value_of("BRAMBLE_SCHEDULE_SPEED").parse();
        speed.map_or(1, u32::from)
    }
}

/// A message for each invalid value, and for each line of the file that has no effect.
pub(crate) fn warnings() -> impl Iterator<Item = String> {
    let errors = [log_filter().err(), docker_wait().err(), ends_applications().err()];
    errors
        .into_iter()
        .flatten()
        .map(|error| error.to_string())
        .chain(web::setting_warning(&value_of(web::WEB_VARIABLE)))
        .chain(LINE_WARNINGS.clone())
}

/// Says why a line of the file has no effect, if it seems meant for Bramble or begins with `export`. The
/// message leaves the value out, because it can be a secret.
fn line_warning(line: &str) -> Option<String> {
    let typed = line.split_once('=')?.0.trim();
    let name = typed.to_ascii_uppercase();
    let (typos, nearest) = NAMES
        .iter()
        .map(|known| (strsim::osa_distance(&name, known), known))
        .min()?;

    let remedy = if name.starts_with(['#', ';']) || typos == 0 {
        return None;
    } else if name.split_whitespace().next() == Some("EXPORT") {
        "remove the word `export`".to_owned()
    } else if typos <= TYPOS_MAX || name.starts_with("BRAMBLE") {
        format!("correct the name, for example to {nearest}")
    } else {
        return None;
    };

    Some(format!(
        "the line {typed:?} is ignored. In {FILE}, {remedy}. Then restart the daemon"
    ))
}

/// Parses a time. "no" means no wait. "yes", "none" and an empty text mean no limit, which is
/// `Duration::MAX`. "never" is refused, because it can mean "never wait" or "never give up".
pub fn parse_wait_limit(text: &str) -> Result<Duration, ValueError> {
    parse::duration(text).or_else(|error| match parse::boolean(text) {
        Ok(false) => Ok(Duration::ZERO),
        Ok(true) => Ok(Duration::MAX),
        _ if parse::bare(text).is_empty() || parse::is_unlimited(text) => Ok(Duration::MAX),
        _ => Err(error),
    })
}

fn parse_log_filter(text: &str) -> Option<Targets> {
    let text = parse::keyword(text)
        .replace(char::is_whitespace, "")
        .replace("warning", "warn");
    let filter: Targets = match text.trim_matches(',') {
        "" => LOGGED.parse().ok()?,
        text => text.parse().ok()?,
    };

    // The parser takes a mistyped level for the name of a module, and would switch all other modules off. So
    // a filter needs a default level, or must name only crates that really log.
    let is_known = |(target, _): (&str, _)| LOGGING_CRATES.iter().any(|name| target.starts_with(name));
    (filter.default_level().is_some() || filter.iter().all(is_known)).then_some(filter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_lines_are_named() {
        for (line, remedy) in [
            ("export BRAMBLE_WEB=off", "`export`"),
            ("export https_proxy=secret", "`export`"),
            ("BRAMBEL_LOG=debug", "to BRAMBLE_LOG"),
            ("BRAMBLE_DOCKER_WAIT_TIME = 1m", "to BRAMBLE_DOCKER_WAIT"),
        ] {
            let warning = line_warning(line).unwrap();
            assert!(
                warning.contains(remedy) && !warning.contains("secret"),
                "{warning}"
            );
        }
        for line in [
            "#BRAMBLE_LOG=info",
            " bramble_web = off",
            "https_proxy=x",
            "# export A=1",
            "",
        ] {
            assert_eq!(line_warning(line), None);
        }
    }

    #[test]
    fn a_mistyped_level_is_no_module() {
        for (typed, meant) in [
            (" # later", LOGGED),
            ("Warning", "warn"),
            ("'debug' # for a day", "debug"),
            ("info, h2 = DEBUG,\r", "info,h2=debug"),
            ("bramble::chunk", "bramble::chunk=trace"),
        ] {
            assert_eq!(parse_log_filter(typed), Some(meant.parse().unwrap()), "{typed}");
        }
        for wrong in ["verbose", "inf,openraft=error", "level=debug", "bramble=loud"] {
            assert_eq!(parse_log_filter(wrong), None, "{wrong}");
        }
    }
}

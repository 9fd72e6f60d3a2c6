//! Writes the daemon's log to standard error.
//!
//! It adds two things to `tracing`'s usual format. Under systemd, each line begins with its priority, and has
//! no time, because journald reads the one and adds the other. And module paths are translated to stable
//! *targets*, such as `bramble::lease`. Administrators use these in `BRAMBLE_LOG` to select lines, so they
//! must not change when code moves to another crate.

use std::borrow::Cow;
use std::fmt;
use std::io::Write as _;
use std::os::fd::AsFd;

use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{Targets, filter_fn};
use tracing_subscriber::fmt::format::{Format, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;

use super::variables::{self, LOGGED};

/// Prefixes of module paths, and what replaces them in the log and for `BRAMBLE_LOG`. The first match counts.
const TARGETS: &[(&str, &str)] = &[
    ("bramble_backend::lease", "bramble::lease"),
    ("bramble_backend::mount_log", "bramble::mount_log"),
    ("bramble_base::mount", "bramble::fuse"),
    ("bramble_base", "bramble"),
    (
        "bramble_cluster::server::cluster::join",
        "bramble::cluster::server::cluster",
    ),
    (
        "bramble_daemon::node::swarm_host",
        "bramble::cluster::server::swarm",
    ),
    ("bramble_daemon::node::founding", "bramble::daemon::found"),
    ("bramble_daemon::node::", "bramble::daemon::"),
    ("bramble_daemon::process", "bramble::daemon"),
    (
        "bramble_fuse::replay::applications",
        "bramble::fuse::replay::programs",
    ),
    ("bramble_processes", "bramble::programs"),
    ("bramble_volumes::free_space", "bramble::volumes::room"),
    ("bramble_", "bramble::"),
];

/// Starts the log, and warns about invalid settings. An invalid `BRAMBLE_LOG` counts as unset.
pub(crate) fn start() {
    let filter = variables::log_filter().unwrap_or_else(|_| LOGGED.parse().unwrap_or_default());
    let format = LineFormat {
        for_journald: logs_to_journald(),
    };
    // Fails if a test has already started a log in this process.
    let _ = subscriber(filter, format, std::io::stderr).try_init();

    for warning in variables::warnings() {
        tracing::warn!("{warning}");
    }
}

/// Prints the error with which the process ends, whatever `BRAMBLE_LOG` says.
pub fn print_error(message: &str) {
    // Unlike `eprintln!`, this does not panic if standard error has no reader any more.
    let _ = if logs_to_journald() {
        write!(std::io::stderr(), "{}", with_priority(Level::ERROR, message))
    } else {
        writeln!(std::io::stderr(), "{message}")
    };
}

pub(super) fn logs_to_journald() -> bool {
    std::env::var("JOURNAL_STREAM").is_ok_and(|stream| is_stream(std::io::stderr(), &stream))
}

/// Whether `output` is the `stream` that systemd has named, as DEVICE:INODE. The variable alone proves
/// nothing, because a process with a redirected output inherits it too.
fn is_stream(output: impl AsFd, stream: &str) -> bool {
    rustix::fs::fstat(output).is_ok_and(|stat| stream == format!("{}:{}", stat.st_dev, stat.st_ino))
}

fn subscriber(
    targets: Targets,
    format: LineFormat,
    output: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
) -> impl Subscriber + Send + Sync {
    // With the highest wanted level as a hint, more verbose statements are skipped without a translation.
    let levels = targets
        .iter()
        .map(|(_, level)| level)
        .chain(targets.default_level());
    let level_max = levels.max().unwrap_or(LevelFilter::OFF);
    let filter = filter_fn(move |line| targets.would_enable(&target_of(line.target()), line.level()));

    let lines = tracing_subscriber::fmt::layer()
        .with_writer(output)
        .with_ansi(false);
    tracing_subscriber::registry()
        .with(filter.with_max_level_hint(level_max))
        .with(lines.event_format(format))
}

/// The stable target of a module path. Those of other projects' crates stay as they are.
fn target_of(module: &str) -> Cow<'_, str> {
    let translate = |(path, target): &(&str, &str)| Some(format!("{target}{}", module.strip_prefix(path)?));
    TARGETS
        .iter()
        .find_map(translate)
        .map_or(module.into(), Cow::Owned)
}

/// Puts the priority of syslog(3) before each line of `text`, where journald reads it.
fn with_priority(level: Level, text: &str) -> String {
    let priority = match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    };
    text.lines().map(|line| format!("<{priority}>{line}\n")).collect()
}

struct LineFormat {
    for_journald: bool,
}

impl<S, N> FormatEvent<S, N> for LineFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut output: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let format = Format::default();
        let mut line = String::new();
        if self.for_journald {
            // journald records the time itself.
            format
                .without_time()
                .format_event(context, Writer::new(&mut line), event)?;
            line = with_priority(*event.metadata().level(), &line);
        } else {
            format.format_event(context, Writer::new(&mut line), event)?;
        }

        let module = event.metadata().target();
        output.write_str(&line.replacen(module, &target_of(module), 1))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    fn logged(filter: &str, for_journald: bool) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = subscriber(
            filter.parse().unwrap(),
            LineFormat { for_journald },
            file.reopen().unwrap(),
        );
        tracing::subscriber::with_default(subscriber, || {
            tracing::debug!(target: "bramble_chunk::read", "read");
            tracing::debug!(target: "bramble_backend::lease::cache", "leased");
            tracing::warn!(target: "raftstore::journal", "slow");
            tracing::error!("two\nlines");
        });
        std::fs::read_to_string(file).unwrap()
    }

    #[test]
    fn filters_select_lines_by_their_released_targets() {
        for (filter, line) in [
            ("bramble::chunk=debug", "Z DEBUG bramble::chunk::read: read\n"),
            ("bramble::lease=debug", "Z DEBUG bramble::lease::cache: leased\n"),
            ("debug,bramble=off", "Z  WARN raftstore::journal: slow\n"),
        ] {
            let log = logged(filter, false);
            assert!(log.ends_with(line) && log.lines().count() == 1, "{filter}: {log}");
        }
        assert_eq!(logged("bramble::backend=debug", false), "");
        // journald gets priorities, and no time.
        assert_eq!(
            logged(LOGGED, true),
            "<4> WARN raftstore::journal: slow\n<3>ERROR bramble::daemon::logging::tests: two\n<3>lines\n"
        );
    }

    #[test]
    fn a_redirected_output_is_not_journalds() {
        let [stream, redirected] = [(), ()].map(|()| tempfile::tempfile().unwrap());
        let stat = stream.metadata().unwrap();
        let variable = format!("{}:{}", stat.dev(), stat.ino());
        assert!(is_stream(stream, &variable));
        assert!(!is_stream(redirected, &variable));
    }
}

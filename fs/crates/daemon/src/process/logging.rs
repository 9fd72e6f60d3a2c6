//! Writes the daemon's log to standard error.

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

/// Module paths, and their targets in the log and in `BRAMBLE_LOG`. Users' settings contain the targets, so these do
/// not follow a module that moves. The first match counts.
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
    // The reader may have gone.
    let _ = if logs_to_journald() {
        write!(std::io::stderr(), "{}", with_priority(Level::ERROR, message))
    } else {
        writeln!(std::io::stderr(), "{message}")
    };
}

pub(super) fn logs_to_journald() -> bool {
    std::env::var("JOURNAL_STREAM").is_ok_and(|stream| is_stream(std::io::stderr(), &stream))
}

/// Processes with a redirected output inherit systemd's variable too. So it names the stream, as DEVICE:INODE.
fn is_stream(output: impl AsFd, stream: &str) -> bool {
    rustix::fs::fstat(output).is_ok_and(|stat| stream == format!("{}:{}", stat.st_dev, stat.st_ino))
}

fn subscriber(
    targets: Targets,
    format: LineFormat,
    output: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
) -> impl Subscriber + Send + Sync {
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

fn target_of(module: &str) -> Cow<'_, str> {
    let translate = |(path, target): &(&str, &str)| Some(format!("{target}{}", module.strip_prefix(path)?));
    TARGETS
        .iter()
        .find_map(translate)
        .map_or(module.into(), Cow::Owned)
}

/// journald reads a priority of syslog(3) at the start of each line.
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
        let (format, mut line) = (Format::default(), String::new());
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

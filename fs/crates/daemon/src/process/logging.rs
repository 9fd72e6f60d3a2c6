//! Writes the daemon's log to standard error.

use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Log lines that are written unless `BRAMBLE_LOG` says otherwise.
const LOGGED: &str = "info,openraft=error,lsm_tree=warn";

pub(crate) fn start() {
    let wanted = std::env::var("BRAMBLE_LOG").unwrap_or_default();
    let filter = if wanted.is_empty() { LOGGED } else { &wanted };
    let (filter, refused) = match filter.parse::<Targets>() {
        Ok(filter) => (filter, None),
        Err(error) => (LOGGED.parse().unwrap_or_default(), Some(error)),
    };
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(false);
    // Fails if a test has already started a log in this process.
    let _ = tracing_subscriber::registry().with(filter).with(lines).try_init();
    if let Some(error) = refused {
        tracing::warn!(
            %error,
            "BRAMBLE_LOG is ignored: it must be a level such as `debug`, or `info,openraft=warn`"
        );
    }
}

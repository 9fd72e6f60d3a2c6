//! `bramble top`.

use std::io::{IsTerminal as _, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use bramble_proto::StatusDetails;
use bramble_status::load::LoadView;

use crate::command::store_arg::StoreArg;
use crate::command::{CommandResult, admin};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The nodes identify applications only after a first request.
const MEASURING_TIME: Duration = Duration::from_secs(6);
const PRINTED_LINES_MAX: usize = 40;
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

/// Show which volumes, applications and devices are busy.
///
/// The first line reports the likely reason for slow files. On a terminal, the screen refreshes until you press Ctrl-C.
/// Otherwise the command measures for six seconds, and prints once.
#[derive(Debug, clap::Args)]
pub(super) struct TopArgs {
    #[command(flatten)]
    store: StoreArg,
    /// Print once, as JSON, for scripts.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &TopArgs) -> CommandResult {
    let first = fetch_load(&args.store)?;
    if std::io::stdout().is_terminal() && !args.json {
        let mut load = Ok(first);
        while draw(load).is_ok() {
            std::thread::sleep(REFRESH_INTERVAL);
            load = fetch_load(&args.store);
        }
        return Ok(());
    }
    std::thread::sleep(MEASURING_TIME);
    let load = fetch_load(&args.store)?;
    if args.json {
        println!("{}", serde_json::to_string_pretty(&load)?);
    } else {
        print!("{}", load.text(PRINTED_LINES_MAX));
    }
    Ok(())
}

fn fetch_load(store: &Path) -> Result<LoadView> {
    let details = StatusDetails {
        load: true,
        applications: true,
        ..StatusDetails::default()
    };
    Ok(admin::detailed_status(store, details)?.load())
}

/// Changes no mode of the terminal, so Ctrl-C needs no handler. An error is only shown, because the daemon may return.
fn draw(load: Result<LoadView>) -> std::io::Result<()> {
    let (height, width) = terminal_size().unwrap_or((24, 80));
    let screen = load.map_or_else(|error| format!("{error}\n"), |load| load.screen(height, width));
    write!(std::io::stdout(), "{CLEAR_SCREEN}{screen}")?;
    std::io::stdout().flush()
}

fn terminal_size() -> Option<(usize, usize)> {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok()?;
    // A serial console reports zeros.
    (size.ws_row > 0 && size.ws_col > 0).then(|| (size.ws_row.into(), size.ws_col.into()))
}

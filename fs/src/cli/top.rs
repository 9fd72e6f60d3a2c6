//! `bramble top`: shows which volumes, applications and devices are busy. The daemons measure the load, and
//! the crate `status` formats it. This file fetches it, either again and again for a terminal, or for a
//! single report.

use std::io::{IsTerminal as _, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use bramble_proto::StatusDetails;
use bramble_status::load::LoadView;

use crate::command::store_arg::StoreArg;
use crate::command::{CommandResult, admin};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The wait before a single report. The nodes begin to attribute the load to applications only when somebody
/// asks for that, so the answer to the first request lacks them.
const MEASURING_TIME: Duration = Duration::from_secs(6);
/// The length of a single report, which has no terminal's height to fit.
const PRINTED_LINES_MAX: usize = 40;
/// Moves the cursor to the top left corner, and erases everything below it.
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

/// Draws one screen. An error in `load` is shown in its place and does not end the command, because the
/// daemon may only be restarting. No mode of the terminal is changed, so Ctrl-C needs no handler to restore
/// one.
fn draw(load: Result<LoadView>) -> std::io::Result<()> {
    let (height, width) = terminal_size().unwrap_or((24, 80));
    let screen = load.map_or_else(|error| format!("{error}\n"), |load| load.screen(height, width));
    // This crate's `print!` would replace the escape character.
    write!(std::io::stdout(), "{CLEAR_SCREEN}{screen}")?;
    std::io::stdout().flush()
}

/// The terminal's rows and columns, if it knows them.
fn terminal_size() -> Option<(usize, usize)> {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok()?;
    // A serial console reports zeros.
    (size.ws_row > 0 && size.ws_col > 0).then(|| (size.ws_row.into(), size.ws_col.into()))
}

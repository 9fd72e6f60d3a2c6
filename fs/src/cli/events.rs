//! `bramble events`: prints the cluster's history, such as alerts, absences of nodes and repairs. The daemon
//! sends the events as a part of its status, and the crate `status` formats them.

use bramble_proto::StatusDetails;

use crate::command::CommandResult;
use crate::command::admin::detailed_status;
use crate::command::store_arg::StoreArg;

/// Show what has happened in the cluster.
///
/// Lists alerts, absences of nodes with their causes, restarts, repairs, and the commands that have changed the cluster.
#[derive(Debug, clap::Args)]
pub(super) struct EventsArgs {
    #[command(flatten)]
    store: StoreArg,
    /// Show all events. Without this, the command shows the newest five of each kind.
    #[arg(long, short)]
    all: bool,
    /// Print all events as JSON, for scripts.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &EventsArgs) -> CommandResult {
    let details = StatusDetails {
        events: true,
        ..StatusDetails::default()
    };
    let report = detailed_status(&args.store, details)?.event_report();

    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print!("{}", report.to_text(args.all));
    }
    Ok(())
}

//! `bramble df`.

use std::path::Path;

use bramble_proto::StatusDetails;
use bramble_status::space::SpaceReport;

use crate::command::admin::detailed_status;
use crate::command::{CommandResult, text};

pub(super) fn space_report(store: &Path) -> Result<SpaceReport, String> {
    let details = StatusDetails {
        space: true,
        ..StatusDetails::default()
    };
    Ok(detailed_status(store, details)?.space_report())
}

pub(super) fn df(store: &Path, json: bool) -> CommandResult {
    let report = space_report(store)?;
    if json {
        println!("{}", serde_json::to_string_pretty(&report).map_err(text)?);
    } else {
        print!("{}", report.to_text());
    }
    Ok(())
}

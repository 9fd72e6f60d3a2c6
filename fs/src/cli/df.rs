//! `bramble df`.

use std::path::Path;

use bramble_proto::volume_request::Action;
use bramble_proto::{StatusDetails, TopDirectoryList};
use bramble_status::space::SpaceReport;
use bramble_volumes::DirectoryUse;

use crate::command::admin::{TREE_TIMEOUT, ask_within, detailed_status, send_volume_action};
use crate::command::runtime::Runtime;
use crate::command::{CommandResult, text};

pub(super) fn space_report(store: &Path) -> Result<SpaceReport, String> {
    let details = StatusDetails {
        space: true,
        ..StatusDetails::default()
    };
    Ok(detailed_status(store, details)?.space_report())
}

/// The top directories with files outside of volumes. Needs no majority.
pub(super) fn top_directories(store: &Path, complete: bool) -> Result<Vec<DirectoryUse>, String> {
    let action = Action::TopDirectories(TopDirectoryList { complete });
    let answer = ask_within(store, TREE_TIMEOUT, async |client| {
        send_volume_action(client, action).await
    });
    serde_json::from_str(&Runtime::new()?.block_on(answer)?).map_err(text)
}

pub(super) fn df(store: &Path, all: bool, json: bool) -> CommandResult {
    let mut report = space_report(store)?;
    match top_directories(store, all) {
        Ok(directories) => report.directories = directories,
        Err(why) if all => return Err(format!("cannot count the directories: {why}")),
        Err(_) => report
            .notes
            .push("The daemon lists no directories. It has no mount yet, or is an older program.".into()),
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&report).map_err(text)?);
    } else {
        print!("{}", report.to_text());
    }
    Ok(())
}

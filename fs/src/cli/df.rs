//! `bramble df`.

use std::path::Path;

use anyhow::{Result, bail};
use bramble_proto::volume_request::Action;
use bramble_proto::{StatusDetails, TopDirectoryList};
use bramble_status::space::SpaceReport;
use bramble_volumes::DirectoryUse;

use crate::command::CommandResult;
use crate::command::admin::{TREE_TIMEOUT, ask_within, detailed_status, send_volume_action};
use crate::command::runtime::Runtime;

pub(super) fn space_report(store: &Path) -> Result<SpaceReport> {
    let details = StatusDetails {
        space: true,
        ..StatusDetails::default()
    };
    Ok(detailed_status(store, details)?.space_report())
}

/// The top directories with files outside of volumes. Needs no majority.
fn top_directories(store: &Path, complete: bool) -> Result<Vec<DirectoryUse>> {
    let action = Action::TopDirectories(TopDirectoryList { complete });
    let answer = ask_within(store, TREE_TIMEOUT, async |client| {
        send_volume_action(client, action).await
    });
    Ok(serde_json::from_str(&Runtime::new()?.block_on(answer)?)?)
}

pub(super) fn df(store: &Path, all: bool, json: bool) -> CommandResult {
    let mut report = space_report(store)?;
    match top_directories(store, all) {
        Ok(directories) => report.directories = directories,
        Err(why) if all => bail!("cannot count the directories: {why}"),
        Err(_) => report
            .notes
            .push("The daemon lists no directories. It has no mount yet.".into()),
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print!("{}", report.to_text());
    }
    Ok(())
}

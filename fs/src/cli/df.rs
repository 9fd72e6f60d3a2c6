//! `bramble df`: shows what fills the devices, and how much more fits. The crate `status` computes and
//! formats the report. This file fetches it, and adds the sizes of the directories that are in no volume.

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

/// The sizes of the top directories that have files outside of volumes. Only with `complete` (`--all`) does
/// the daemon count all their files, which can take minutes. The request needs no majority, so it does not
/// look for an outage.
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
        // With `--all`, the administrator has asked for these sizes. Otherwise the report is useful without
        // them.
        Err(why) if all => bail!("cannot count the directories: {why}"),
        Err(why) => report
            .notes
            .push(format!("The daemon lists no directories: {why}.")),
    }

    if json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print!("{}", report.to_text());
    }
    Ok(())
}

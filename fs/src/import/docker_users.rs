//! Tells the administrator what still uses the source of `bramble import` in Docker, on all nodes.
//!
//! There are two kinds of users. Running containers must be stopped before the last pass. Docker's local
//! volumes that bind the source must be removed: Docker ignores new options for an existing volume, so the
//! containers would go on writing to the source after the import.

use std::collections::BTreeSet;
use std::path::Path;

use bramble_base::human::human_list;
use bramble_base::mount::mount_table;
use bramble_swarm::PathUserKind;

use super::output::say;
use super::source::ImportSource;
use crate::command::all_nodes;

/// Asks the daemons of all nodes, and prints the users. Returns whether there are any. The copy does not
/// depend on the answer, so a failure is only a note.
pub(super) fn report(store: &Path, source: &ImportSource) -> bool {
    let answers = match all_nodes::path_users(store, Default::default()) {
        Ok(answers) => answers,
        Err(why) => {
            say(&format!(
                "Note: cannot look for Docker's volumes that bind the source: {why}"
            ));
            return false;
        }
    };

    let table = mount_table::read_own().unwrap_or_default();
    let mut running = Vec::new();
    let mut commands = String::new();
    for (node, machine) in &answers.given {
        let names = |kind| {
            let users = machine
                .users
                .iter()
                .filter(|user| user.kind == kind && source.contains(&table, &user.mount.source));
            let distinct: BTreeSet<&str> = users.map(|user| user.name.as_str()).collect();
            distinct.into_iter().collect::<Vec<_>>()
        };
        running.extend(
            names(PathUserKind::RunningContainer)
                .iter()
                .map(|name| format!("{name} on {node}")),
        );
        let volumes = names(PathUserKind::LocalVolume).join(" ");
        if !volumes.is_empty() {
            commands += &format!("    docker volume rm {volumes}    # on {node}\n");
        }
    }

    if !running.is_empty() {
        say(&format!(
            "These containers use the source now: {}.",
            human_list(&running)
        ));
    }
    if !commands.is_empty() {
        say(&format!(
            "WARNING: Docker has volumes that bind the source. It ignores new options for them in a stack file, so the \
             stack would still write to the source. Remove them while the stack is removed. That deletes no files:\n\n{commands}"
        ));
    }
    if !answers.missing.is_empty() {
        say(&format!(
            "Note: look for volumes that bind the source with `docker volume ls` on {}.",
            human_list(&answers.missing)
        ));
    }

    !running.is_empty() || !commands.is_empty()
}

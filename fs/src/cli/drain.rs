//! `bramble drain`: moves leadership, the virtual address and Swarm's tasks away before a node is shut down.

pub(super) mod docker_stop;
pub(super) mod removal;
pub(super) mod shutdown;
mod swarm;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use bramble_base::human::parse;
use bramble_status::{MemberStatus, Status};
use raftstore::clock::{Clock as _, SystemClock};

use self::swarm::SwarmMachine;
pub(super) use self::swarm::docker_of;
use crate::command::{CommandResult, Explain as _, admin, terminal};

/// If no other node leads after this time, none can.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// keepalived gives the address up after two failed checks.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn drain(store: &Path, undo: bool, swarm: bool) -> CommandResult {
    let status = admin::detailed_status(store, admin::fresh_docker()).ok();
    if undo {
        admin::set_draining(store, false)?;
        println!("this node is no longer drained: it may lead and have the virtual address again");
        if swarm {
            return SwarmMachine::find(status.as_ref())?.set_availability("active", None);
        }
        swarm::undo_own_drain(store);
        return Ok(());
    }
    let machine = swarm.then(|| SwarmMachine::find(status.as_ref())).transpose()?;
    let mut warnings = Vec::from_iter(status.as_ref().and_then(stop_warning));
    warnings.extend(
        machine
            .iter()
            .flat_map(|machine| machine.warnings(status.as_ref())),
    );
    ensure!(is_confirmed(&warnings, "Drain"), "this node was not drained");
    admin::set_draining(store, true)?;
    println!(
        "this node is draining: the virtual address and leadership move to other nodes, its data stays here"
    );
    let moved_tasks = machine.map_or(Ok(()), |machine| {
        wait_for_address_to_move(store);
        machine.drain(false)
    });
    let status = || admin::parsed_status(store);
    let first = status()?;
    let limit = if first.raft.voters > 1 {
        LEADER_TIMEOUT
    } else {
        Duration::ZERO
    };
    let own = first.node.name;
    let moved = poll(limit, || {
        Ok(status()?.cluster.leader.filter(|leader| *leader != own))
    })?;
    match moved {
        Some(leader) => println!("{leader} leads the cluster now"),
        None => println!("this node still leads the cluster, because no other node can lead now"),
    }
    // People call `sync` before they unplug a machine, but Linux does not pass it on to a FUSE filesystem.
    admin::flush(store)
        .explain("files that were just written may be lost if this node is switched off now")?;
    println!("all changes that programs made here are on the devices of a majority");
    moved_tasks
}

/// Prints the warnings. Only a person gets a question, because a script may drain all nodes for a shutdown.
fn is_confirmed(warnings: &[String], verb: &str) -> bool {
    warnings
        .iter()
        .for_each(|warning| eprintln!("WARNING: {warning}"));
    warnings.is_empty()
        || terminal::ask(&format!("{verb} this node all the same? (yes/no)"))
            .is_none_or(|answer| parse::boolean(&answer) == Ok(true))
}

/// Visitors must leave this machine before its web server stops.
fn wait_for_address_to_move(store: &Path) {
    let has_left = || {
        let status = admin::parsed_status(store)?;
        Ok((!status.own_member().is_some_and(MemberStatus::holds_address)).then_some(()))
    };
    if let Ok(None) = poll(ADDRESS_TIMEOUT, has_left) {
        eprintln!("WARNING: this machine still has the virtual address. `journalctl -u keepalived` says why");
    }
}

/// Warns if the other voters are no majority. Drained nodes do not count, because they are about to be switched off.
fn stop_warning(status: &Status) -> Option<String> {
    let voters = status.cluster.nodes.iter().filter(|node| node.votes());
    let (own, others): (Vec<&MemberStatus>, Vec<_>) = voters.partition(|node| node.id == status.node.id);
    let absent: Vec<String> = others
        .iter()
        .filter_map(|node| match (node.reachable, node.draining) {
            (false, _) => Some(format!(" {} does not answer.", node.name)),
            (true, true) => Some(format!(" {} is drained, and counts as off.", node.name)),
            (true, false) => None,
        })
        .collect();
    let (all, left) = (own.len() + others.len(), others.len() - absent.len());
    (!own.is_empty() && left <= all / 2).then(|| {
        format!(
            "the cluster will stop when this node is switched off: {left} of {all} votes are no majority.{} No node can \
             then read or write files.",
            absent.concat()
        )
    })
}

/// Calls `check` until it returns a value or `limit` has passed.
fn poll<T>(limit: Duration, mut check: impl FnMut() -> Result<Option<T>>) -> Result<Option<T>> {
    let deadline = SystemClock.monotonic() + limit;
    loop {
        match check()? {
            None if SystemClock.monotonic() < deadline => std::thread::sleep(CHECK_INTERVAL),
            found => return Ok(found),
        }
    }
}

//! `bramble drain`: prepares a node for being switched off, so that the cluster and its sites go on without a
//! gap.
//!
//! A drain moves duties away, and no data. Its steps are:
//!
//! 1. Warn if the cluster or a service would stop without this node, and ask if there is a terminal.
//! 2. Tell the daemon that the node is draining. It then hands over Raft's leadership, and its health check
//!    makes keepalived move the virtual IP address to another node.
//! 3. With `--swarm`, wait until the address has moved, and then drain the machine in Docker Swarm, which
//!    moves its tasks (containers) to other machines.
//! 4. Wait for another leader, and commit the changes that this node still has in memory.
//!
//! `swarm.rs` does the drain in Swarm. The other submodules use it on three more occasions: a reboot or
//! shutdown (`shutdown.rs`), a stop of Docker alone (`docker_stop.rs`), and the removal of a node
//! (`removal.rs`).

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

pub(super) use self::swarm::docker_of;
use self::swarm::{DrainCause, SwarmMachine};
use crate::command::admin::Draining;
use crate::command::{CommandResult, Explain as _, admin, terminal};

/// How long to wait for another leader. If none has taken over by then, no other node can lead.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait until the virtual address has moved. keepalived gives it up after two failed checks.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn drain(store: &Path, undo: bool, swarm: bool) -> CommandResult {
    let status = admin::detailed_status(store, admin::details_with_fresh_docker()).ok();
    if undo {
        admin::set_draining(store, Draining::Off)?;
        println!("this node is no longer drained: it may lead and have the virtual address again");
        if swarm {
            return SwarmMachine::find(status.as_ref())?.set_availability("active", None);
        }
        swarm::undo_own_drain(store);
        return Ok(());
    }

    let machine = swarm.then(|| SwarmMachine::find(status.as_ref())).transpose()?;
    let mut warnings = Vec::new();
    warnings.extend(status.as_ref().and_then(stop_warning));
    if let Some(machine) = &machine {
        warnings.extend(machine.warnings(status.as_ref()));
    }
    ensure!(is_confirmed(&warnings, "Drain"), "this node was not drained");

    admin::set_draining(store, Draining::On)?;
    println!(
        "this node is draining: the virtual address and leadership move to other nodes, its data stays here"
    );

    // If the tasks fail to move, the command reports that last, so that the steps below still happen.
    let moved_tasks = machine.map_or(Ok(()), |machine| {
        wait_for_address_to_move(store);
        machine.drain(DrainCause::Command)
    });

    let status = || admin::parsed_status(store);
    let first = status()?;
    // A single voter has nobody to hand over to.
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

/// Prints the warnings, and returns whether to go on. Only a person at a terminal is asked. A script always
/// goes on, because it may be draining all nodes for a shutdown of the whole cluster.
fn is_confirmed(warnings: &[String], verb: &str) -> bool {
    for warning in warnings {
        eprintln!("WARNING: {warning}");
    }

    warnings.is_empty()
        || terminal::ask(&format!("{verb} this node all the same? (yes/no)"))
            .is_none_or(|answer| parse::boolean(&answer) == Ok(true))
}

/// Waits until this machine no longer has the virtual address, and warns if it keeps it. The address must
/// move before the tasks stop, or visitors would still arrive at a machine without a web server.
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

    let all = own.len() + others.len();
    let left = others.len() - absent.len();
    // `own` is empty if this node has no vote. Its absence then changes nothing.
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

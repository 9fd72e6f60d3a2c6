//! `bramble drain`: moves leadership, the virtual address and Swarm's tasks away before a node is shut down.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bramble_base::human::parse;
use bramble_status::{MemberStatus, Status};

use crate::command::{CommandResult, admin, terminal};

/// If no other node leads after this time, none can.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait until Swarm has stopped the tasks here.
const TASKS_TIMEOUT: Duration = Duration::from_secs(120);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn drain(store: &Path, undo: bool, swarm: bool) -> CommandResult {
    if undo {
        admin::set_draining(store, false)?;
        println!("this node is no longer drained: it may lead and have the virtual address again");
        return if swarm { set_availability("active") } else { Ok(()) };
    }
    if let Some(warning) = admin::parsed_status(store).ok().as_ref().and_then(stop_warning) {
        eprintln!("WARNING: {warning}");
        // A script may drain all nodes for a shutdown.
        if terminal::ask("Drain this node all the same? (yes/no)")
            .is_some_and(|answer| parse::boolean(&answer) != Ok(true))
        {
            return Err("this node was not drained".into());
        }
    }
    // Tasks move first: while they end, the virtual address and the leader are still where they were.
    if swarm {
        set_availability("drain")?;
        wait_for_tasks();
    }
    admin::set_draining(store, true)?;
    println!(
        "this node is draining: the virtual address and leadership move to other nodes, its data stays here"
    );
    let status = || admin::parsed_status(store);
    let own = status()?.node.name;
    let moved = poll(LEADER_TIMEOUT, || {
        Ok(status()?.cluster.leader.filter(|leader| *leader != own))
    })?;
    match moved {
        Some(leader) => println!("{leader} leads the cluster now"),
        None => println!("this node still leads the cluster, because no other node can lead now"),
    }
    // People call `sync` before they unplug a machine, but Linux does not pass it on to a FUSE filesystem.
    admin::flush(store).map_err(|error| {
        format!("files that were just written may be lost if this node is switched off now: {error}")
    })?;
    println!("all changes that programs made here are on the devices of a majority");
    Ok(())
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
fn poll<T>(
    limit: Duration,
    mut check: impl FnMut() -> Result<Option<T>, String>,
) -> Result<Option<T>, String> {
    let checks = limit.as_secs() / CHECK_INTERVAL.as_secs();
    for _ in 0..checks {
        if let Some(found) = check()? {
            return Ok(Some(found));
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
    check()
}

fn docker(args: &[&str]) -> Result<String, String> {
    let output = Command::new("docker").args(args).output();
    let output = output.map_err(|error| format!("cannot run docker: {error}"))?;
    let output_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(output_text(&output.stdout))
    } else {
        Err(format!(
            "docker {}: {}",
            args.join(" "),
            output_text(&output.stderr)
        ))
    }
}

/// Sets whether Swarm may run tasks on this node: `active` or `drain`.
fn set_availability(availability: &str) -> CommandResult {
    let node = docker(&["info", "--format", "{{.Swarm.NodeID}}"])?;
    if node.is_empty() {
        return Err("this machine is not in a Swarm: run the command without --swarm".into());
    }
    docker(&["node", "update", "--availability", availability, &node]).map_err(|error| {
        format!(
            "{error}\nOnly a Swarm manager can do this. Run there: `docker node update --availability \
             {availability} {node}`"
        )
    })?;
    println!("Swarm: this node's availability is {availability}");
    Ok(())
}

/// Waits until no task of Swarm's runs here any more.
fn wait_for_tasks() {
    let left = || docker(&["ps", "--quiet", "--filter", "label=com.docker.swarm.task.id"]);
    match poll(TASKS_TIMEOUT, || Ok(left()?.is_empty().then_some(()))) {
        Ok(Some(())) => println!("Swarm: no tasks run here any more"),
        Ok(None) => println!(
            "Swarm: tasks still run here after {} s; `docker ps` lists them",
            TASKS_TIMEOUT.as_secs()
        ),
        Err(error) => println!("Swarm: cannot list the tasks here: {error}"),
    }
}

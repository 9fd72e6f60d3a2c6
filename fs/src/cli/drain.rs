//! `bramble drain`: moves leadership, the virtual address and Swarm's tasks away before a node is shut down.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::command::{CommandResult, admin};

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

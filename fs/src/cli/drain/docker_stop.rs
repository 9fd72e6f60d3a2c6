//! Moves Swarm's tasks away before Docker stops or restarts on a machine that stays on. bramble-drain.service
//! runs this step, as `bramble drain --shutdown --only-docker`.
//!
//! Without it, Swarm would notice the missing Docker as late as it notices a power cut, and the machine's
//! services would be down until then. So the step announces the stop, waits for the virtual address to move,
//! and drains the machine in Swarm. The drain is marked like that of a shutdown (`shutdown.rs`), so it ends
//! by itself: when a manager sees the machine as down, or at the next start of this Docker.
//!
//! The tasks move only if the cluster and Swarm go on without this machine. The step never fails, because
//! Docker stops in any case.

use std::path::Path;

use anyhow::ensure;
use bramble_status::{MemberStatus, Status};
use bramble_swarm::SwarmNode;

use super::shutdown::GATHERING_TIME;
use super::swarm::{self, DrainCause, SwarmMachine};
use super::wait_for_address_to_move;
use crate::command::{CommandResult, admin};

pub(in crate::cli) fn before_docker_stops_alone(store: &Path) -> CommandResult {
    if let Err(why) = move_tasks(store) {
        println!("Docker stops without a complete drain: {why}");
    }
    Ok(())
}

fn move_tasks(store: &Path) -> CommandResult {
    let read = || admin::detailed_status(store, admin::details_with_fresh_docker());
    let status = read()?;
    ensure!(
        status
            .cluster
            .swarm()
            .is_some_and(|swarm| swarm.machines.len() > 1),
        "no Swarm with another machine answers"
    );

    // This writes a note on the machine. It makes keepalived's check give the virtual address away, and it
    // shows in the status. After the pause, the status also shows the other machines that stop their Docker
    // now.
    swarm::docker_of(Some(&status)).announce_stop()?;
    std::thread::sleep(GATHERING_TIME);
    let status = read()?;
    check_others(&status)?;

    wait_for_address_to_move(store);
    let moved = SwarmMachine::find_for_shutdown(Some(&status))?.drain(DrainCause::Shutdown);
    // A request for a fresh status makes the other managers look at Swarm, so they learn of the drain that
    // they must end.
    let _ = read();
    moved
}

/// Fails unless other machines can take the tasks: Bramble has a majority, most of Swarm's managers stay, and
/// one of the staying machines takes tasks. If Docker stops on all machines, each drain would only push the
/// tasks to the next one, and pile them up on the last.
fn check_others(status: &Status) -> CommandResult {
    let cluster = &status.cluster;
    ensure!(cluster.quorum, "no other machine could use the files");

    let works = |node: &MemberStatus| {
        node.id != status.node.id
            && node.reachable
            && !node.stops_docker()
            && node.docker().is_none_or(|docker| docker.error.is_none())
    };
    let machines = || cluster.swarm().into_iter().flat_map(|swarm| &swarm.machines);
    // A machine of the Swarm that is no node of Bramble cannot announce a stop, and counts as staying.
    let staying = || machines().filter(|machine| cluster.node_on(machine).is_none_or(works));

    let managers = machines().filter(|machine| machine.is_manager).count();
    ensure!(
        staying().filter(|machine| machine.is_reachable).count() > managers / 2,
        "most managers of Swarm are off or stop, so the tasks stay where they are"
    );
    ensure!(
        staying().any(SwarmNode::takes_tasks),
        "no other machine takes tasks"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each letter is a manager: `a` is active, `d` is drained, `s` stops its Docker, and `o` is off. The first one asks.
    fn drains(machines: &str) -> bool {
        let view = Vec::from_iter(machines.chars().enumerate().map(|(id, state)| {
            let availability = if state == 'd' { "drain" } else { "active" };
            json!({ "hostname": id.to_string(), "is_manager": true, "is_reachable": true, "availability": availability })
        }));
        let mut status = Status::default();
        status.cluster.quorum = true;
        status
            .cluster
            .nodes
            .extend((0..).zip(machines.chars()).map(|(id, state)| {
            let host =
                json!({ "is_docker_stopping": state == 's', "docker": { "swarm": { "machines": view } } });
            MemberStatus {
                id,
                name: id.to_string(),
                reachable: state != 'o',
                report: serde_json::from_value(json!({ "host": host })).unwrap(),
                ..MemberStatus::default()
            }
        }));
        check_others(&status).is_ok()
    }

    #[test]
    fn tasks_move_only_if_swarm_goes_on_without_this_machine() {
        for machines in ["saa", "sad", "ssaaa"] {
            assert!(drains(machines), "{machines}");
        }
        for machines in ["s", "sa", "sss", "ssa", "sao", "sdd"] {
            assert!(!drains(machines), "{machines}");
        }
    }
}

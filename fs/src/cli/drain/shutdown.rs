//! The steps that systemd runs around a reboot or a shutdown.
//!
//! keepalived and the daemon hand over when they stop. So a shutdown drains only Swarm, and does not delay the alert for a
//! machine that never returns.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use bramble_status::{MemberStatus, Status};
use bramble_swarm::{DockerSocket, ShutdownStep};

use super::swarm::{self, SwarmMachine, TASKS_TIMEOUT};
use super::{poll, wait_for_address_to_move};
use crate::command::{CommandResult, admin};

/// Machines that begin their shutdown within this time see each other. A machine that begins earlier only moves its tasks.
pub(super) const GATHERING_TIME: Duration = Duration::from_secs(2);

/// A busy node can miss a probe. A node that misses so many in a row is off.
const MISSED_PROBES_MAX: u32 = 3;

fn status_and_docker(store: &Path) -> (Option<Status>, DockerSocket) {
    let status = admin::parsed_status(store).ok();
    let docker = swarm::docker_of(status.as_ref());
    (status, docker)
}

pub(in crate::cli) fn before_docker_stops(store: &Path) -> CommandResult {
    let (status, docker) = status_and_docker(store);
    if let Err(error) = docker.note_shutdown(Some(ShutdownStep::Begun)) {
        println!("the other nodes cannot see this shutdown: {error}");
    }
    std::thread::sleep(GATHERING_TIME);
    if let Err(why) = move_tasks(store, status.as_ref()) {
        println!("the shutdown goes on without a complete drain: {why}");
    }
    // The other managers then look at Swarm, and see the drain that they must end.
    let _ = admin::detailed_status(store, admin::fresh_docker());
    Ok(())
}

fn move_tasks(store: &Path, status: Option<&Status>) -> CommandResult {
    // The tasks could not use their files elsewhere. And after the boot, all would start on the first active machine.
    ensure!(
        admin::parsed_status(store)
            .ok()
            .is_none_or(|status| keeps_majority(&status)),
        "most nodes are off or shut down, so the tasks stay where they are"
    );
    let machine = SwarmMachine::find_for_shutdown(status)?;
    wait_for_address_to_move(store);
    machine.drain(true)
}

fn keeps_majority(status: &Status) -> bool {
    let voters = || status.cluster.nodes.iter().filter(|node| node.votes());
    let stays =
        |node: &&MemberStatus| node.id != status.node.id && node.reachable && node.shutdown_step().is_none();
    voters().filter(stays).count() > voters().count() / 2
}

/// A database on another machine needs this node's vote until it has stopped.
pub(in crate::cli) fn after_docker_stopped(store: &Path) -> CommandResult {
    let (first, docker) = status_and_docker(store);
    docker.note_shutdown(Some(ShutdownStep::DockerStopped))?;
    let mut stopping = StoppingDockers::default();
    stopping.read(first.as_ref());
    poll(TASKS_TIMEOUT, || {
        stopping.read(Some(&admin::parsed_status(store)?));
        Ok(stopping.missed_probes.is_empty().then_some(()))
    })
    .map(drop)
}

/// The nodes that have begun a shutdown, and whose containers may still run.
#[derive(Default)]
struct StoppingDockers {
    missed_probes: BTreeMap<u64, u32>,
}

impl StoppingDockers {
    fn read(&mut self, status: Option<&Status>) {
        let nodes = status.iter().flat_map(|status| &status.cluster.nodes);
        self.note(nodes.filter_map(|node| Some((node.id, node.shutdown_step()?))));
    }

    fn note(&mut self, reports: impl IntoIterator<Item = (u64, ShutdownStep)>) {
        self.missed_probes.retain(|_, missed| {
            *missed += 1;
            *missed < MISSED_PROBES_MAX
        });
        for (node, step) in reports {
            match step {
                ShutdownStep::Begun => self.missed_probes.insert(node, 0),
                ShutdownStep::DockerStopped => self.missed_probes.remove(&node),
            };
        }
    }
}

/// Runs after each start of Docker. The drain is still there if no manager has seen this machine down.
pub(in crate::cli) fn after_docker_started(store: &Path) -> CommandResult {
    let (status, docker) = status_and_docker(store);
    docker.announce_stop(false)?;
    docker.note_shutdown(None)?;
    swarm::undo_shutdown_drain(status.as_ref())
}

#[cfg(test)]
mod tests {
    use super::ShutdownStep::{Begun, DockerStopped};
    use super::*;

    #[test]
    fn a_missed_probe_does_not_end_the_wait_for_another_docker() {
        let mut stopping = StoppingDockers::default();
        let mut waits_after = |report: Option<ShutdownStep>| {
            stopping.note(report.map(|step| (2, step)));
            !stopping.missed_probes.is_empty()
        };
        assert!(!waits_after(None));
        assert!(
            [Some(Begun), None, None, Some(Begun), None]
                .into_iter()
                .all(&mut waits_after)
        );
        assert!(!waits_after(Some(DockerStopped)));
        assert_eq!(
            [Some(Begun), None, None, None].map(waits_after),
            [true, true, true, false]
        );
    }
}

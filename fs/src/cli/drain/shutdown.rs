//! The steps that systemd runs around a reboot or a shutdown, as hidden forms of `bramble drain --shutdown`.
//!
//! Swarm would notice a machine that shuts down as late as one that loses power, so its tasks should move
//! first. keepalived and the daemon hand over by themselves when they stop. So a shutdown drains only Swarm,
//! and does not mark the node as draining, which would delay the alert for a machine that never returns.
//!
//! If most voters shut down together, a drain does harm: the moved tasks could not use their files without a
//! majority, and after the boot the first active machine would get all tasks. And a daemon that stops early
//! takes its vote away from a database that is still stopping on another machine. So each machine notes its
//! progress in a file under /run, which the other nodes see in the status.
//!
//! 1. `before_docker_stops` notes the shutdown, and pauses to see who else shuts down. It drains the machine
//!    only if most voters stay.
//! 2. `after_docker_stopped` notes that, and holds back the daemon's stop until Docker has stopped on all
//!    machines that shut down.
//! 3. `after_docker_started` ends the drain after the boot, unless a manager has ended it when it saw the
//!    machine as down.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use bramble_status::{MemberStatus, Status};
use bramble_swarm::{DockerSocket, ShutdownStep};

use super::swarm::{self, DrainCause, SwarmMachine, TASKS_TIMEOUT};
use super::{poll, wait_for_address_to_move};
use crate::command::{CommandResult, admin};

/// The pause between a machine's note and its decision. Machines that begin their shutdown within this time
/// see each other's notes. One that begins earlier takes itself for the only one, and so moves its tasks.
pub(super) const GATHERING_TIME: Duration = Duration::from_secs(2);

/// A busy node's report can be missing from one status. A node whose report is missing from so many in a row
/// counts as off.
const MISSED_PROBES_MAX: u32 = 3;

fn status_and_docker(store: &Path) -> (Option<Status>, DockerSocket) {
    let status = admin::parsed_status(store).ok();
    let docker = swarm::docker_of(status.as_ref());
    (status, docker)
}

/// Step 1. It never fails, because the shutdown goes on in any case.
pub(in crate::cli) fn before_docker_stops(store: &Path) -> CommandResult {
    let (status, docker) = status_and_docker(store);
    if let Err(error) = docker.note_shutdown(Some(ShutdownStep::Begun)) {
        println!("the other nodes cannot see this shutdown: {error}");
    }
    std::thread::sleep(GATHERING_TIME);

    if let Err(why) = move_tasks(store, status.as_ref()) {
        println!("the shutdown goes on without a complete drain: {why}");
    }
    // A request for a fresh status makes the other managers look at Swarm, so they learn of the drain that
    // they must end.
    let _ = admin::detailed_status(store, admin::details_with_fresh_docker());
    Ok(())
}

fn move_tasks(store: &Path, status: Option<&Status>) -> CommandResult {
    // `status` is from before the pause. Only a new one shows who else shuts down.
    ensure!(
        admin::parsed_status(store)
            .ok()
            .is_none_or(|status| keeps_majority(&status)),
        "most nodes are off or shut down, so the tasks stay where they are"
    );

    let machine = SwarmMachine::find_for_shutdown(status)?;
    wait_for_address_to_move(store);
    machine.drain(DrainCause::Shutdown)
}

/// Whether the other voters that answer and do not shut down are a majority.
fn keeps_majority(status: &Status) -> bool {
    let voters = || status.cluster.nodes.iter().filter(|node| node.votes());
    let stays =
        |node: &&MemberStatus| node.id != status.node.id && node.reachable && node.shutdown_step().is_none();
    voters().filter(stays).count() > voters().count() / 2
}

/// Step 2. The daemon stops only after this step, so a database on another machine keeps this node's vote
/// until it has stopped, too. The wait ends after `TASKS_TIMEOUT` at the latest.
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
    /// For each such node by its id: how many statuses in a row have lacked its report.
    missed_probes: BTreeMap<u64, u32>,
}

impl StoppingDockers {
    fn read(&mut self, status: Option<&Status>) {
        let nodes = status.iter().flat_map(|status| &status.cluster.nodes);
        self.note(nodes.filter_map(|node| Some((node.id, node.shutdown_step()?))));
    }

    /// Takes the reports of one status. Each known node first counts as missed, and its report then resets
    /// that.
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

/// Step 3, after each start of Docker: removes the machine's notes, and ends its drain. The drain is still
/// there if no manager has seen this machine as down.
pub(in crate::cli) fn after_docker_started(store: &Path) -> CommandResult {
    let (status, docker) = status_and_docker(store);
    docker.withdraw_stop()?;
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

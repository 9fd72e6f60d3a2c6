//! Drains the machine of a node in Swarm before `bramble node rm` removes the node.
//!
//! A removed node loses the filesystem, but its machine stays in the Swarm. Its tasks would run on without
//! their files. So the command first drains the machine, through the Docker of the machine on which the
//! command runs, and waits until the tasks run elsewhere. That works only on a manager of Swarm.
//!
//! - If the machine cannot be drained while it runs services that use the files, the removal is refused,
//!   unless `--force` is given.
//! - A dead machine is drained too, but the command does not wait for its tasks.
//! - If the cluster refuses the removal, or `bramble node keep` cancels it, the drain ends again.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bramble_base::human::human_list;
use bramble_status::{MemberStatus, Status};
use bramble_swarm::SwarmNode;

use super::swarm::{DrainCause, SwarmMachine};
use crate::command::admin;

/// How long to wait for an election in Bramble or in Swarm. Swarm needs up to 20 s for a new leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

fn is_in_swarm(node: &MemberStatus) -> bool {
    node.docker().is_some_and(|docker| docker.swarm_node_id.is_some())
}

fn has_swarm(status: &Status) -> bool {
    status.cluster.nodes.iter().any(is_in_swarm)
}

/// The drain of the machine whose node is being removed. All fields show the state before the drain.
pub(in crate::cli) struct RemovalDrain {
    status: Status,
    node: MemberStatus,
    machine: SwarmNode,
}

impl RemovalDrain {
    /// A fresh status, and the node with the name or id `wanted`. `None` if the daemon does not answer or
    /// knows no such node: the request for the removal reports that.
    fn read(store: &Path, wanted: &str) -> Option<(Status, MemberStatus)> {
        let status = admin::detailed_status(store, admin::details_with_fresh_docker()).ok()?;
        let nodes = || status.cluster.nodes.iter();
        let node = nodes().find(|node| node.name == wanted);
        let node = node
            .or_else(|| nodes().find(|node| node.id.to_string() == wanted))?
            .clone();
        Some((status, node))
    }

    /// Drains the node's machine, and waits for its tasks to move. `None` if the node has no machine in
    /// Swarm. An error means that the node must not be removed.
    pub(in crate::cli) fn begin(store: &Path, wanted: &str, force: bool) -> Result<Option<Self>> {
        // During an election of Bramble or of Swarm, the status may not show Swarm's machines, and the
        // removal would pass without its drain. So wait for the election, unless no node is in a Swarm at
        // all.
        let mut last = None;
        super::poll(ELECTION_TIMEOUT, || {
            last = Self::read(store, wanted).filter(|(status, _)| has_swarm(status));
            let is_settled = |status: &Status| status.cluster.quorum && status.cluster.swarm().is_some();
            Ok(last
                .as_ref()
                .is_none_or(|(status, _)| is_settled(status))
                .then_some(()))
        })?;
        let Some((status, node)) = last else {
            return Ok(None);
        };
        ensure!(
            status.cluster.quorum,
            "the node was not removed: no majority of the nodes answers. `bramble status` names the missing ones"
        );
        if status.cluster.swarm().is_none() {
            let why = format!("no manager of Swarm answers, so {} cannot be drained", node.name);
            ensure!(
                force || !is_in_swarm(&node),
                "the node was not removed: {why}. Wait until `bramble status` shows a manager, or stop Docker there"
            );
            eprintln!("WARNING: {why}");
        }

        let Some(machine) = status.cluster.machine_of(&node).cloned() else {
            return Ok(None);
        };
        let drain = Self {
            status,
            node,
            machine,
        };
        drain.move_tasks(force)?;
        Ok(Some(drain))
    }

    fn find_machine(&self) -> Result<SwarmMachine> {
        SwarmMachine::find_other(&self.status, &self.machine.id)
    }

    fn move_tasks(&self, force: bool) -> Result<()> {
        let name = &self.node.name;
        let id = &self.machine.id;
        let found = self.find_machine();
        if let Ok(machine) = &found
            && self.node.reachable
        {
            let warnings = machine.warnings(Some(&self.status));
            ensure!(
                super::is_confirmed(&warnings, "Remove"),
                "the node was not removed"
            );
        }

        let why = match found.and_then(|machine| machine.begin_drain(DrainCause::Command).map(|()| machine)) {
            // Swarm moves the tasks of a dead machine by itself, and never hears of their end.
            Ok(_) if !self.node.reachable => return Ok(()),
            Ok(machine) => {
                // The administrator wants this machine gone, so a service that does not return elsewhere does
                // not stop the removal. `bramble status` keeps reporting that service.
                if let Err(error) = machine.await_tasks() {
                    eprintln!("WARNING: {error}");
                }
                return Ok(());
            }
            Err(why) => why,
        };

        // This machine cannot drain the other one, for example because it is no manager. That does not matter
        // if the administrator has drained it already, and the users of the files have left.
        if self.machine.availability == "drain" && self.users().is_empty() {
            return Ok(());
        }
        let advice = format!("Run `docker node update --availability drain {id}` on a manager");
        if self.node.reachable && !force && !self.users().is_empty() {
            bail!(
                "the node was not removed, because {} would run on {name} without the files. {advice}, and repeat this \
                 command. This machine cannot drain it: {why}",
                human_list(self.users())
            );
        }
        eprintln!(
            "WARNING: Swarm may still start tasks on {name}. {advice}. This machine cannot drain it: {why}"
        );
        Ok(())
    }

    /// The names of the services that run on the node's machine, and use Bramble's files.
    fn users(&self) -> Vec<&String> {
        let cluster = &self.status.cluster;
        let services = cluster.swarm().into_iter().flat_map(|swarm| &swarm.services);
        let users = services
            .filter(|service| service.running_on.contains(&self.machine.id) && cluster.uses_bramble(service));
        users.map(|service| &service.name).collect()
    }

    /// The drain that an earlier `node rm` has begun, if that removal has not finished. `node keep` ends it.
    pub(in crate::cli) fn of_leaving(store: &Path, wanted: &str) -> Option<Self> {
        let (status, node) = Self::read(store, wanted)?;
        let machine = status.cluster.machine_of(&node)?.clone();
        // If the node is also draining, the drain in Swarm belongs to `bramble drain`, and must stay.
        (node.leaving && !node.draining).then_some(Self {
            status,
            node,
            machine,
        })
    }

    /// Ends the drain after the request for the removal has failed, but only if the status shows for certain
    /// that the node stays: a request can fail while the removal goes on. A drain that is older than this
    /// command stays, too.
    pub(in crate::cli) fn end_if_refused(&self, store: &Path) {
        let stays = Self::read(store, &self.node.id.to_string())
            .is_some_and(|(status, node)| status.cluster.quorum && !node.leaving);
        if stays && self.machine.availability != "drain" {
            self.end();
        }
    }

    /// Gives the machine the availability back that it had before the drain.
    pub(in crate::cli) fn end(&self) {
        if self
            .find_machine()
            .and_then(|machine| machine.restore_availability())
            .is_err()
        {
            eprintln!(
                "WARNING: {} may still be drained in Swarm. Run `docker node update --availability active {}` on a manager",
                self.node.name, self.machine.id
            );
        }
    }

    /// The commands that take the machine out of the Swarm. Bramble only prints them, because a machine can
    /// stay in the Swarm without the files.
    pub(in crate::cli) fn way_out(&self) -> String {
        let name = &self.node.name;
        let id = &self.machine.id;
        let mut text = format!("To take {name} out of the Swarm, too:");
        if self.machine.is_manager {
            text += &format!("\n    docker node demote {id}    # on a manager");
        }
        if !self.machine.is_down {
            text += &format!("\n    docker swarm leave    # on {name}");
        }
        text + &format!("\n    docker node rm --force {id}    # on a manager")
    }
}

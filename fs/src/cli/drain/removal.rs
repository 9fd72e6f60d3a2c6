//! Drains the machine of a node before `bramble node rm`. Its tasks would otherwise run on without their files.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bramble_base::human::human_list;
use bramble_status::{MemberStatus, Status};
use bramble_swarm::SwarmNode;

use super::swarm::SwarmMachine;
use crate::command::admin;

/// Swarm needs up to 20 s for a new leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

fn is_in_swarm(node: &MemberStatus) -> bool {
    node.docker().is_some_and(|docker| docker.swarm_node_id.is_some())
}

fn has_swarm(status: &Status) -> bool {
    status.cluster.nodes.iter().any(is_in_swarm)
}

pub(in crate::cli) struct RemovalDrain {
    status: Status,
    node: MemberStatus,
    /// From before this command has changed it.
    machine: SwarmNode,
}

impl RemovalDrain {
    /// `wanted` is a name or an id. The removal itself reports a missing daemon or node.
    fn read(store: &Path, wanted: &str) -> Option<(Status, MemberStatus)> {
        let status = admin::detailed_status(store, admin::fresh_docker()).ok()?;
        let nodes = || status.cluster.nodes.iter();
        let node = nodes().find(|node| node.name == wanted);
        let node = node
            .or_else(|| nodes().find(|node| node.id.to_string() == wanted))?
            .clone();
        Some((status, node))
    }

    /// Returns once the tasks run elsewhere. `None` if the node has no machine in Swarm.
    pub(in crate::cli) fn begin(store: &Path, wanted: &str, force: bool) -> Result<Option<Self>> {
        // An election of Bramble or of Swarm must not let the removal pass without its drain.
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
        let (name, id) = (&self.node.name, &self.machine.id);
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
        let why = match found.and_then(|machine| machine.begin_drain(false).map(|()| machine)) {
            // Swarm moves the tasks of a dead machine by itself, and never hears of their end.
            Ok(_) if !self.node.reachable => return Ok(()),
            Ok(machine) => {
                // The administrator wants this machine gone. `status` goes on naming a service that does not return.
                if let Err(error) = machine.await_tasks() {
                    eprintln!("WARNING: {error}");
                }
                return Ok(());
            }
            Err(why) => why,
        };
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

    /// The services that need the files on this machine.
    fn users(&self) -> Vec<&String> {
        let cluster = &self.status.cluster;
        let services = cluster.swarm().into_iter().flat_map(|swarm| &swarm.services);
        let users = services
            .filter(|service| service.running_on.contains(&self.machine.id) && cluster.uses_bramble(service));
        users.map(|service| &service.name).collect()
    }

    /// The drain of an earlier `node rm` that has not finished.
    pub(in crate::cli) fn of_leaving(store: &Path, wanted: &str) -> Option<Self> {
        let (status, node) = Self::read(store, wanted)?;
        let machine = status.cluster.machine_of(&node)?.clone();
        // A drained node has its drain from `bramble drain`.
        (node.leaving && !node.draining).then_some(Self {
            status,
            node,
            machine,
        })
    }

    /// Keeps the drain while the removal goes on, and if it is older than this command.
    pub(in crate::cli) fn end_if_refused(&self, store: &Path) {
        let stays = Self::read(store, &self.node.id.to_string())
            .is_some_and(|(status, node)| status.cluster.quorum && !node.leaving);
        if stays && self.machine.availability != "drain" {
            self.end();
        }
    }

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

    /// Bramble leaves these steps to the administrator, because a machine can stay in the Swarm without the files.
    pub(in crate::cli) fn way_out(&self) -> String {
        let (name, id) = (&self.node.name, &self.machine.id);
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

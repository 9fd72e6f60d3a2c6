//! Combines the reports of all machines.

use bramble_swarm::{ShutdownStep, SwarmNode};

use super::report::{AddressReport, DockerReport, HostReport, SwarmView};
use crate::document::{ClusterStatus, MemberStatus};

const MANAGERS: &str = "Swarm's managers";

impl MemberStatus {
    pub(crate) fn host(&self) -> Option<&HostReport> {
        self.vitals.as_ref()?.host.as_ref()
    }

    #[must_use]
    pub fn docker(&self) -> Option<&DockerReport> {
        self.host()?.docker.as_ref()
    }

    #[must_use]
    pub fn shutdown_step(&self) -> Option<ShutdownStep> {
        self.host()?.shutdown
    }

    pub(crate) fn address(&self) -> Option<AddressReport> {
        self.host()?.address
    }

    #[must_use]
    pub fn holds_address(&self) -> bool {
        self.address().is_some_and(|address| address.is_held)
    }

    pub(crate) fn runs_docker(&self) -> bool {
        self.docker().is_some_and(|docker| docker.error.is_none())
    }

    pub(crate) fn swarm_node_id(&self) -> Option<&String> {
        self.docker()?.swarm_node_id.as_ref()
    }

    /// Whether the machine runs, but does not report: the node is an older program, is starting, or has no device. No
    /// finding rests on such a node.
    #[must_use]
    pub fn is_host_unknown(&self) -> bool {
        (self.reachable || self.lacks_device) && self.host().is_none()
    }

    fn is_in_no_swarm(&self) -> bool {
        self.host().is_some()
            && self
                .docker()
                .is_none_or(|docker| docker.error.is_none() && docker.swarm_node_id.is_none())
    }

    fn may_take_address(&self) -> bool {
        let is_ready = self.address().is_some_and(|address| address.runs_keepalived)
            && self.vitals.as_ref().is_some_and(|vitals| vitals.mounted)
            && self.docker().is_none_or(|docker| docker.error.is_none());
        !self.draining && (is_ready || self.is_host_unknown())
    }
}

impl SwarmView {
    /// The reachable ones, and all.
    pub(crate) fn managers(&self) -> (usize, usize) {
        let managers = || self.machines.iter().filter(|machine| machine.is_manager);
        (
            managers().filter(|machine| machine.is_reachable).count(),
            managers().count(),
        )
    }
}

impl ClusterStatus {
    /// The newest view of a manager.
    #[must_use]
    pub fn swarm(&self) -> Option<&SwarmView> {
        let views = self
            .nodes
            .iter()
            .filter_map(|node| Some((node.host()?.age_ms, node.docker()?.swarm.as_ref()?)));
        views.min_by_key(|(age_ms, _)| *age_ms).map(|(_, view)| view)
    }

    /// Without an answer from its Docker, only the name or the address identifies a node.
    pub(crate) fn node_on(&self, machine: &SwarmNode) -> Option<&MemberStatus> {
        self.nodes.iter().find(|node| match node.swarm_node_id() {
            Some(id) if !id.is_empty() => *id == machine.id,
            _ => {
                node.name == machine.hostname
                    || node
                        .listen
                        .rsplit_once(':')
                        .is_some_and(|(ip, _)| ip == machine.address)
            }
        })
    }

    /// Whether the sites run in a Swarm, and this node's machine is not in it.
    #[must_use]
    pub fn is_outside_of_swarm(&self, node: &MemberStatus) -> bool {
        node.is_in_no_swarm() && self.nodes.iter().any(|other| other.swarm_node_id().is_some())
    }

    pub(crate) fn has_no_swarm(&self) -> bool {
        self.nodes.iter().all(MemberStatus::is_in_no_swarm)
    }

    /// Names what may stop if as many nodes fail as the files allow.
    #[must_use]
    pub fn unprotected_parts(&self) -> Vec<String> {
        let (failures, mut parts) = (self.nodes_may_fail(), Vec::new());
        if failures == 0 {
            return parts;
        }
        let count = |is_so: fn(&MemberStatus) -> bool| self.nodes.iter().filter(|node| is_so(node)).count();
        if count(|node| node.reachable && node.vitals.as_ref().is_none_or(|vitals| vitals.mounted))
            <= failures
        {
            parts.push("the mount".into());
        }
        let has_dead_docker = count(|node| node.docker().is_some() && !node.runs_docker()) > 0;
        if has_dead_docker && count(|node| node.runs_docker() || node.is_host_unknown()) <= failures {
            parts.push("Docker".into());
        }
        match self.swarm() {
            Some(swarm) => parts.extend(self.unprotected_in_swarm(swarm, failures)),
            None if self.swarm_error().is_some() => parts.push(MANAGERS.into()),
            None => {}
        }
        if count(|node| node.address().is_some()) > 0 && count(MemberStatus::may_take_address) <= failures {
            parts.push("the virtual address".into());
        }
        parts
    }

    fn unprotected_in_swarm(&self, swarm: &SwarmView, failures: usize) -> Vec<String> {
        let mut parts = Vec::new();
        // Swarm notices a stopped Docker later than its node does.
        let running = || {
            swarm.machines.iter().filter(|machine| {
                self.node_on(machine)
                    .and_then(MemberStatus::docker)
                    .is_none_or(|docker| docker.error.is_none())
            })
        };
        if running().filter(|machine| machine.is_reachable).count() <= swarm.managers().1 / 2 + failures {
            parts.push(MANAGERS.into());
        }
        if running().filter(|machine| machine.takes_tasks()).count() <= failures {
            parts.push("Swarm's services".into());
        } else {
            let without_memory = swarm.without_memory();
            let exposed = swarm.services.iter().filter(|service| {
                self.lacks_machines(service, failures)
                    || without_memory.contains(&service.name)
                    || self.has_local_files(service)
            });
            parts.extend(exposed.map(|service| format!("the service {}", service.name)));
        }
        parts
    }

    pub(crate) fn swarm_error(&self) -> Option<(&MemberStatus, &String)> {
        self.nodes
            .iter()
            .find_map(|node| Some((node, node.docker()?.swarm_error.as_ref()?)))
    }

    /// A line for Swarm and one for the virtual address, if the cluster has them.
    pub(crate) fn host_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if let Some(swarm) = self.swarm() {
            let (reachable, managers) = swarm.managers();
            let services = swarm.services_sentences();
            lines.push(format!(
                "Swarm: {reachable} of {managers} managers answer.{services}"
            ));
        }
        let holders = self.nodes.iter().filter(|node| node.holds_address());
        lines.extend(holders.filter_map(|node| {
            Some(format!(
                "{} has the virtual address {}.",
                node.name,
                node.address()?.ip
            ))
        }));
        lines.extend(self.placement_lines());
        lines
    }
}

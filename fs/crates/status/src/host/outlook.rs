//! Combines the nodes' reports about their machines, and says which parts of the sites would not survive a
//! failure.
//!
//! The files may survive the loss of a node while the sites do not: Swarm may lack a majority of managers, or
//! no other machine may be able to take the virtual address. [`ClusterStatus::unprotected_parts`] lists such
//! parts for the headline of `status`.
//!
//! Swarm's members are *machines* here, and Bramble's are *nodes*. Each manager of Swarm reports a *view* of
//! all machines and services, and the newest view counts. Swarm notices a death later than the nodes do, so a
//! machine counts only if its node agrees.

use bramble_swarm::{ShutdownStep, SwarmNode};

use super::report::{AddressReport, DockerReport, HostReport, SwarmView};
use super::verdict::ServiceVerdict;
use crate::document::{ClusterStatus, MemberStatus};

const MANAGERS: &str = "Swarm's managers";
const SERVICES: &str = "Swarm's services";
/// A manager answers at once while Swarm has a leader. If its Docker has left a question open for longer than
/// this, its last view may be outdated, and is ignored. That can only turn "runs" into "unknown".
const WAITING_MS_MAX: u64 = 5000;
/// A start of Docker that takes longer needs the administrator.
const STARTING_S_MAX: u64 = 300;

impl MemberStatus {
    pub(crate) fn host(&self) -> Option<&HostReport> {
        self.report.as_ref()?.host.as_ref()
    }

    #[must_use]
    pub fn docker(&self) -> Option<&DockerReport> {
        self.host()?.docker.as_ref()
    }

    #[must_use]
    pub fn shutdown_step(&self) -> Option<ShutdownStep> {
        self.host()?.shutdown
    }

    /// Whether Docker has announced its stop, alone or with the machine.
    #[must_use]
    pub fn stops_docker(&self) -> bool {
        self.host()
            .is_some_and(|host| host.shutdown.is_some() || host.is_docker_stopping)
    }

    /// Whether systemd is starting the machine's Docker, and has not taken too long yet.
    pub(crate) fn is_starting(&self) -> bool {
        let starting_s = self.host().and_then(|host| host.starting_s);
        starting_s.is_some_and(|starting_s| starting_s <= STARTING_S_MAX)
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

    /// Whether the machine runs, but does not report: the node is starting, or has no device. The rules
    /// assume the best of such a machine, so that it causes no false finding.
    #[must_use]
    pub fn is_host_unknown(&self) -> bool {
        (self.reachable || self.lacks_device) && self.host().is_none()
    }

    /// Whether the machine is known to be in no Swarm: it has no Docker, or one that answers and says so.
    pub(super) fn is_in_no_swarm(&self) -> bool {
        self.host().is_some()
            && self
                .docker()
                .is_none_or(|docker| docker.error.is_none() && docker.swarm_node_id.is_none())
    }

    fn may_take_address(&self) -> bool {
        let is_ready = self.address().is_some_and(|address| address.runs_keepalived)
            && self.report.as_ref().is_some_and(|report| report.mounted)
            && self.docker().is_none_or(|docker| docker.error.is_none())
            && !self.stops_docker();
        !self.draining && (is_ready || self.is_host_unknown())
    }
}

impl SwarmView {
    #[must_use]
    pub fn managers(&self) -> usize {
        self.machines.iter().filter(|machine| machine.is_manager).count()
    }
}

impl ClusterStatus {
    /// The newest view of a manager that still answers.
    #[must_use]
    pub fn swarm(&self) -> Option<&SwarmView> {
        let views = self.nodes.iter().filter_map(|node| {
            let host = node.host().filter(|host| host.waiting_ms <= WAITING_MS_MAX)?;
            Some((host.age_ms, host.docker.as_ref()?.swarm.as_ref()?))
        });
        let newest = views.min_by_key(|(age_ms, _)| *age_ms);
        newest.map(|(_, view)| view)
    }

    /// Swarm's entry for the node's machine. A dead machine and its replacement can both be listed, and then
    /// the live one counts.
    #[must_use]
    pub fn machine_of(&self, node: &MemberStatus) -> Option<&SwarmNode> {
        let machines = self.swarm()?.machines.iter();
        machines
            .filter(|machine| self.node_on(machine).is_some_and(|other| other.id == node.id))
            .min_by_key(|machine| machine.is_down)
    }

    /// The name of the node on this machine, or else its host name.
    pub(crate) fn name_of<'a>(&'a self, machine: &'a SwarmNode) -> &'a String {
        self.node_on(machine).map_or(&machine.hostname, |node| &node.name)
    }

    /// The machines, without those whose node knows better: Swarm notices a dead machine and a stopped Docker
    /// later than the nodes do.
    fn answering<'a>(&'a self, swarm: &'a SwarmView) -> impl Iterator<Item = &'a SwarmNode> {
        let machines = swarm.machines.iter();
        machines.filter(|machine| self.node_on(machine).is_none_or(MemberStatus::may_run_tasks))
    }

    /// The node that runs on this machine. Swarm's id identifies it. If its Docker has not told that id, its
    /// name or its IP address has to do.
    #[must_use]
    pub fn node_on(&self, machine: &SwarmNode) -> Option<&MemberStatus> {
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

    /// Names the parts of the sites that may stop if as many nodes fail as the files allow.
    #[must_use]
    pub fn unprotected_parts(&self) -> Vec<String> {
        let failures = self.nodes_may_fail();
        let mut parts = Vec::new();
        if failures == 0 {
            return parts;
        }

        let count = |is_so: fn(&MemberStatus) -> bool| self.nodes.iter().filter(|node| is_so(node)).count();
        if count(|node| node.reachable && node.report.as_ref().is_none_or(|report| report.mounted))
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
            None if !self.services_with(ServiceVerdict::Unknown).is_empty() => parts.push(SERVICES.into()),
            None => {}
        }

        if count(|node| node.address().is_some()) > 0 && count(MemberStatus::may_take_address) <= failures {
            parts.push("the virtual address".into());
        }
        parts
    }

    fn unprotected_in_swarm(&self, swarm: &SwarmView, failures: usize) -> Vec<String> {
        let mut parts = Vec::new();
        let running = || self.answering(swarm);

        // After the failures, more than half of the managers must be left.
        if running().filter(|machine| machine.is_reachable).count() <= swarm.managers() / 2 + failures {
            parts.push(MANAGERS.into());
        }

        if running().filter(|machine| machine.takes_tasks()).count() <= failures {
            parts.push(SERVICES.into());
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
        let services = self.services_sentences();
        if let Some(swarm) = self.swarm() {
            let reachable = self
                .answering(swarm)
                .filter(|machine| machine.is_manager && machine.is_reachable);
            let reachable = reachable.count();
            let managers = swarm.managers();
            lines.push(format!(
                "Swarm: {reachable} of {managers} managers answer.{services}"
            ));
        } else if !services.is_empty() {
            lines.push(format!("Swarm: no manager answers.{services}"));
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

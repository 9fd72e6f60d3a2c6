//! Decides whether a service runs. Swarm's word is not enough: it knows nothing of the mount, and learns late of a death.

use std::collections::BTreeSet;

use bramble_base::human::human_list;
use bramble_swarm::{ReplicaState, SwarmNode};

use super::report::{ServiceReport, SwarmView};
use super::services::service_names;
use crate::document::{ClusterStatus, MemberStatus};

/// The worst comes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceVerdict {
    /// Each wanted task runs on a machine that answers, and that has the mount if the task needs it.
    Runs,
    Starting,
    /// No node can confirm a task that Swarm lists as running.
    Unknown,
    /// Swarm itself lacks a replica, and does not start it.
    Lacking,
    /// A task needs Bramble's files on a machine that does not have them.
    WithoutFiles,
}

impl MemberStatus {
    /// A temporary node continues the mount of a node without its device.
    pub(crate) fn has_mount(&self) -> bool {
        self.lacks_device || self.report.as_ref().is_some_and(|report| report.mounted)
    }

    /// Whether the machine answers, and its Docker is not known to have stopped.
    pub(crate) fn may_run_tasks(&self) -> bool {
        (self.reachable || self.lacks_device) && self.docker().is_none_or(|docker| docker.error.is_none())
    }
}

impl ClusterStatus {
    fn task_verdict(&self, service: &ServiceReport, machine: &SwarmNode) -> ServiceVerdict {
        let node = self.node_on(machine);
        if machine.is_unconfirmed || node.is_some_and(|node| !node.may_run_tasks()) {
            return ServiceVerdict::Unknown;
        }
        let has_files = self.waiting_for.is_none() && node.is_some_and(MemberStatus::has_mount);
        if has_files || !self.uses_bramble(service) {
            return ServiceVerdict::Runs;
        }
        let lacks_mount = match node {
            Some(node) => node.report.as_ref().is_some_and(|report| !report.mounted),
            // A silent node may be this machine under another name.
            None => self.nodes.iter().all(|node| {
                node.is_in_no_swarm()
                    || node.swarm_node_id().is_some_and(|id| !id.is_empty())
                    || self.machine_of(node).is_some()
            }),
        };
        if lacks_mount {
            ServiceVerdict::WithoutFiles
        } else {
            ServiceVerdict::Unknown
        }
    }

    /// The machine of each task that Swarm lists as running, with the verdict for that task.
    pub(crate) fn task_verdicts<'a>(
        &'a self,
        swarm: &'a SwarmView,
        service: &'a ServiceReport,
    ) -> impl Iterator<Item = (&'a SwarmNode, ServiceVerdict)> {
        service.running_on.iter().filter_map(move |id| {
            let machine = swarm.machines.iter().find(|machine| machine.id == *id)?;
            Some((machine, self.task_verdict(service, machine)))
        })
    }

    #[must_use]
    pub fn verdict(&self, swarm: &SwarmView, service: &ServiceReport) -> ServiceVerdict {
        let of_swarm = match service.state {
            ReplicaState::Running => ServiceVerdict::Runs,
            ReplicaState::Starting => ServiceVerdict::Starting,
            _ => ServiceVerdict::Lacking,
        };
        let of_tasks = self.task_verdicts(swarm, service).map(|(_, verdict)| verdict);
        of_tasks.fold(of_swarm, Ord::max)
    }

    /// Without a view of Swarm, each service that a manager remembers is unknown.
    pub(crate) fn services_with(&self, verdict: ServiceVerdict) -> Vec<&String> {
        let names: BTreeSet<_> = match self.swarm() {
            Some(swarm) => {
                let services = swarm.services.iter();
                let selected = services.filter(|service| self.verdict(swarm, service) == verdict);
                selected.map(|service| &service.name).collect()
            }
            None if verdict == ServiceVerdict::Unknown => {
                let report = self.nodes.iter().filter_map(|node| node.report.as_ref());
                report.flat_map(|report| &report.known_services).collect()
            }
            None => BTreeSet::new(),
        };
        names.into_iter().collect()
    }

    /// How many services run, and which do not. Each sentence begins with a space.
    pub(super) fn services_sentences(&self) -> String {
        let mut text = match self.swarm().map(|swarm| swarm.services.len()) {
            Some(all @ 1..) => format!(
                " {} of {all} services run.",
                self.services_with(ServiceVerdict::Runs).len()
            ),
            _ => String::new(),
        };
        for (verdict, before, after_one, after_many) in [
            (ServiceVerdict::Starting, "", " is starting", " are starting"),
            (
                ServiceVerdict::Unknown,
                "The state of ",
                " is unknown",
                " is unknown",
            ),
            (ServiceVerdict::Lacking, "Replicas are missing for ", "", ""),
            (
                ServiceVerdict::WithoutFiles,
                "",
                " lacks its files",
                " lack their files",
            ),
        ] {
            let mut names = self.services_with(verdict);
            // Such a service may be a job, so only its finding speaks of it.
            names.retain(|name| {
                !self.swarm().is_some_and(|swarm| {
                    swarm
                        .services
                        .iter()
                        .any(|service| service.name == **name && service.has_ended)
                })
            });
            let after = match names.len() {
                0 => continue,
                1 => after_one,
                _ => after_many,
            };
            text += &format!(" {before}{}{after}.", service_names(&names));
        }
        text
    }

    /// The name, the state, the machines and the files of each service, the worst first.
    pub(crate) fn service_rows(&self, shows_paths: bool) -> Vec<[String; 4]> {
        let Some(swarm) = self.swarm() else {
            let names = self.services_with(ServiceVerdict::Unknown).into_iter();
            return Vec::from_iter(names.map(|name| [name, "unknown", "", ""].map(String::from)));
        };
        let mut services = Vec::from_iter(
            swarm
                .services
                .iter()
                .map(|service| (self.verdict(swarm, service), service)),
        );
        services.sort_by(|one, other| (other.0, &one.1.name).cmp(&(one.0, &other.1.name)));
        Vec::from_iter(services.into_iter().map(|(verdict, service)| {
            let state = match verdict {
                ServiceVerdict::Runs => "runs".into(),
                ServiceVerdict::Starting => "starting".into(),
                ServiceVerdict::Unknown => "unknown".into(),
                ServiceVerdict::Lacking if service.has_ended => "ended".into(),
                ServiceVerdict::Lacking => format!("{} of {} run", service.steady, service.wanted),
                ServiceVerdict::WithoutFiles => "lacks its files".into(),
            };
            let machines = self.task_verdicts(swarm, service);
            let machines = BTreeSet::from_iter(machines.map(|(machine, _)| self.name_of(machine)));
            [
                service.name.clone(),
                state,
                human_list(machines),
                self.files_text(service, shows_paths),
            ]
        }))
    }
}

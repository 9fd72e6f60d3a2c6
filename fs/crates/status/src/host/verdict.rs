//! Decides whether a service of Swarm is proven to run, and words the result for `status` and the page.
//!
//! Swarm's word is not enough. It knows nothing of Bramble's mount, and it learns late of a death: the tasks
//! of its dead leader count as running until the election has ended. So each task that Swarm lists as running
//! is checked against the node on its machine. That node must answer, and must have the mount if the service
//! uses Bramble's files. A service gets the worst verdict of Swarm's own state and of its tasks.
//!
//! Without a view of Swarm, as after a blackout, the services that the managers remember are unknown.

use std::collections::BTreeSet;

use bramble_base::human::human_list;
use bramble_swarm::{ReplicaState, SwarmNode};

use super::files::Audience;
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
    /// A node without its device counts too, because a temporary node continues its mount.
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

        // The task needs the files, and nothing proves that it has them. Is there proof that it lacks them?
        let lacks_mount = match node {
            Some(node) => node.report.as_ref().is_some_and(|report| !report.mounted),
            // The machine seems to be no node. That is certain only if each node's machine is known, because
            // a silent node may be this machine under another name.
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

    /// The sorted names of the services with this verdict. Without a view of Swarm, each service that a
    /// manager remembers is unknown.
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

            // A service that has ended may be a job that is done. Only its finding speaks of it, which can be
            // acknowledged.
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
    pub(crate) fn service_rows(&self, audience: Audience) -> Vec<[String; 4]> {
        let Some(swarm) = self.swarm() else {
            let names = self.services_with(ServiceVerdict::Unknown).into_iter();
            return names
                .map(|name| [name, "unknown", "", ""].map(String::from))
                .collect();
        };

        let mut services: Vec<_> = swarm
            .services
            .iter()
            .map(|service| (self.verdict(swarm, service), service))
            .collect();
        services.sort_by(|one, other| (other.0, &one.1.name).cmp(&(one.0, &other.1.name)));

        let rows = services.into_iter().map(|(verdict, service)| {
            let state = match verdict {
                ServiceVerdict::Runs => "runs".into(),
                ServiceVerdict::Starting => "starting".into(),
                ServiceVerdict::Unknown => "unknown".into(),
                ServiceVerdict::Lacking if service.has_ended => "ended".into(),
                ServiceVerdict::Lacking => format!("{} of {} run", service.steady, service.wanted),
                ServiceVerdict::WithoutFiles => "lacks its files".into(),
            };
            let machines = self.task_verdicts(swarm, service);
            let machines: BTreeSet<_> = machines.map(|(machine, _)| self.name_of(machine)).collect();
            [
                service.name.clone(),
                state,
                human_list(machines),
                self.files_text(service, audience),
            ]
        });
        rows.collect()
    }
}

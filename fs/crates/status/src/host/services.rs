//! Reports on Swarm's services, and says whether another machine could start them.

use bramble_base::human::human_list;
use bramble_swarm::{ReplicaState, SwarmNode, SwarmService, SwarmTask, has_image};

use super::report::{ServiceReport, SwarmView};
use crate::document::{ClusterStatus, MemberStatus};

/// A report has the services in the worst states.
const SERVICES_MAX: usize = 512;
const ERROR_CHARS_MAX: usize = 300;
/// An older node reports no state, but the time without a replica.
const LACKING_S_MIN: u64 = 120;
/// A later first health check is a large part of a failover.
const FIRST_CHECK_S_MAX: u64 = 4;

impl SwarmView {
    /// `now_s` is the time of the wall clock.
    #[must_use]
    pub fn new(machines: Vec<SwarmNode>, services: &[SwarmService], tasks: &[SwarmTask], now_s: i64) -> Self {
        let report = |service: &SwarmService| {
            let replicas = service.replicas(tasks, &machines, now_s);
            let error = replicas.error.replace(char::is_control, " ");
            (replicas.wanted > 0).then(|| ServiceReport {
                name: service.name.clone(),
                wanted: replicas.wanted,
                running: replicas.running_on.len(),
                steady: replicas.steady,
                lacking_s: replicas.lacking_s,
                machines: replicas.machine_ids.len(),
                error: error.chars().take(ERROR_CHARS_MAX).collect(),
                state: Some(replicas.state),
                image: service.image.clone(),
                machine_ids: replicas.machine_ids,
                running_on: replicas.running_on,
                is_global: replicas.is_global,
                first_check_s: machines
                    .iter()
                    .map(|machine| service.first_check_s(machine))
                    .max()
                    .unwrap_or(0),
                reserved_bytes: service.reserved_bytes,
                plain_volumes: service.plain_volumes_if_movable(&machines).to_vec(),
            })
        };
        let mut services: Vec<_> = services.iter().filter_map(report).collect();
        services.sort_by(|a, b| (b.state, &a.name).cmp(&(a.state, &b.name)));
        services.truncate(SERVICES_MAX);
        Self { machines, services }
    }

    /// How many services run, and which do not.
    pub(super) fn services_sentences(&self) -> String {
        let names = |is_so: fn(ReplicaState) -> bool| {
            let services = self.services.iter().filter(|service| is_so(service.state()));
            Vec::from_iter(services.map(|service| &service.name))
        };
        let (running, all) = (
            names(|state| state == ReplicaState::Running).len(),
            self.services.len(),
        );
        let mut text = if all > 0 {
            format!(" {running} of {all} services run.")
        } else {
            String::new()
        };
        let starting = names(|state| state == ReplicaState::Starting);
        if !starting.is_empty() {
            let verb = if starting.len() == 1 { "is" } else { "are" };
            text += &format!(" {} {verb} starting.", human_list(starting));
        }
        let missing = names(|state| state > ReplicaState::Starting);
        if !missing.is_empty() {
            text += &format!(" Replicas are missing for {}.", human_list(missing));
        }
        text
    }

    pub(crate) fn slow_check_hint(&self) -> Option<String> {
        let slow = self
            .services
            .iter()
            .filter(|service| service.first_check_s > FIRST_CHECK_S_MAX && !service.is_global);
        let names =
            Vec::from_iter(slow.map(|service| format!("{} ({} s)", service.name, service.first_check_s)));
        (!names.is_empty()).then(|| {
            format!(
                "After a failover, visitors wait for the first health check of {}. /usr/share/doc/bramble/stacks/README.md \
                 says how to shorten that.",
                human_list(names)
            )
        })
    }
}

impl ServiceReport {
    #[must_use]
    pub fn state(&self) -> ReplicaState {
        self.state.unwrap_or(match self.lacking_s {
            Some(LACKING_S_MIN..) => ReplicaState::Stuck,
            _ if self.running < self.wanted => ReplicaState::Starting,
            _ => ReplicaState::Running,
        })
    }
}

impl ClusterStatus {
    /// The nodes that could run the service, but must download its image first. A node that reports no images does not count.
    #[must_use]
    pub fn nodes_without_image(&self, service: &ServiceReport) -> Vec<&MemberStatus> {
        let lacks_image = |node: &&MemberStatus| {
            let images = node.docker().and_then(|docker| docker.images.as_ref());
            node.swarm_node_id()
                .is_some_and(|id| service.machine_ids.contains(id) && !service.running_on.contains(id))
                && images.is_some_and(|images| !has_image(images, &service.image))
        };
        self.nodes.iter().filter(lacks_image).collect()
    }

    /// Whether `failures` failures can leave no machine that starts the service without a download.
    pub(super) fn lacks_machines(&self, service: &ServiceReport, failures: usize) -> bool {
        service.machines <= failures + self.nodes_without_image(service).len()
    }

    /// The advice for each service that a missing image leaves unprotected. The page omits it: it can name a private registry.
    pub(crate) fn image_lines(&self) -> impl Iterator<Item = String> {
        let services = self.swarm().into_iter().flat_map(|swarm| &swarm.services);
        services
            .filter(|service| self.lacks_machines(service, self.nodes_may_fail()))
            .filter_map(|service| self.image_advice(service))
    }

    /// Says where the service's image is missing, and how to fetch it.
    #[must_use]
    pub fn image_advice(&self, service: &ServiceReport) -> Option<String> {
        let names = Vec::from_iter(self.nodes_without_image(service).iter().map(|node| &node.name));
        (!names.is_empty()).then(|| {
            format!(
                "The image of {} is missing on {}. Run `docker pull {}` there.",
                service.name,
                human_list(names),
                service.image
            )
        })
    }
}

//! Condenses Docker's lists into a [`SwarmView`], and says whether another machine could start a service.
//!
//! The state of a service comes from Swarm's records of its tasks (`fs/crates/swarm/src/tasks.rs`), so all
//! managers agree, also after a restart. Docker's own count of replicas would include the tasks of dead
//! machines. The view travels in each node report, so its lists are bounded.
//!
//! A machine that lacks a service's image must download it before it can take over, so it does not count as a
//! substitute. `status` only advises the download: no node fetches an image unasked, because devices are
//! small.

use std::path::Path;

use bramble_base::human::human_list;
use bramble_swarm::{FilesLocation, SwarmNode, SwarmService, SwarmTask, has_image};

use super::report::{ServiceReport, SwarmView};
use crate::document::{ClusterStatus, MemberStatus};

/// A view has at most so many services: those in the worst states.
const SERVICES_MAX: usize = 512;
const MOUNTS_MAX: usize = 32;
/// A sentence names so many services.
const NAMES_SHOWN: usize = 32;
const ERROR_CHARS_MAX: usize = 300;
/// Swarm sends visitors to a task only after its first health check. A later check than this is a large part
/// of a failover.
const FIRST_CHECK_S_MAX: u64 = 4;

impl SwarmView {
    /// `mount` is the mount point of the filesystem, and `now_s` the time of the wall clock.
    #[must_use]
    pub fn new(
        machines: Vec<SwarmNode>,
        services: &[SwarmService],
        tasks: &[SwarmTask],
        mount: &Path,
        now_s: i64,
    ) -> Self {
        let report = |service: &SwarmService| {
            let replicas = service.replicas(tasks, &machines, now_s);
            let error = replicas.error.replace(char::is_control, " ");
            let mut files: Vec<_> = service
                .files(mount)
                .filter(|files| files.location != FilesLocation::System)
                .collect();

            // Writable mounts outside of Bramble come first, so that the limit does not drop the one that
            // would stay behind.
            files.sort_by_key(|files| !files.is_writable || files.location == FilesLocation::Bramble);
            files.truncate(MOUNTS_MAX);

            let is_movable = service.is_movable(&machines);
            let plain = files
                .iter()
                .filter(|files| is_movable && files.is_writable && files.location == FilesLocation::ByName);
            let plain_volumes = plain.map(|files| files.volume.clone()).collect();

            (replicas.wanted > 0).then(|| ServiceReport {
                name: service.name.clone(),
                stack: service.stack.clone(),
                wanted: replicas.wanted,
                running: replicas.running_on.len(),
                steady: replicas.steady,
                lacking_s: replicas.lacking_s,
                machines: replicas.machine_ids.len(),
                error: error.chars().take(ERROR_CHARS_MAX).collect(),
                state: replicas.state,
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
                plain_volumes,
                is_movable,
                has_ended: replicas.has_ended,
                may_be_job: service.may_finish,
                files,
            })
        };

        let setbacks = services
            .iter()
            .filter_map(|service| service.setback(tasks))
            .take(SERVICES_MAX)
            .collect();
        let mut services: Vec<_> = services.iter().filter_map(report).collect();
        services.sort_by(|a, b| (b.state, &a.name).cmp(&(a.state, &b.name)));
        services.truncate(SERVICES_MAX);
        Self {
            machines,
            services,
            setbacks,
        }
    }

    /// Names the services whose first health check delays a failover.
    pub(crate) fn slow_check_hint(&self) -> Option<String> {
        let slow = self
            .services
            .iter()
            .filter(|service| service.first_check_s > FIRST_CHECK_S_MAX && !service.is_global);
        let names: Vec<_> = slow
            .map(|service| format!("{} ({} s)", service.name, service.first_check_s))
            .collect();
        (!names.is_empty()).then(|| {
            format!(
                "After a failover, visitors wait for the first health check of {}. /usr/share/doc/bramble/stacks/README.md \
                 says how to shorten that.",
                human_list(names)
            )
        })
    }
}

/// Joins the names of services for a sentence.
pub(crate) fn service_names(names: &[&String]) -> String {
    let more = names.len().saturating_sub(NAMES_SHOWN);
    let shown = names.iter().take(NAMES_SHOWN).map(ToString::to_string);
    human_list(shown.chain((more > 0).then(|| format!("{more} more"))))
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

    /// Whether `failures` failures can leave no machine that starts the service with its files, and without a download.
    pub(super) fn lacks_machines(&self, service: &ServiceReport, failures: usize) -> bool {
        let without_image = self.nodes_without_image(service);
        let is_unfit = |machine: &&SwarmNode| {
            let node = self.node_on(machine);
            without_image
                .iter()
                .any(|other| Some(other.id) == node.map(|node| node.id))
                || self.uses_bramble(service) && !node.is_some_and(MemberStatus::has_mount)
        };

        let machines = self.swarm().into_iter().flat_map(|swarm| &swarm.machines);
        let allowed = machines.filter(|machine| service.machine_ids.contains(&machine.id));
        service.machines <= failures + allowed.filter(is_unfit).count()
    }

    /// The advice for each service that a missing image leaves unprotected. The page omits it, because it can
    /// name a private registry.
    pub(crate) fn image_lines(&self) -> impl Iterator<Item = String> {
        let services = self.swarm().into_iter().flat_map(|swarm| &swarm.services);
        services
            .filter(|service| self.lacks_machines(service, self.nodes_may_fail()))
            .filter_map(|service| self.image_advice(service))
    }

    /// Says where the service's image is missing, and how to fetch it.
    #[must_use]
    pub fn image_advice(&self, service: &ServiceReport) -> Option<String> {
        let names: Vec<_> = self
            .nodes_without_image(service)
            .iter()
            .map(|node| &node.name)
            .collect();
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

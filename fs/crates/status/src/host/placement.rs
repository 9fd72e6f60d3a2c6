//! Judges where Swarm's tasks (the containers of its services) run, for two hints in `status`.
//!
//! - A service can reserve memory, and Swarm starts it only on a machine that has so much left. After a
//!   failure, it may fit nowhere.
//! - Swarm does not move a running task to a machine that has returned. So one machine can be crowded while
//!   another is idle.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bramble_base::human::human_list;
use bramble_swarm::SwarmNode;

use super::report::{ServiceReport, SwarmView};
use crate::document::ClusterStatus;

/// A machine is crowded if it runs at least this many tasks more than twice those of another one.
const CROWDING_TASKS: usize = 3;

impl SwarmView {
    /// The service of each running task.
    fn tasks_on<'a>(&'a self, machine: &'a SwarmNode) -> impl Iterator<Item = &'a ServiceReport> {
        self.services.iter().flat_map(|service| {
            service
                .running_on
                .iter()
                .filter(|id| **id == machine.id)
                .map(move |_| service)
        })
    }

    /// Leaves out global services, which have one task on each machine.
    fn movable_tasks_on<'a>(&'a self, machine: &'a SwarmNode) -> impl Iterator<Item = &'a ServiceReport> {
        self.tasks_on(machine).filter(|service| !service.is_global)
    }

    /// The services that stop with their machine, because their reservation fits on no other one.
    ///
    /// This plays through the loss of each machine. Its services move, the largest first, each to the allowed
    /// machine with the most unreserved memory.
    pub(super) fn without_memory(&self) -> BTreeSet<&String> {
        let unreserved: BTreeMap<_, _> = self
            .machines
            .iter()
            .map(|machine| {
                let reserved = self.tasks_on(machine).map(|service| service.reserved_bytes);
                (
                    &machine.id,
                    reserved.fold(machine.memory_bytes, u64::saturating_sub),
                )
            })
            .collect();

        let mut names = BTreeSet::new();
        for lost in &self.machines {
            let mut unreserved = unreserved.clone();
            unreserved.remove(&lost.id);
            let mut moving: Vec<_> = self.movable_tasks_on(lost).collect();

            // A service with a task on another machine stays alive. For the others, one moved task is enough.
            moving.retain(|service| service.running_on.iter().all(|id| *id == lost.id));
            moving.dedup_by_key(|service| &service.name);
            moving.sort_by_key(|service| Reverse(service.reserved_bytes));

            for service in moving {
                let candidates = unreserved
                    .iter_mut()
                    .filter(|(id, _)| service.machine_ids.contains(id));
                match candidates.map(|(_, bytes)| bytes).max() {
                    Some(bytes) if *bytes >= service.reserved_bytes => *bytes -= service.reserved_bytes,
                    Some(_) => names.extend([&service.name]),
                    // No other machine is allowed at all. `lacks_machines` reports that.
                    None => {}
                }
            }
        }
        names
    }
}

impl ClusterStatus {
    pub(super) fn placement_lines(&self) -> Vec<String> {
        let Some(swarm) = self.swarm() else {
            return Vec::new();
        };
        let names: Vec<_> = swarm.without_memory().into_iter().collect();
        let memory = (!names.is_empty()).then(|| {
            format!(
                "No other machine has the memory for {}. Lower the `reservations` in your stacks.",
                human_list(names)
            )
        });
        memory.into_iter().chain(self.crowding_line(swarm)).collect()
    }

    /// Proposes a service that could safely move from the most crowded machine to the idlest. This is a hint
    /// and no finding, because each reboot leaves its machine empty.
    fn crowding_line(&self, swarm: &SwarmView) -> Option<String> {
        let tasks = |machine: &&SwarmNode| swarm.movable_tasks_on(machine).count();
        let active = || swarm.machines.iter().filter(|machine| machine.takes_tasks());
        let crowded = active().max_by_key(tasks)?;
        let idle = active().min_by_key(tasks)?;
        let most = tasks(&crowded);
        let least = tasks(&idle);
        if most < 2 * least + CROWDING_TASKS {
            return None;
        }

        let service = swarm.movable_tasks_on(crowded).find(|service| {
            service.machine_ids.contains(&idle.id)
                && !service.running_on.contains(&idle.id)
                && self.nodes_without_image(service).is_empty()
                && !self.has_local_files(service)
        })?;
        let [crowded, idle] = [crowded, idle].map(|machine| self.name_of(machine));
        Some(format!(
            "{crowded} runs {most} tasks, and {idle} runs {least}. `docker service update --force {}` restarts that service where \
             there is room.",
            service.name
        ))
    }
}

//! Judges where Swarm's tasks run: whether they would fit on the other machines, and how they are spread.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bramble_base::human::human_list;
use bramble_swarm::SwarmNode;

use super::report::{ServiceReport, SwarmView};
use crate::document::ClusterStatus;

/// A machine is crowded if it runs this many tasks more than twice those of another one.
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

    fn movable_tasks_on<'a>(&'a self, machine: &'a SwarmNode) -> impl Iterator<Item = &'a ServiceReport> {
        self.tasks_on(machine).filter(|service| !service.is_global)
    }

    /// The services that stop with their machine, because their reservation fits on no other one.
    pub(super) fn without_memory(&self) -> BTreeSet<&String> {
        let unreserved = BTreeMap::from_iter(self.machines.iter().map(|machine| {
            let reserved = self.tasks_on(machine).map(|service| service.reserved_bytes);
            (
                &machine.id,
                reserved.fold(machine.memory_bytes, u64::saturating_sub),
            )
        }));
        let mut names = BTreeSet::new();
        for lost in &self.machines {
            let mut unreserved = unreserved.clone();
            unreserved.remove(&lost.id);
            let mut moving = Vec::from_iter(self.movable_tasks_on(lost));
            // One replica keeps a service alive.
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
        let names = Vec::from_iter(swarm.without_memory());
        let memory = (!names.is_empty()).then(|| {
            format!(
                "No other machine has the memory for {}. Lower the `reservations` in your stacks.",
                human_list(names)
            )
        });
        memory.into_iter().chain(self.crowding_line(swarm)).collect()
    }

    /// This is no finding, because each reboot leaves its machine empty.
    fn crowding_line(&self, swarm: &SwarmView) -> Option<String> {
        let tasks = |machine: &&SwarmNode| swarm.movable_tasks_on(machine).count();
        let active = || swarm.machines.iter().filter(|machine| machine.takes_tasks());
        let (crowded, idle) = (active().max_by_key(tasks)?, active().min_by_key(tasks)?);
        let (most, least) = (tasks(&crowded), tasks(&idle));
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

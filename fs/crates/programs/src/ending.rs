//! Decides which processes end with the mount.
//!
//! Another node may run their successors, and a living process could reach the new mount through an absolute path.

use std::collections::BTreeSet;

use crate::owner::Supervised;
use crate::processes::{Hold, SeenProcess};

/// The beginnings of the names of processes that the machine needs, or that others depend on.
const PROTECTED_NAMES: [&str; 12] = [
    "systemd",
    "sshd",
    "dropbear",
    "dockerd",
    "containerd",
    "conmon",
    "podman",
    "runc",
    "crun",
    "kubelet",
    "k3s",
    "bramble",
];
/// Without a session of systemd, a login stays in the service of these programs.
const LOGIN_NAMES: [&str; 3] = ["sshd", "dropbear", "login"];

pub(crate) struct EndingRules<'a> {
    /// Whether programs outside of containers may end.
    pub(crate) includes_machine: bool,
    /// Services such as cron, whose processes have nothing to do with each other.
    pub(crate) loose_services: &'a BTreeSet<Supervised>,
}

#[derive(Debug, Default)]
pub(crate) struct Victims<'p> {
    /// These end with all their processes.
    pub(crate) programs: BTreeSet<&'p Supervised>,
    /// These end by themselves.
    pub(crate) processes: Vec<&'p SeenProcess>,
}

fn has_name(process: &SeenProcess, names: &[&str]) -> bool {
    // In a container, such a name belongs to a program like any other.
    !matches!(process.owner, Some(Supervised::Container(_)))
        && names.iter().any(|name| process.stat.name.starts_with(name))
}

pub(crate) fn is_protected(process: &SeenProcess) -> bool {
    process.stat.key.id == 1 || has_name(process, &PROTECTED_NAMES)
}

impl EndingRules<'_> {
    pub(crate) fn choose<'p>(&self, all: &'p [SeenProcess]) -> Victims<'p> {
        let mut victims = Victims::default();
        for process in all.iter().filter(|process| !is_protected(process)) {
            let Some(hold) = process.hold else { continue };
            let mut fellows = all.iter().filter(|other| other.owner == process.owner);
            let ends_from = match &process.owner {
                Some(container @ Supervised::Container(_)) => {
                    victims.programs.insert(container);
                    continue;
                }
                _ if !self.includes_machine => continue,
                None => Hold::Lock,
                Some(_) if fellows.clone().any(|other| has_name(other, &LOGIN_NAMES)) => Hold::Lock,
                Some(service) if self.loose_services.contains(service) || fellows.any(is_protected) => {
                    Hold::Writer
                }
                Some(service) => {
                    victims.programs.insert(service);
                    continue;
                }
            };
            if hold >= ends_from {
                add_with_descendants(&mut victims.processes, process, all);
            }
        }
        victims
    }
}

/// The children of a lock's holder work under its lock, also if they have closed its descriptor (`flock --close`).
fn add_with_descendants<'p>(
    chosen: &mut Vec<&'p SeenProcess>,
    first: &'p SeenProcess,
    all: &'p [SeenProcess],
) {
    let mut next = vec![first];
    while let Some(process) = next.pop() {
        let key = process.stat.key;
        if is_protected(process) || chosen.iter().any(|known| known.stat.key == key) {
            continue;
        }
        chosen.push(process);
        if first.hold == Some(Hold::Lock) {
            next.extend(all.iter().filter(|other| other.stat.parent_id == key.id));
        }
    }
}

#[cfg(test)]
mod tests;

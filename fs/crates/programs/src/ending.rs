//! Decides which processes outside of containers could write beside a successor.
//!
//! Another node may run their successors, and a living process could reach the new mount through an absolute path.

use std::collections::BTreeSet;

use crate::owner::Supervised;
use crate::processes::{Hold, SeenProcess};

/// The beginnings of the names of executables that the machine needs, or that others depend on.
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

pub(crate) fn is_protected(process: &SeenProcess) -> bool {
    // In a container, such a name belongs to a program like any other.
    let has_name = PROTECTED_NAMES
        .iter()
        .any(|name| process.executable.starts_with(name));
    process.stat.key.id == 1 || has_name && !process.is_in_container()
}

/// Whether a service carries more than its own program.
pub(crate) fn hosts_others(service: &Supervised, all: &[SeenProcess]) -> bool {
    let mut members = all
        .iter()
        .filter(|process| process.owner.as_ref() == Some(service));
    members.any(is_protected)
}

/// A program that must end at once.
#[derive(Debug)]
pub(crate) struct Rival<'p> {
    /// `None` unless the program is a whole service.
    pub(crate) service: Option<&'p Supervised>,
    /// The first one has started the others.
    pub(crate) processes: Vec<&'p SeenProcess>,
}

/// `all` has the oldest process first.
pub(crate) fn rivals<'p>(all: &'p [SeenProcess], whole_services: &BTreeSet<&Supervised>) -> Vec<Rival<'p>> {
    let mut rivals = Vec::<Rival<'_>>::new();
    for process in all
        .iter()
        .filter(|process| process.is_rival && !process.is_in_container() && !is_protected(process))
    {
        let mut chosen = rivals.iter().flat_map(|rival| &rival.processes);
        if chosen.any(|known| known.stat.key == process.stat.key) {
            continue;
        }
        let service = process
            .owner
            .as_ref()
            .filter(|owner| whole_services.contains(owner));
        let processes = match service {
            Some(_) => all.iter().filter(|other| other.owner == process.owner).collect(),
            None => family(process, all),
        };
        rivals.push(Rival { service, processes });
    }
    rivals
}

/// The processes of one program: a server with the workers that it has forked.
fn family<'p>(member: &'p SeenProcess, all: &'p [SeenProcess]) -> Vec<&'p SeenProcess> {
    let is_part = |child: &SeenProcess, parent: &SeenProcess| {
        let (child, parent) = (&child.stat, &parent.stat);
        // The shell of a person gives each of its jobs a group.
        child.is_fork && (child.group_id == parent.group_id || child.session_id != parent.session_id)
    };
    let parent_of = |child: &&'p SeenProcess| {
        let parent = all
            .iter()
            .find(|other| other.stat.key.id == child.stat.parent_id)?;
        (is_part(child, parent) && parent.owner == child.owner && !is_protected(parent)).then_some(parent)
    };
    let ancestors = std::iter::successors(Some(member), parent_of).take(all.len());
    let mut family = Vec::from_iter(ancestors.last());
    let mut next = 0;
    while let Some(&parent) = family.get(next).filter(|_| next < all.len()) {
        let children = all
            .iter()
            .filter(|child| child.stat.parent_id == parent.stat.key.id && !is_protected(child));
        // All children of a lock's holder work under its lock, also if they have closed it (`flock --close`).
        family.extend(
            children
                .filter(|child| member.hold == Some(Hold::Lock) || child.is_rival || is_part(child, parent)),
        );
        next += 1;
    }
    family
}

#[cfg(test)]
mod tests;

//! Kills the processes outside of containers that could write beside a successor.
//!
//! Another node may run their successors, and a living process could reach the new mount through an absolute path.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::process_scan::ProcessScan;
use crate::processes::{Hold, SeenProcess};
use crate::record::KilledProcess;
use crate::supervised::Supervised;

/// A process can fork between the scan and the signal, and needs a moment to end.
const ENDING_ROUNDS_MAX: u32 = 50;
const ENDING_INTERVAL: Duration = Duration::from_millis(20);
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
    // In a container, such a name belongs to a process like any other.
    let has_name = PROTECTED_NAMES
        .iter()
        .any(|name| process.executable.starts_with(name));
    process.stat.key.id == 1 || has_name && !process.is_in_container()
}

/// Whether a service carries more than its own application.
pub(crate) fn hosts_others(service: &Supervised, all: &[SeenProcess]) -> bool {
    let mut members = all
        .iter()
        .filter(|process| process.unit.as_ref() == Some(service));
    members.any(is_protected)
}

/// An application that must end at once.
#[derive(Debug)]
pub(crate) struct StaleWriter<'p> {
    /// `None` unless the application is a whole service.
    pub(crate) service: Option<&'p Supervised>,
    /// The first one has started the others.
    pub(crate) processes: Vec<&'p SeenProcess>,
}

impl StaleWriter<'_> {
    pub(crate) fn name(&self) -> String {
        match self.service {
            Some(unit) => unit.key().to_owned(),
            None => self.processes[0].describe(),
        }
    }
}

/// `all` has the oldest process first.
pub(crate) fn stale_writers<'p>(
    all: &'p [SeenProcess],
    whole_services: &BTreeSet<&Supervised>,
) -> Vec<StaleWriter<'p>> {
    let mut stale_writers = Vec::<StaleWriter<'_>>::new();
    for process in all
        .iter()
        .filter(|process| process.is_stale_writer && !process.is_in_container() && !is_protected(process))
    {
        let mut chosen = stale_writers.iter().flat_map(|writer| &writer.processes);
        if chosen.any(|known| known.stat.key == process.stat.key) {
            continue;
        }
        let service = process.unit.as_ref().filter(|unit| whole_services.contains(unit));
        let processes = match service {
            Some(_) => all.iter().filter(|other| other.unit == process.unit).collect(),
            None => family(process, all),
        };
        stale_writers.push(StaleWriter { service, processes });
    }
    stale_writers
}

/// The processes of one application: a server with the workers that it has forked.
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
        (is_part(child, parent) && parent.unit == child.unit && !is_protected(parent)).then_some(parent)
    };
    let ancestors = std::iter::successors(Some(member), parent_of).take(all.len());
    let mut family = Vec::from_iter(ancestors.last());
    let mut next = 0;
    while let Some(&parent) = family.get(next).filter(|_| next < all.len()) {
        let children = all
            .iter()
            .filter(|child| child.stat.parent_id == parent.stat.key.id && !is_protected(child));
        // All children of a lock's holder work under its lock, also if they have closed it (`flock --close`).
        family.extend(children.filter(|child| {
            member.hold == Some(Hold::Lock) || child.is_stale_writer || is_part(child, parent)
        }));
        next += 1;
    }
    family
}

impl ProcessScan<'_> {
    pub(crate) async fn stale_writers_among<'p>(&self, all: &'p [SeenProcess]) -> Vec<StaleWriter<'p>> {
        let whole = self
            .whole_services(all.iter().filter(|process| process.is_stale_writer))
            .await;
        let whole = whole.into_keys().filter(|service| !hosts_others(service, all));
        stale_writers(all, &whole.collect())
    }

    /// Kills the applications outside of containers that could write beside a successor. Returns the other processes.
    pub(crate) async fn kill_stale_writers(&self) -> Vec<SeenProcess> {
        for round in (0..ENDING_ROUNDS_MAX).take_while(|_| self.rescue.settings.includes_machine) {
            let all = self.read_processes().await;
            let stale_writers = self.stale_writers_among(&all).await;
            // A later round finds only the rest of these applications.
            for writer in stale_writers.iter().filter(|_| round == 0) {
                let first = writer.processes[0];
                let name = writer.name();
                self.note_end(&name, writer.service, "killing");
                let newest_start_ticks = all.last().map_or(0, |newest| newest.stat.key.start_ticks);
                let killed = writer.service.is_none().then(|| {
                    (
                        first.stat.key.command_sum(),
                        KilledProcess {
                            name,
                            newest_start_ticks,
                        },
                    )
                });
                self.rescue.change_record(|record| record.killed.extend(killed));
            }
            let doomed = Vec::from_iter(stale_writers.into_iter().flat_map(|writer| writer.processes));
            if doomed.is_empty() || !self.kill(&doomed).await {
                return all;
            }
            tokio::time::sleep(ENDING_INTERVAL).await;
        }
        self.read_processes().await
    }
}

#[cfg(test)]
mod tests;

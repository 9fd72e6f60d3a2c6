//! Kills the stale writers outside of containers. This is step 1 of the rescue.
//!
//! **Problem.** A *stale writer* had a file open for writing, or a lock, on a mount that has ended. Another
//! node may already run its successor. Its old descriptors fail, but it could reach the new mount through an
//! absolute path, and write beside that successor.
//!
//! **Method.** Each stale writer gets SIGKILL before the daemon mounts again. The later scans, and those
//! after a restore, do the same. Killing the one process is not enough, because a server would replace a lost
//! worker. So the whole application ends:
//!
//! - A service of systemd that is one application ends with all its processes.
//! - Elsewhere, as in a login or under cron, the writer ends with its [`family`].
//!
//! The processes that the machine needs are never killed ([`is_protected`]). `containers.rs` deals with the
//! writers in containers.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::process_scan::ProcessScan;
use crate::processes::{Hold, SeenProcess};
use crate::record::KilledProcess;
use crate::supervised::Supervised;

/// Killing takes several rounds, because a process can fork between the scan and the signal, and needs a
/// moment to end.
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

/// Whether the daemon must never kill or restart this process.
pub(crate) fn is_protected(process: &SeenProcess) -> bool {
    // In a container, such a name belongs to a process like any other.
    let has_name = PROTECTED_NAMES
        .iter()
        .any(|name| process.executable.starts_with(name));
    process.stat.key.id == 1 || has_name && !process.is_in_container()
}

/// Whether a service has a protected process, so that ending it would end more than its own application.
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

/// Groups the stale writers outside of containers into applications. `all` has the oldest process first. Only
/// the `whole_services` end as a unit.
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

/// The processes of the application to which `member` belongs, such as a server with the workers that it has
/// forked. The topmost comes first.
fn family<'p>(member: &'p SeenProcess, all: &'p [SeenProcess]) -> Vec<&'p SeenProcess> {
    let is_part = |child: &SeenProcess, parent: &SeenProcess| {
        let child = &child.stat;
        let parent = &parent.stat;

        // A fork that has its own process group within its parent's session is a job of a person's shell, and
        // no part of that shell.
        child.is_fork && (child.group_id == parent.group_id || child.session_id != parent.session_id)
    };
    let parent_of = |child: &&'p SeenProcess| {
        let parent = all
            .iter()
            .find(|other| other.stat.key.id == child.stat.parent_id)?;
        (is_part(child, parent) && parent.unit == child.unit && !is_protected(parent)).then_some(parent)
    };

    // Go up to the topmost process of the application. The bounds by `all.len()` end a circle, which reused
    // ids could form during a scan.
    let ancestors = std::iter::successors(Some(member), parent_of).take(all.len());
    let mut family: Vec<&'p SeenProcess> = ancestors.last().into_iter().collect();

    // Then go down, and add the children of each process.
    let mut next = 0;
    while next < all.len()
        && let Some(&parent) = family.get(next)
    {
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
    /// Like [`stale_writers`], after asking systemd which services are whole applications.
    pub(crate) async fn stale_writers_among<'p>(&self, all: &'p [SeenProcess]) -> Vec<StaleWriter<'p>> {
        let whole = self
            .whole_services(all.iter().filter(|process| process.is_stale_writer))
            .await;
        let whole = whole.into_keys().filter(|service| !hosts_others(service, all));
        stale_writers(all, &whole.collect())
    }

    /// Kills the stale writers outside of containers, unless the daemon may only touch containers. Returns
    /// the processes of the last scan.
    pub(crate) async fn kill_stale_writers(&self) -> Vec<SeenProcess> {
        if !self.rescue.settings.includes_machine {
            return self.read_processes().await;
        }

        for round in 0..ENDING_ROUNDS_MAX {
            let all = self.read_processes().await;
            let stale_writers = self.stale_writers_among(&all).await;
            // A later round finds only the rest of the same applications.
            if round == 0 {
                for writer in &stale_writers {
                    self.note_kill(writer, &all);
                }
            }

            let doomed: Vec<&SeenProcess> = stale_writers
                .into_iter()
                .flat_map(|writer| writer.processes)
                .collect();
            if doomed.is_empty() || !self.kill(&doomed).await {
                return all;
            }
            tokio::time::sleep(ENDING_INTERVAL).await;
        }
        self.read_processes().await
    }

    /// Records an application before it is killed. A service becomes a casualty, which the daemon may start
    /// again. Any other application is only reported, until its command line runs again.
    fn note_kill(&self, writer: &StaleWriter<'_>, all: &[SeenProcess]) {
        let name = writer.name();
        self.note_end(&name, writer.service, "killing");

        if writer.service.is_none() {
            let command_sum = writer.processes[0].stat.key.command_sum();
            let killed = KilledProcess {
                name,
                newest_start_ticks: all.last().map_or(0, |newest| newest.stat.key.start_ticks),
            };
            self.rescue
                .change_record(|record| _ = record.killed.insert(command_sum, killed));
        }
    }
}

#[cfg(test)]
mod tests;

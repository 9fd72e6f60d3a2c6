//! Predicts what a restore will do to the applications of this machine, and changes nothing. Each node
//! answers this for the plan that the administrator sees before a restore.
//!
//! **Problem.** The plan must name each application that will get a signal, and Docker knows only the mounts
//! of its own containers. A restore also has a side effect: the kernel drops each mount that lies on a
//! replaced directory. If that mount made a part of the tree read-only or hid it, its sandbox would gain
//! access.
//!
//! **Method.** The forecast pretends that the files below the planned paths are replaced already
//! ([`PlannedFates`]). It then scans the processes, and asks the same functions that decide after a real
//! restore ([`crate::replaced`]). So the plan and the restore follow the same rules. The mount tables show
//! which mounts lie on those paths.
//!
//! A *copy* is an entry of a mount table that shows a part of the tree, such as a bind mount.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bramble_base::mount::mount_table::{self, MountEntry};
use raftstore::clock::Moment;
use serde::{Deserialize, Serialize};

use crate::containers::{LostContainer, MountLoss};
use crate::copies::{MountCopy, copies_of, shown_directory};
use crate::ending::is_protected;
use crate::process_scan::ProcessScan;
use crate::processes::{ProcessKey, SeenProcess, distinct_views, held_files};
use crate::record::RecordedMount;
use crate::repair::restartable_service;
use crate::replaced::{FileFate, FileFates};
use crate::rescue::ApplicationRescue;
use crate::supervised::Supervised;

/// What a restore does to one application.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreEffect {
    Restart,
    /// It is killed, and nothing starts it again.
    End,
    /// It goes on with the old files.
    Keep,
}

/// A mount that a restore will take from an application.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LostMount {
    #[serde(rename = "program")]
    pub application: String,
    /// Its mount point, from the tree's root.
    pub path: String,
}

/// The prediction for one machine.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RestoreForecast {
    /// By the name of a container, of a service of systemd, or of a process.
    #[serde(rename = "programs")]
    pub applications: BTreeMap<String, RestoreEffect>,
    pub lost_mounts: BTreeSet<LostMount>,
}

/// The paths that the restore will replace, from the tree's root.
#[derive(Clone)]
struct ReplacedPaths(Vec<PathBuf>);

impl ReplacedPaths {
    /// Whether `path` is one of them, or lies below one.
    fn cover(&self, path: &Path) -> bool {
        self.0.iter().any(|top| path.starts_with(top))
    }

    fn are_shown_by(&self, copy: &MountCopy<'_>) -> bool {
        self.cover(&shown_directory(&copy.entry))
    }
}

/// Answers as the metadata will after the restore.
struct PlannedFates {
    present: Arc<dyn FileFates>,
    replaced: ReplacedPaths,
    /// The files that applications have opened by one of these paths. The metadata cannot tell them, because
    /// the inode of a file does not name its directory.
    opened: BTreeSet<u64>,
}

impl FileFates for PlannedFates {
    fn of_inode(&self, inode: u64) -> FileFate {
        if self.opened.contains(&inode) || self.replaced.0.iter().any(|path| self.lies_in(inode, path)) {
            FileFate::Replaced
        } else {
            FileFate::Present
        }
    }

    fn restored_at(&self, path: &Path) -> Option<Moment> {
        self.present.restored_at(path)
    }

    fn path_of_volume(&self, name: &str) -> Option<PathBuf> {
        self.present.path_of_volume(name)
    }

    fn lies_in(&self, inode: u64, path: &Path) -> bool {
        self.present.lies_in(inode, path)
    }
}

/// The inodes that processes have open or mapped below the replaced paths.
fn opened_below(all: &[SeenProcess], device: u64, replaced: &ReplacedPaths) -> BTreeSet<u64> {
    let mut opened = BTreeSet::new();
    for process in all.iter().filter(|process| process.hold.is_some()) {
        // The copy with the longest matching mount point translates a process's path into one of the tree.
        let mut copies = copies_of(&process.view.table, &[device]);
        copies.sort_by_key(|copy| copy.entry.escaped_point.len());
        for (inode, link) in held_files(process.stat.key, device) {
            let path = copies.iter().rev().find_map(|copy| copy.tree_path(&link));
            if path.is_some_and(|path| replaced.cover(&path)) {
                opened.insert(inode);
            }
        }
    }
    opened
}

/// The mounts of a table that the kernel will drop, each with whether its loss would give the application
/// access.
fn dropped_mounts(table: &str, device: u64, replaced: &ReplacedPaths) -> BTreeMap<PathBuf, bool> {
    let copies = copies_of(table, &[device]);
    let mut dropped = BTreeMap::new();

    // A copy that itself shows a replaced directory keeps the old one, with the mounts in it. So it drops
    // none.
    for outer in copies.iter().filter(|copy| !replaced.are_shown_by(copy)) {
        // The loss of an inner mount gives no access if it only shows what the outer one has at that path,
        // hides nothing, and has no restriction beyond those of the outer one.
        let is_harmless = |inner: &MountEntry<'_>, path: &Path| {
            let copy = copies.iter().find(|copy| copy.entry.id == inner.id);
            copy.is_some_and(|copy| {
                shown_directory(inner) == path
                    && copy.inner.is_empty()
                    && outer.restrictions().contains(copy.restrictions())
            })
        };
        for inner in &outer.inner {
            if let Some(path) = outer.tree_path(inner.point().as_ref())
                && replaced.cover(&path)
            {
                let gives_access = !is_harmless(inner, &path);
                *dropped.entry(path).or_default() |= gives_access;
            }
        }
    }
    dropped
}

/// The mount tables with a bind mount of a replaced path that the machine lacks, as from a service's
/// `BindPaths=`.
fn views_with_own_copy(all: &[SeenProcess], device: u64, replaced: &ReplacedPaths) -> BTreeSet<ProcessKey> {
    let mut machine_points = BTreeSet::new();
    let mut found = BTreeSet::new();
    for view in distinct_views(all.iter()) {
        for copy in copies_of(&view.table, &[device]) {
            if view.is_of_machine {
                machine_points.insert(copy.entry.escaped_point);
                continue;
            }

            // The kernel drops a mount whose mount point lies in the tree, so the pass after the restore will
            // not find it.
            let is_dropped = copy
                .parent
                .is_some_and(|parent| parent.device == copy.entry.device);
            if replaced.are_shown_by(&copy)
                && !is_dropped
                && !machine_points.contains(copy.entry.escaped_point)
            {
                found.insert(view.process);
            }
        }
    }
    found
}

/// The directories for which the sandbox with `table` will lose a rule of its own.
///
/// `renewed` are the machine's bind mounts of replaced directories, which the daemon will mount anew. The
/// kernel passes each new mount on without the sandbox's rule. The daemon only makes it read-only if the
/// mount around it is ([`crate::access`]).
fn lifted_rules(table: &str, device: u64, renewed: &[MountCopy<'_>]) -> BTreeSet<PathBuf> {
    let copies = copies_of(table, &[device]);
    let mut lifted = BTreeSet::new();
    for original in renewed {
        let point = PathBuf::from(original.entry.point());
        let stacked: Vec<MountEntry<'_>> = mount_table::mounted_on(table, &point).collect();
        // Only a sandbox that has this mount from the machine will get the new one.
        if !stacked
            .iter()
            .any(|mount| mount.device == original.entry.device && mount.is_slave())
        {
            continue;
        }

        let has_rule = match copies
            .iter()
            .find(|copy| copy.entry.escaped_point == original.entry.escaped_point)
        {
            Some(copy) => {
                let stays_read_only = original.entry.has_option("ro")
                    || copy.parent.is_some_and(|parent| parent.has_option("ro"));
                copy.inner.len() > original.inner.len() || copy.entry.has_option("ro") && !stays_read_only
            }

            // The sandbox hides the mount. A cover on this very point will be lost, while one further up
            // stays.
            None => stacked
                .last()
                .is_some_and(|top| top.device != original.entry.device),
        };
        if has_rule {
            lifted.insert(shown_directory(&original.entry));
        }
    }
    lifted
}

/// Makes the forecasts of one daemon.
pub struct RestoreForecaster {
    rescue: Arc<ApplicationRescue>,
    fates: Arc<dyn FileFates>,
}

impl RestoreForecaster {
    #[must_use]
    pub fn new(rescue: Arc<ApplicationRescue>, fates: Arc<dyn FileFates>) -> Self {
        Self { rescue, fates }
    }

    /// Predicts the effects of replacing `paths`, which are relative to the mount point.
    pub async fn forecast(&self, paths: &[String]) -> RestoreForecast {
        let Some(mut mount) = self.rescue.device_on_mount_point().and_then(RecordedMount::of) else {
            return RestoreForecast::default();
        };

        // As in the pass after a real restore, the writers in a login are spared.
        mount.may_have_successors = false;
        let device = mount.device;
        let replaced = ReplacedPaths(paths.iter().map(|path| Path::new("/").join(path)).collect());

        // The first scan finds all holders of the mount, to learn which of their files lie below the paths.
        // The second one counts only the files that will be replaced.
        let mut scan = ProcessScan::new(&self.rescue, vec![mount]);
        let holders = scan.read_processes().await;
        let wanted = replaced.clone();
        let opened = tokio::task::spawn_blocking(move || opened_below(&holders, device, &wanted)).await;
        scan.fates = Some(Arc::new(PlannedFates {
            present: Arc::clone(&self.fates),
            replaced: replaced.clone(),
            opened: opened.unwrap_or_default(),
        }));

        let all = scan.read_processes().await;
        let mut forecast = RestoreForecast::default();
        let with_own_copy = views_with_own_copy(&all, device, &replaced);
        forecast
            .add_machine_applications(&scan, &all, &with_own_copy)
            .await;

        let has_copy = |process: &SeenProcess| !copies_of(&process.view.table, &[device]).is_empty();
        let containers = scan.containers(&all, has_copy).await;
        for container in &containers {
            forecast.add_container(&scan, container, device, &replaced).await;
        }
        forecast.add_lost_mounts(&all, &containers, device, &replaced);
        forecast
    }
}

impl RestoreForecast {
    /// Adds the services and the processes outside of containers.
    async fn add_machine_applications(
        &mut self,
        scan: &ProcessScan<'_>,
        all: &[SeenProcess],
        with_own_copy: &BTreeSet<ProcessKey>,
    ) {
        let is_stuck = |process: &&SeenProcess| {
            (process.hold.is_some() || with_own_copy.contains(&process.view.process))
                && !process.is_in_container()
                && !is_protected(process)
        };
        let mut stuck: Vec<&SeenProcess> = all.iter().filter(is_stuck).collect();
        let whole = scan.whole_services(stuck.iter().copied()).await;

        // The writers will be killed, and only a service comes back.
        if scan.rescue.settings.includes_machine {
            for writer in scan.stale_writers_among(all).await {
                let effect = match restartable_service(writer.processes[0], &whole, all) {
                    Some(_) => RestoreEffect::Restart,
                    None => RestoreEffect::End,
                };
                self.applications.insert(writer.name(), effect);
                stuck.retain(|process| {
                    writer
                        .processes
                        .iter()
                        .all(|own| own.stat.key != process.stat.key)
                });
            }
        }

        // The other holders restart with their services, or keep the old files.
        for process in stuck {
            match restartable_service(process, &whole, all) {
                Some(service) => self
                    .applications
                    .insert(service.key().into(), RestoreEffect::Restart),
                None => self.applications.insert(process.describe(), RestoreEffect::Keep),
            };
        }
    }

    async fn add_container(
        &mut self,
        scan: &ProcessScan<'_>,
        container: &LostContainer<'_>,
        device: u64,
        replaced: &ReplacedPaths,
    ) {
        let tree = (scan.rescue.settings.mount_point.as_path(), device);
        let loss = container.mount_loss(tree, |path| replaced.cover(path));
        if loss.is_some() || container.members.iter().any(|member| member.hold.is_some()) {
            let is_confined = loss == Some(MountLoss::Source);
            let effect = scan.effect_of_restore(container, is_confined).await;
            self.applications.insert(container.name(), effect);
        }
    }

    /// Adds the mounts that applications will lose. An application that restarts gets its mounts again, so
    /// its loss is listed only if it would gain access until then.
    fn add_lost_mounts(
        &mut self,
        all: &[SeenProcess],
        containers: &[LostContainer<'_>],
        device: u64,
        replaced: &ReplacedPaths,
    ) {
        let views = distinct_views(all.iter());
        let machine = views.first().filter(|view| view.is_of_machine);
        let mut renewed = machine
            .map(|view| copies_of(&view.table, &[device]))
            .unwrap_or_default();
        renewed.retain(|copy| replaced.are_shown_by(copy));

        let mut of_machine = BTreeSet::new();
        for view in &views {
            let Some(first) = all.iter().find(|process| process.stat.key == view.process) else {
                continue;
            };
            let container = containers
                .iter()
                .find(|container| first.unit.as_ref() == Some(container.unit));
            let application = match (container, &first.unit) {
                _ if view.is_of_machine => "the machine".into(),
                (Some(container), _) => container.name(),
                (None, Some(Supervised::Service(unit))) => unit.clone(),
                (None, _) => first.describe(),
            };
            let restarts = self.applications.get(&application) == Some(&RestoreEffect::Restart);

            let mut dropped = dropped_mounts(&view.table, device, replaced);
            dropped.extend(
                lifted_rules(&view.table, device, &renewed)
                    .into_iter()
                    .map(|path| (path, true)),
            );
            for (path, gives_access) in dropped {
                // The kernel passes the machine's mounts on to most services. Such a mount is listed once,
                // for the machine.
                if of_machine.contains(&path) || restarts && !gives_access {
                    continue;
                }
                self.lost_mounts.insert(LostMount {
                    application: application.clone(),
                    path: path.to_string_lossy().into(),
                });
                if view.is_of_machine {
                    of_machine.insert(path);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sandboxs_own_rule_on_a_bind_mount_of_the_machine_is_lifted() {
        let table = |root, bind, rest| {
            format!(
                "1 0 8:1 / / {root} master:1 - ext4 sda rw\n2 1 0:42 /www /srv/www {bind} master:2 - fuse.bramble bramble rw\n{rest}"
            )
        };
        let device = rustix::fs::makedev(0, 42);
        let machine = table("rw", "rw", "");
        for (sandbox, is_lifted) in [
            (table("rw", "rw,nosuid", ""), false),
            (table("ro", "ro", ""), false),
            (table("rw", "rw", "3 1 0:9 / /srv ro - tmpfs tmpfs rw"), false),
            (table("rw", "ro", ""), true),
            (table("rw", "rw", "3 2 0:9 / /srv/www ro - tmpfs tmpfs rw"), true),
            (
                table("rw", "rw", "3 2 0:9 / /srv/www/keys ro - tmpfs tmpfs rw"),
                true,
            ),
        ] {
            let lifted = lifted_rules(&sandbox, device, &copies_of(&machine, &[device]));
            assert_eq!(lifted.contains(Path::new("/www")), is_lifted, "{sandbox}");
        }
    }

    #[test]
    fn a_mount_on_a_replaced_directory_is_dropped_unless_its_copy_is_replaced_too() {
        let tree = |id, parent_id, root, point, access| {
            format!("{id} {parent_id} 0:42 {root} {point} {access} - fuse.bramble bramble rw\n")
        };
        let cover = |point| format!("3 2 0:9 / {point} rw - tmpfs tmpfs rw\n");
        for (outer, inner, dropped) in [
            (
                ("/", "rw"),
                tree(3, 2, "/site/db", "/a/site/db", "ro"),
                "/site/db gives access",
            ),
            (
                ("/", "rw"),
                cover("/a/site/db/keys"),
                "/site/db/keys gives access",
            ),
            (
                ("/site", "rw"),
                tree(3, 2, "/other", "/a/db", "rw"),
                "/site/db gives access",
            ),
            (("/site", "ro"), tree(3, 2, "/site/db", "/a/db", "rw"), "/site/db"),
            (("/site", "rw"), cover("/a/dbs"), ""),
            (("/site/db", "rw"), cover("/a/keys"), ""),
        ] {
            let (root, access) = outer;
            let table = format!(
                "1 0 0:7 / / rw - overlay o rw\n{}{inner}",
                tree(2, 1, root, "/a", access)
            );
            let replaced = ReplacedPaths(vec!["/site/db".into()]);

            let mut found = String::new();
            for (path, gives_access) in dropped_mounts(&table, rustix::fs::makedev(0, 42), &replaced) {
                found += path.to_str().unwrap();
                if gives_access {
                    found += " gives access";
                }
            }
            assert_eq!(found, dropped, "{table}");
        }
    }
}

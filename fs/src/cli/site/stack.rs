//! Decides which volumes and directories go back with a *stack*: a stack of Docker Swarm, or a project of
//! Compose. `Site` calls these functions with the mounts that all machines report. They change nothing, and
//! learn about the filesystem (the *tree*) only through [`TreeFacts`].
//!
//! **Problem.** A restore must not take back files that the stack cannot have broken, and must not leave a
//! part of the site behind: the old pages would then run on the new database.
//!
//! **Method.** The parts of a stack are the paths that its services and containers can write. A part becomes
//! a *target* if the daemon can replace it as a whole: it is a volume, or a *plain* path (one in no volume)
//! with no volume inside. Each writable path that cannot go back on its own is an [`Obstacle`], and the
//! restore refuses. Paths that the stack only reads stay as they are.
//!
//! A service's mount can have a *template* as its source, such as `db-{{.Task.Slot}}`, which Swarm fills in
//! for each *task* (each container of the service). The real paths then come from the mounts of the tasks.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Result;
use bramble_swarm::{DockerMount, PathUser, PathUserKind};
use bramble_volumes::RestoreTarget;

use crate::command::all_nodes::MachinePaths;

/// What the cluster knows about its tree. Paths are relative to the mount point.
pub(super) trait TreeFacts {
    /// Whether Docker finds a volume of the cluster under this name.
    fn has_volume(&self, name: &str) -> bool;

    fn path_of(&self, target: &RestoreTarget) -> PathBuf;

    /// The target that is `path` or contains it. `None` if the path contains volumes, quotas or snapshots.
    fn locate(&self, path: &Path) -> Result<Option<RestoreTarget>>;

    /// The path with its symbolic links resolved. `None` if one of them leads out of the tree.
    fn follow_links(&self, path: &Path) -> Option<PathBuf>;
}

/// One mount of a container or of a service.
pub(in crate::cli) struct SiteMount {
    /// The name of the node that has reported the mount.
    pub(in crate::cli) node: String,
    /// The container or the service, with the mount as Docker describes it.
    pub(in crate::cli) user: PathUser,
    /// Relative to the mount point. `None` if the files are not in the tree.
    pub(in crate::cli) path: Option<PathBuf>,
    /// Whether Docker mounts it as a volume of Bramble, by name, and not by its path.
    is_volume: bool,
}

/// Why a stack cannot go back as a whole.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    /// The stack writes to this volume or path, which is not in the tree.
    Elsewhere(String),
    /// The stack binds only `path`. That can go back only with `whole`, whose other files are not the
    /// stack's.
    Inside { path: PathBuf, whole: RestoreTarget },
    /// The directory contains volumes, quotas or snapshots. No single snapshot has both these and the files
    /// around them.
    Divided(PathBuf),
    /// Another stack writes there, too.
    Shared { target: RestoreTarget, stack: String },
    /// No container tells what this source with a template stands for.
    Template(String),
    /// The chosen backup lacks the target.
    Unsaved(RestoreTarget),
    /// The chosen backup of the target lacks the directory of this volume, which has been removed since.
    FormerVolume { target: RestoreTarget, volume: String },
    /// The target contains a path that no backup has.
    Ignored { target: RestoreTarget, path: PathBuf },
}

/// The result of [`parts_of`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct StackParts {
    pub(super) targets: BTreeSet<RestoreTarget>,
    /// The paths that the stack only reads, unless they lie in one of the `targets`.
    pub(super) read_only: BTreeSet<PathBuf>,
    pub(super) obstacles: BTreeSet<Obstacle>,
    /// The other stacks that can write a directory above one of the `targets`, as a file manager does.
    pub(super) writers_above: BTreeSet<String>,
}

/// The source of a mount as the stack's file names it: the name of a volume, or a path.
fn source_of(mount: &DockerMount) -> String {
    if mount.source.as_os_str().is_empty() || !mount.name.is_empty() && !mount.is_local_volume() {
        mount.name.clone()
    } else {
        mount.source.to_string_lossy().into_owned()
    }
}

/// The text before and after the templates in a source such as `db-{{.Task.Slot}}`.
fn around_template(source: &str) -> Option<(&str, &str)> {
    Some((source.split_once("{{")?.0, source.rsplit_once("}}")?.1))
}

/// Whether Swarm has made the mount of `task` from the template in the mount of `service`.
fn is_made_from(task: &PathUser, service: &PathUser) -> bool {
    let made = source_of(&task.mount);
    task.service.as_ref() == Some(&service.name)
        && around_template(&source_of(&service.mount))
            .is_some_and(|(start, end)| made.starts_with(start) && made.ends_with(end))
}

/// Whether the mount is a volume of Bramble: it names Bramble's driver, or it is not a local volume and
/// Docker finds its name in the cluster.
fn is_volume(mount: &DockerMount, tree: &dyn TreeFacts) -> bool {
    mount.is_of_plugin() || !mount.is_local_volume() && tree.has_volume(&mount.name)
}

/// Where the files of a mount are in the tree, if they are there. `top` is Bramble's mount point on the
/// machine of that mount.
fn path_in_tree(mount: &DockerMount, top: &Path, tree: &dyn TreeFacts) -> Option<PathBuf> {
    if is_volume(mount, tree) {
        Some(tree.path_of(&RestoreTarget::Volume(mount.name.clone())))
    } else {
        tree.follow_links(mount.source.strip_prefix(top).ok()?)
    }
}

/// The mounts of all machines, each with its path in the tree.
pub(super) fn mounts_of(machines: &[(String, MachinePaths)], tree: &dyn TreeFacts) -> Vec<SiteMount> {
    let users = machines.iter().flat_map(|(_, machine)| &machine.users);
    let services: Vec<_> = users.filter(|user| user.kind == PathUserKind::Service).collect();

    let mut mounts = Vec::new();
    for (node, machine) in machines {
        for user in &machine.users {
            // Docker keeps the local volumes of removed stacks, and Swarm keeps the stopped tasks of earlier
            // versions of a service. Neither tells what a stack mounts now. But a stopped task counts if it
            // shows what a template stands for.
            let is_old_task = user.kind == PathUserKind::StoppedContainer
                && user.service.is_some()
                && !services.iter().any(|service| is_made_from(user, service));
            if is_old_task || user.kind == PathUserKind::LocalVolume {
                continue;
            }

            mounts.push(SiteMount {
                node: node.clone(),
                user: user.clone(),
                path: path_in_tree(&user.mount, &machine.mount, tree),
                is_volume: is_volume(&user.mount, tree),
            });
        }
    }
    mounts
}

/// If Docker no longer has the stack, adds the mounts that the nodes remember of it to `machines`, as if a
/// service still had them. Returns whether the stack is gone from Docker.
pub(super) fn recall_removed(stack: &str, machines: &mut [(String, MachinePaths)]) -> bool {
    // Only a service or a container of Compose shows that the stack exists. Tasks do not: those of a removed
    // stack end one after the other, and would show only some of its mounts.
    let is_lasting = |user: &PathUser| user.stack.as_deref() == Some(stack) && user.service.is_none();
    if machines
        .iter()
        .any(|(_, machine)| machine.users.iter().any(is_lasting))
    {
        return false;
    }

    for (_, machine) in machines {
        let known = machine.stacks.iter().filter(|known| known.name == stack);
        let users = known.flat_map(|known| &known.mounts).map(|mount| PathUser {
            kind: PathUserKind::Service,
            name: stack.into(),
            mount: mount.clone(),
            stack: Some(stack.into()),
            ..PathUser::default()
        });
        machine.users.extend(users);
    }
    true
}

/// The paths in the tree that the nodes remember as writable for the stack, and that none of its present `mounts` shows.
pub(super) fn dropped_paths(
    stack: &str,
    machines: &[(String, MachinePaths)],
    mounts: &[SiteMount],
    tree: &dyn TreeFacts,
) -> BTreeSet<PathBuf> {
    let own = mounts
        .iter()
        .filter(|found| found.user.stack.as_deref() == Some(stack));
    let shown: Vec<_> = own.filter_map(|found| found.path.as_ref()).collect();

    let mut dropped = BTreeSet::new();
    for (_, machine) in machines {
        let known = machine.stacks.iter().filter(|known| known.name == stack);
        let remembered = known.flat_map(|known| known.mounts.iter().chain(&known.dropped));
        let writable = remembered.filter(|mount| mount.is_writable);
        dropped.extend(writable.filter_map(|mount| path_in_tree(mount, &machine.mount, tree)));
    }
    dropped.retain(|path| !shown.iter().any(|top| path.starts_with(top)));
    dropped
}

/// Leaves out each plain path that another of the targets contains.
pub(super) fn without_inner(
    targets: &BTreeSet<RestoreTarget>,
    tree: &dyn TreeFacts,
) -> BTreeSet<RestoreTarget> {
    let is_inner = |target: &RestoreTarget| {
        let mut others = targets.iter().filter(|other| *other != target);
        matches!(target, RestoreTarget::Plain(_))
            && others.any(|other| tree.path_of(target).starts_with(tree.path_of(other)))
    };
    targets
        .iter()
        .filter(|target| !is_inner(target))
        .cloned()
        .collect()
}

/// An obstacle for each target that contains another one. The inner one is a removed volume, and no snapshot
/// of the directory around it has its files.
pub(super) fn divided(targets: &BTreeSet<RestoreTarget>, tree: &dyn TreeFacts) -> Vec<Obstacle> {
    let paths: Vec<_> = targets.iter().map(|target| tree.path_of(target)).collect();
    let has_inner = |outer: &&PathBuf| {
        paths
            .iter()
            .any(|inner| inner != *outer && inner.starts_with(outer))
    };
    paths
        .iter()
        .filter(has_inner)
        .cloned()
        .map(Obstacle::Divided)
        .collect()
}

/// Sorts the mounts of `stack` into targets, read-only paths and obstacles. `mounts` are those of all stacks.
pub(super) fn parts_of(stack: &str, mounts: &[SiteMount], tree: &dyn TreeFacts) -> Result<StackParts> {
    let (own, others): (Vec<_>, Vec<_>) = mounts
        .iter()
        .partition(|found| found.user.stack.as_deref() == Some(stack));

    // First, the stack's own mounts. A volume is a target at once. `bound` collects the paths of writable
    // bind mounts.
    let mut parts = StackParts::default();
    let mut bound = BTreeSet::new();
    for found in &own {
        let mount = &found.user.mount;
        let source = source_of(mount);
        // The tasks have the real sources, and their mounts are in this list too.
        if around_template(&source).is_some() {
            if mount.is_writable && !own.iter().any(|task| is_made_from(&task.user, &found.user)) {
                parts.obstacles.insert(Obstacle::Template(source));
            }
            continue;
        }
        match &found.path {
            Some(path) if !mount.is_writable => _ = parts.read_only.insert(path.clone()),
            Some(_) if found.is_volume => _ = parts.targets.insert(RestoreTarget::Volume(mount.name.clone())),
            Some(path) => _ = bound.insert(path),
            None if mount.is_writable && mount.keeps_files() => {
                parts.obstacles.insert(Obstacle::Elsewhere(source));
            }
            None => {}
        }
    }

    // Second, the bound paths. A directory sorts before the paths in it, so if the stack binds both, the
    // directory is a target by the time that an inner path is examined.
    for path in bound {
        match tree.locate(path)? {
            Some(target) if tree.path_of(&target) == *path => _ = parts.targets.insert(target),
            Some(whole) if parts.targets.contains(&whole) => {}
            Some(whole) => {
                let path = path.clone();
                parts.obstacles.insert(Obstacle::Inside { path, whole });
            }
            None => _ = parts.obstacles.insert(Obstacle::Divided(path.clone())),
        }
    }
    parts.targets = without_inner(&parts.targets, tree);
    parts.obstacles.extend(divided(&parts.targets, tree));

    // Third, the other stacks. One that writes inside a target is an obstacle. One that can write a directory
    // above a target only gets a remark in the plan.
    let target_with = |path: &Path| {
        let mut targets = parts.targets.iter();
        targets.find(|target| path.starts_with(tree.path_of(target)))
    };
    parts.read_only.retain(|path| target_with(path).is_none());
    for found in others.iter().filter(|found| found.user.mount.is_writable) {
        let (Some(stack), Some(path)) = (found.user.stack.clone(), &found.path) else {
            continue;
        };
        if let Some(target) = target_with(path).cloned() {
            parts.obstacles.insert(Obstacle::Shared { target, stack });
        } else if parts
            .targets
            .iter()
            .any(|target| tree.path_of(target).starts_with(path))
        {
            parts.writers_above.insert(stack);
        }
    }
    Ok(parts)
}

#[cfg(test)]
mod tests;

//! Finds out who uses the files that a restore will replace, and what the restore will do to them.
//! `SiteRestore` asks for its plan, and again right before it replaces the files.
//!
//! Each node answers with two things. One is the mounts that its Docker lists for containers and services.
//! The other is a *forecast*: the processes that use the files in any way, whether the node would restart,
//! kill or keep each, and which mounts inside the files would be lost.
//!
//! [`SiteUsers`] merges the answers. Containers and services become `applications`, whose return the command
//! can watch. All other users become `others`, which the plan only names.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, bail};
use bramble_base::human::printable;
use bramble_processes::RestoreEffect;
use bramble_proto::PathUsersRequest;
use bramble_swarm::PathUserKind;

use super::applications::{SiteApplications, applications_of};
use crate::cli::site::{Site, SiteMount};
use crate::command::all_nodes;

#[derive(Debug, Default)]
pub(super) struct SiteUsers {
    /// The services and the containers that have a mount of the files, or restart for another reason. The restore waits for these.
    pub(super) applications: SiteApplications,
    /// All others that use the files, by the names that the plan shows.
    pub(super) others: BTreeMap<String, RestoreEffect>,
    /// The containers of Compose that have a mount of the files and that a person has stopped or that have finished.
    pub(super) stopped: BTreeSet<String>,
    /// When each service of the site was last updated to other containers, in Unix time.
    pub(super) service_updates_s: BTreeMap<String, i64>,
    /// When each container of the site's project of Compose was created.
    pub(super) container_creations_s: BTreeMap<String, i64>,
    /// The nodes that have not answered.
    pub(super) silent_nodes: Vec<String>,
    /// The nodes that have answered, and cannot say what else uses the files.
    pub(super) unknown_nodes: Vec<String>,
}

impl SiteUsers {
    /// Asks all nodes. Fails if an application has a mount point inside the site's files, because the restore
    /// would make the kernel drop that mount.
    pub(super) fn of(site: &Site<'_>) -> Result<Self> {
        let paths = site.targets.iter().map(|target| site.path_of(target));
        let request = PathUsersRequest {
            replaced: paths.map(|path| path.to_string_lossy().into()).collect(),
            ..PathUsersRequest::default()
        };
        let answers = all_nodes::path_users(site.store, request)?;
        let mounts = site.mounts_of(&answers.given);

        // A container can use the files without a mount of a target, for example through a directory above.
        // The node's forecast then says that it restarts.
        let restarts = |mount: &SiteMount| {
            let machine = answers.given.iter().find(|(node, _)| *node == mount.node);
            let forecast = machine.and_then(|(_, machine)| machine.forecast.as_ref());
            mount.user.kind == PathUserKind::RunningContainer
                && forecast.and_then(|forecast| forecast.applications.get(mount.user.short_name()))
                    == Some(&RestoreEffect::Restart)
        };
        let own = with_dependents(&mounts, |mount| site.is_used_by(mount) || restarts(mount));

        let mut users = Self {
            applications: applications_with(own.iter().copied()),
            silent_nodes: answers.missing,
            ..Self::default()
        };
        users
            .applications
            .retain(|_, application| !application.has_finished());
        users.note_updates(site, &mounts);
        for SiteMount { node, user, .. } in &own {
            let is_of_compose = user.stack.is_some() && user.service.is_none();
            if user.kind == PathUserKind::StoppedContainer && is_of_compose && !user.has_crashed {
                users.stopped.insert(format!("{} on {node}", user.name));
            }
        }

        let mut lost_mounts = BTreeSet::new();
        for (node, machine) in answers.given {
            let Some(mut forecast) = machine.forecast else {
                users.unknown_nodes.push(node);
                continue;
            };
            // The containers in `own` are among the `applications`, and must not be named twice.
            for mount in own.iter().filter(|mount| mount.node == node) {
                forecast.applications.remove(mount.user.short_name());
            }
            for (name, effect) in forecast.applications {
                users
                    .others
                    .insert(format!("{} on {node}", printable(name)), effect);
            }
            for lost in forecast.lost_mounts {
                let path = site.shown_path(Path::new(lost.path.trim_start_matches('/')));
                lost_mounts.insert(format!(
                    "\n- {} on {node} has a mount on {path}.",
                    printable(lost.application)
                ));
            }
        }

        if !lost_mounts.is_empty() {
            bail!(
                "the kernel would drop these mounts, and so change what their programs may access. Nothing was changed.{}\n\
                 Stop these programs or remove the mounts, and repeat the command",
                lost_mounts.into_iter().collect::<String>()
            );
        }
        Ok(users)
    }

    /// Whether no application is known to use the files.
    pub(super) fn is_empty(&self) -> bool {
        self.applications.is_empty() && self.others.is_empty()
    }

    /// Records when the site's services and containers were last updated, so that the plan can warn of an
    /// update after the restored moment.
    fn note_updates(&mut self, site: &Site<'_>, mounts: &[SiteMount]) {
        for mount in mounts {
            let is_own = site.is_used_by(mount) || site.stack.is_some() && mount.user.stack == site.stack;
            let times_s = if mount.user.kind == PathUserKind::Service {
                &mut self.service_updates_s
            } else {
                &mut self.container_creations_s
            };
            if is_own && let Some(time_s) = mount.user.updated_s {
                times_s.insert(mount.user.name.clone(), time_s);
            }
        }
    }
}

/// All services and containers that have a mount now.
pub(super) fn present_applications(site: &Site<'_>) -> Result<SiteApplications> {
    let answers = all_nodes::path_users(site.store, PathUsersRequest::default())?;
    let mounts = site.mounts_of(&answers.given);
    Ok(applications_with(mounts.iter()))
}

/// The mounts that `is_own` selects, and those of the services and containers that restart with them.
fn with_dependents(mounts: &[SiteMount], is_own: impl Fn(&SiteMount) -> bool) -> Vec<&SiteMount> {
    let (mut own, mut others): (Vec<_>, Vec<_>) = mounts.iter().partition(|mount| is_own(mount));

    // `own` is also the work list, so the dependents of dependents are found, too. There are two kinds. A
    // container restarts after the one whose network it shares. And a task's service belongs to it even if
    // the service's own mount was not selected, because its source can be a template that names no real path.
    let mut next = 0;
    while let Some(&known) = own.get(next) {
        own.extend(others.extract_if(.., |mount| {
            let user = &mount.user;
            let is_its_service =
                user.kind == PathUserKind::Service && known.user.service.as_ref() == Some(&user.name);
            is_its_service
                || mount.node == known.node && user.network_provider.as_ref() == Some(&known.user.name)
        }));
        next += 1;
    }
    own
}

fn applications_with<'m>(mounts: impl Iterator<Item = &'m SiteMount>) -> SiteApplications {
    applications_of(mounts.map(|mount| (mount.node.as_str(), &mount.user)))
}

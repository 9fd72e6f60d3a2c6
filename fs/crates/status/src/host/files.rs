//! Says where the files of Swarm's services are, and which of them cannot follow a task to another machine.
//!
//! A service's definition does not always tell. If it gives only the name of a volume
//! (`FilesLocation::ByName`), each machine's Docker takes its own volume of that name, which may be local or
//! Bramble's. So this module looks the name up in the volumes that the nodes have reported.

use std::collections::BTreeSet;
use std::path::Path;

use bramble_base::human::human_list;
use bramble_swarm::{FilesLocation, ServiceFiles};

use super::report::{ServiceReport, SwarmView};
use crate::document::{ClusterStatus, MemberStatus};

/// Who reads a text, and so whether it may contain paths.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    Root,
    Public,
}

/// A volume in Docker's own directory, which stays on one machine when its service moves.
pub(crate) struct LocalFiles<'a> {
    pub(crate) volume: &'a str,
    pub(crate) services: Vec<&'a ServiceReport>,
    /// Each of these nodes has its own directory. One that runs a task comes first.
    pub(crate) copies: Vec<(&'a MemberStatus, &'a Path)>,
}

impl ClusterStatus {
    /// The nodes that have a volume of this name in Docker's own directory, each with its path.
    fn local_copies<'a>(&'a self, volume: &'a str) -> impl Iterator<Item = (&'a MemberStatus, &'a Path)> {
        self.nodes
            .iter()
            .filter_map(move |node| Some((node, node.docker()?.own_disk_volumes.get(volume)?.as_path())))
    }

    /// Looks up the volume that Docker takes for a name. Only one in Docker's own directory keeps the
    /// location `ByName`. If the machines differ, the least portable location counts.
    fn resolve(&self, files: &ServiceFiles) -> ServiceFiles {
        if files.location != FilesLocation::ByName || self.local_copies(&files.volume).next().is_some() {
            return files.clone();
        }

        let dockers = self.nodes.iter().filter_map(MemberStatus::docker);
        let worst = dockers
            .flat_map(|docker| &docker.device_volumes)
            .filter(|volume| volume.volume == files.volume)
            .max_by_key(|volume| volume.location);
        ServiceFiles {
            // Without a local volume of this name, Docker has taken the plugin's.
            location: worst.map_or(FilesLocation::Bramble, |volume| volume.location),
            path: worst.map(|volume| volume.path.clone()).unwrap_or_default(),
            ..files.clone()
        }
    }

    fn files_of(&self, service: &ServiceReport) -> impl Iterator<Item = ServiceFiles> {
        service.files.iter().map(|files| self.resolve(files))
    }

    #[must_use]
    pub fn uses_bramble(&self, service: &ServiceReport) -> bool {
        self.files_of(service)
            .any(|files| files.location == FilesLocation::Bramble)
    }

    /// The writable mounts that a moved task may not find, beside those of [`ClusterStatus::local_files`].
    pub(crate) fn outside_files(&self, service: &ServiceReport) -> impl Iterator<Item = ServiceFiles> {
        self.files_of(service).filter(|files| {
            service.is_movable
                && files.is_writable
                && matches!(files.location, FilesLocation::Machine | FilesLocation::Unknown)
        })
    }

    /// Whether the service would leave files behind if it moved.
    pub(super) fn has_local_files(&self, service: &ServiceReport) -> bool {
        let mut plain = service.plain_volumes.iter();
        plain.any(|volume| self.local_copies(volume).next().is_some())
            || self.outside_files(service).next().is_some()
    }

    /// Each writable volume that a movable service gives only by name. It has no `copies` if it is local on
    /// no node.
    pub(crate) fn local_files<'a>(&'a self, swarm: &'a SwarmView) -> impl Iterator<Item = LocalFiles<'a>> {
        let volumes: BTreeSet<_> = swarm
            .services
            .iter()
            .flat_map(|service| &service.plain_volumes)
            .collect();
        volumes.into_iter().map(|volume| {
            let mut services: Vec<_> = swarm
                .services
                .iter()
                .filter(|service| service.plain_volumes.contains(volume))
                .collect();
            services.sort_by_key(|service| &service.name);
            let runs_task = |id| services.iter().any(|service| service.running_on.contains(id));
            let mut copies: Vec<_> = self.local_copies(volume).collect();
            copies.sort_by_key(|(node, _)| !node.swarm_node_id().is_some_and(runs_task));
            LocalFiles {
                volume,
                services,
                copies,
            }
        })
    }

    /// Where the service has its files. Only root may see the paths.
    pub(super) fn files_text(&self, service: &ServiceReport, audience: Audience) -> String {
        let all: Vec<_> = self.files_of(service).collect();
        let locations = [
            ("on Bramble", &[FilesLocation::Bramble][..]),
            ("on a file server", &[FilesLocation::Server]),
            ("on its machine", &[FilesLocation::ByName, FilesLocation::Machine]),
            ("with another plugin", &[FilesLocation::Unknown]),
        ];

        let parts: Vec<_> = locations
            .into_iter()
            .filter_map(|(words, locations)| {
                let mut there = all
                    .iter()
                    .filter(|files| locations.contains(&files.location))
                    .peekable();
                there.peek()?;
                let names = there.filter_map(|files| match (&files.path, &files.volume) {
                    (path, _) if audience == Audience::Root && !path.is_empty() => Some(path),
                    (_, volume) => Some(volume).filter(|volume| !volume.is_empty()),
                });
                Some(match human_list(names) {
                    names if names.is_empty() => words.to_owned(),
                    names => format!("{words} ({names})"),
                })
            })
            .collect();

        match parts.as_slice() {
            [] => "in its container".into(),
            _ => parts.join(", "),
        }
    }
}

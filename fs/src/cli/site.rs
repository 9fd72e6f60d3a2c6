//! Finds the volumes and directories of a stack, and the containers that use them.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use anyhow::{Result, anyhow, bail, ensure};
use bramble_base::human::{human_list, printable};
use bramble_proto::volume_request::Action;
use bramble_swarm::{PathUser, PathUserKind};
use bramble_volumes::{PartPlace, VolumeList};
use raftstore::meta::{OUTSIDE_NAME, VOLUMES_DIRECTORY};

use crate::command::admin::{self, ask_volumes};
use crate::command::all_nodes;

/// As in Linux.
const LINKS_MAX: usize = 40;

/// A mount of a container or of a service that leads into the tree.
pub(super) struct TreeUser {
    pub(super) node: String,
    pub(super) user: PathUser,
    /// Relative to the mount point.
    pub(super) path: PathBuf,
    /// The name of the volume, if the plugin provides the mount.
    volume: Option<String>,
}

/// What one snapshot or one restore takes together.
pub(super) struct Site<'a> {
    pub(super) store: &'a Path,
    pub(super) mount: PathBuf,
    pub(super) stack: Option<String>,
    pub(super) places: Vec<PartPlace>,
    /// The directories that the stack binds, and that contain volumes, quotas or snapshots. They are relative to the mount point.
    pub(super) divided: Vec<PathBuf>,
    pub(super) list: VolumeList,
}

impl<'a> Site<'a> {
    fn empty(store: &'a Path) -> Result<Self> {
        let list = ask_volumes(store, Action::List(Default::default()))?;
        let config = admin::status_of_this_version(store)?.config;
        let mount = config
            .ok_or_else(|| anyhow!("the daemon reports no mount point"))?
            .mount;
        Ok(Self {
            store,
            mount,
            stack: None,
            places: Vec::new(),
            divided: Vec::new(),
            list,
        })
    }

    /// A name with a slash is a path.
    pub(super) fn of_names(store: &'a Path, names: &[String]) -> Result<Self> {
        let mut site = Self::empty(store)?;
        for name in names {
            ensure!(
                name != OUTSIDE_NAME,
                "name the directories outside of volumes, such as {}/blog. Nothing was changed",
                site.mount.display()
            );
            let place = match name.contains('/') {
                true => site.place_named(Path::new(name))?,
                false => PartPlace::Volume(name.clone()),
            };
            site.places.push(place);
        }
        Ok(site.without_repeats())
    }

    fn place_named(&self, given: &Path) -> Result<PartPlace> {
        let path = super::undelete::resolve(given, &self.mount)?;
        let inside = path.strip_prefix(&self.mount);
        let inside = inside.map_err(|_| {
            anyhow!(
                "{} is not below {}. Nothing was changed",
                path.display(),
                self.mount.display()
            )
        })?;
        let inside = self.without_links(inside);
        match self.locate(&inside)? {
            Some(place) if self.path_of(&place) == inside => Ok(place),
            Some(place) => bail!(
                "{} is part of {}, which goes back only as a whole: name that, or use `bramble undelete`. Nothing was changed",
                path.display(),
                self.mount.join(self.path_of(&place)).display()
            ),
            None => bail!(
                "{} contains volumes, quotas or snapshots: name the directories in it. Nothing was changed",
                path.display()
            ),
        }
    }

    /// A stack of Swarm, or a project of Compose.
    pub(super) fn of_stack(store: &'a Path, name: &str) -> Result<Self> {
        let mut site = Self::empty(store)?;
        let (users, missing) = site.users()?;
        if !missing.is_empty() {
            eprintln!(
                "WARNING: the containers on these nodes are unknown: {}.",
                human_list(&missing)
            );
        }
        let own = users
            .iter()
            .filter(|found| found.user.stack.as_deref() == Some(name));
        for (volume, path) in BTreeSet::from_iter(own.map(|found| (&found.volume, &found.path))) {
            let place = match volume {
                Some(volume) => Some(PartPlace::Volume(volume.clone())),
                None => site.locate(path)?,
            };
            site.divided.extend(place.is_none().then(|| path.clone()));
            site.places.extend(place);
        }
        if site.places.is_empty() && site.divided.is_empty() {
            let known = BTreeSet::from_iter(
                users
                    .iter()
                    .filter_map(|found| found.user.stack.as_deref())
                    .filter(|stack| *stack != name),
            );
            let known = (!known.is_empty())
                .then(|| format!(" These stacks have files there: {}.", human_list(known)));
            bail!(
                "no stack and no project named {name:?} has files in {}.{} For a stack that is removed, name its volumes and \
                 directories. Nothing was changed",
                site.mount.display(),
                known.unwrap_or_default()
            );
        }
        site.stack = Some(name.into());
        Ok(site.without_repeats())
    }

    /// A directory takes all plain files below it.
    fn without_repeats(mut self) -> Self {
        let all = BTreeSet::from_iter(std::mem::take(&mut self.places));
        let is_inner = |place: &PartPlace| {
            matches!(place, PartPlace::Plain(_))
                && all
                    .iter()
                    .any(|other| other != place && self.path_of(place).starts_with(self.path_of(other)))
        };
        self.places = all.iter().filter(|place| !is_inner(place)).cloned().collect();
        self
    }

    /// Fails if a directory contains a volume, because no snapshot has both.
    pub(super) fn check_undivided(&self) -> Result<()> {
        let paths = Vec::from_iter(self.places.iter().map(|place| self.path_of(place)));
        let outer = paths.iter().filter(|outer| {
            paths
                .iter()
                .any(|inner| inner != *outer && inner.starts_with(outer))
        });
        if let Some(path) = self.divided.iter().chain(outer).next() {
            let others = self.places.iter().filter(|place| self.path_of(place) != *path);
            bail!(
                "{} contains volumes, quotas or snapshots, so it cannot go back as a whole. Nothing was changed. Name the \
                 directories in it, and the other parts: {}",
                printable(self.mount.join(path)),
                self.arguments(others)
            );
        }
        Ok(())
    }

    /// As a shell takes them.
    pub(super) fn arguments<'p>(&self, places: impl IntoIterator<Item = &'p PartPlace>) -> String {
        let quote = |name: String| match name.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c)) {
            true => name,
            false => format!("'{}'", name.replace('\'', r"'\''")),
        };
        Vec::from_iter(places.into_iter().map(|place| quote(self.name_of(place)))).join(" ")
    }

    fn locate(&self, path: &Path) -> Result<Option<PartPlace>> {
        ask_volumes(self.store, Action::Locate(path.to_string_lossy().into()))
    }

    /// Relative to the mount point.
    pub(super) fn path_of(&self, place: &PartPlace) -> PathBuf {
        match place {
            PartPlace::Plain(path) => path.into(),
            PartPlace::Volume(name) => self
                .list
                .directory_of(name)
                .map_or_else(|| Path::new(VOLUMES_DIRECTORY).join(name), PathBuf::from),
        }
    }

    pub(super) fn exists(&self, place: &PartPlace) -> bool {
        match place {
            PartPlace::Plain(path) => self.mount.join(path).symlink_metadata().is_ok(),
            // A moved volume has no path.
            PartPlace::Volume(name) => self.list.volumes.iter().any(|volume| volume.name == *name),
        }
    }

    /// As a command takes it.
    pub(super) fn name_of(&self, place: &PartPlace) -> String {
        match place {
            PartPlace::Plain(path) => printable(self.mount.join(path)),
            PartPlace::Volume(name) => name.clone(),
        }
    }

    /// The names under which the parts have their snapshots and backups.
    pub(super) fn volumes(&self) -> Vec<&str> {
        let is_inside = |path: &str| self.divided.iter().any(|top| Path::new(path).starts_with(top));
        let inner = self
            .list
            .volumes
            .iter()
            .filter(|volume| volume.path.as_deref().is_some_and(is_inside));
        let of_divided = inner
            .map(|volume| volume.name.as_str())
            .chain(self.divided.first().map(|_| OUTSIDE_NAME));
        Vec::from_iter(BTreeSet::from_iter(
            self.places.iter().map(PartPlace::volume).chain(of_divided),
        ))
    }

    /// The place that the user has, or has a part of.
    pub(super) fn place_of(&self, user: &TreeUser) -> Option<&PartPlace> {
        self.places
            .iter()
            .find(|place| user.path.starts_with(self.path_of(place)))
    }

    /// The users of the tree on all nodes, and the nodes that have not answered.
    pub(super) fn users(&self) -> Result<(Vec<TreeUser>, Vec<String>)> {
        let (answers, mut users) = (all_nodes::path_users(self.store)?, Vec::new());
        for (node, machine) in answers.given {
            for user in machine.users {
                // Docker keeps the volumes of removed stacks, and Swarm the tasks of earlier versions of a service.
                if user.kind == PathUserKind::LocalVolume
                    || user.kind == PathUserKind::StoppedContainer && user.service.is_some()
                {
                    continue;
                }
                let mut volumes = self
                    .list
                    .volumes
                    .iter()
                    .filter(|volume| !volume.is_hidden_from_docker());
                let is_volume = user.mount.is_of_plugin()
                    || !user.mount.is_local_volume() && volumes.any(|volume| volume.name == user.mount.name);
                let volume = is_volume.then(|| user.mount.name.clone());
                let path = match (&volume, user.mount.source.strip_prefix(&machine.mount)) {
                    (Some(name), _) => self.path_of(&PartPlace::Volume(name.clone())),
                    (None, Ok(path)) => self.without_links(path),
                    (None, Err(_)) => continue,
                };
                users.push(TreeUser {
                    node: node.clone(),
                    user,
                    path,
                    volume,
                });
            }
        }
        Ok((users, answers.missing))
    }

    /// Docker follows symbolic links, too. Their targets may have been removed.
    fn without_links(&self, path: &Path) -> PathBuf {
        let mut real = self.mount.join(path);
        for _ in 0..LINKS_MAX {
            let links = real
                .ancestors()
                .filter_map(|link| Some((link, link.read_link().ok()?)));
            let Some((link, target)) = links.last() else { break };
            let joined = link
                .with_file_name("")
                .join(target)
                .join(real.strip_prefix(link).unwrap_or(path));
            real = PathBuf::new();
            for part in joined.components() {
                match part {
                    Component::ParentDir => _ = real.pop(),
                    part => real.push(part),
                }
            }
        }
        real.strip_prefix(&self.mount).unwrap_or(path).to_owned()
    }
}

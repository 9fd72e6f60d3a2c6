//! A *site*: the volumes and directories that one snapshot or one restore takes together.
//!
//! A website may keep its pages in one directory and its database in another. If only one of them went back
//! in time, the two would no longer fit. So the commands first build a [`Site`], from the names that the
//! administrator gives or from the mounts of a Docker *stack* (a stack of Swarm, or a project of Compose).
//! `site/stack.rs` has the rules for stacks.
//!
//! Each path that concerns the site ends in one of three lists:
//!
//! - A *target*, or *part*, is replaced as a whole. It is a volume, or a *plain* path: one that is in no
//!   volume.
//! - A path that *stays* is left as it is, for a reason that the restore's plan tells the administrator.
//! - An *obstacle* is a reason why the site cannot go back as a whole. `check_whole` then refuses the
//!   restore, and suggests a command for the other parts.
//!
//! This module changes no file. `site_restore.rs` carries a restore out. Paths are relative to the mount
//! point unless a function says otherwise, and `OUTSIDE_NAME` (`/`) is the name under which all plain paths
//! have their snapshots and backups.

mod stack;

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use anyhow::{Result, anyhow, bail, ensure};
use bramble_base::human::{human_list, printable};
use bramble_proto::PathUsersRequest;
use bramble_proto::volume_request::Action;
use bramble_volumes::{RestoreTarget, VolumeList};
use raftstore::meta::{OUTSIDE_NAME, VOLUMES_DIRECTORY};

pub(super) use self::stack::SiteMount;
use self::stack::{Obstacle, TreeFacts};
use crate::command::admin::{self, ask_volumes};
use crate::command::all_nodes::{self, MachinePaths};

/// As many symbolic links as Linux follows in one path.
const LINKS_MAX: usize = 40;

/// Why a restore leaves a path as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StayReason {
    /// The stack only reads the path.
    ReadOnly,
    /// The path did not exist at the moment to which the site goes back.
    Newer,
    /// The administrator has excluded the path from the backups.
    Ignored,
    /// The stack could once write the path, but none of its containers mounts it any more.
    Dropped,
    /// The site goes back to the removal of the stack's volumes, and that removal has left this plain path
    /// alone.
    Unremoved,
    /// The path has files, and the command lacks `--replace`.
    Occupied,
}

pub(super) struct Site<'a> {
    /// The store of this node, through whose daemon the site is examined.
    pub(super) store: &'a Path,
    /// This node's mount point.
    pub(super) mount: PathBuf,
    /// The name of the stack, unless the administrator has named the parts.
    pub(super) stack: Option<String>,
    /// Docker no longer has the stack. Its parts come from what the nodes remember of its mounts.
    pub(super) is_removed: bool,
    /// The parts that a restore replaces.
    pub(super) targets: Vec<RestoreTarget>,
    /// The paths that a restore leaves alone, each in the form of [`Self::name_of`].
    pub(super) stays: Vec<(String, StayReason)>,
    /// What else the plan must say, in whole sentences.
    pub(super) remarks: Vec<String>,
    obstacles: Vec<Obstacle>,
    /// The cluster's volumes and snapshots, from when the site was built.
    pub(super) list: VolumeList,
}

impl<'a> Site<'a> {
    /// A site without parts, to which the caller adds its own.
    pub(super) fn empty(store: &'a Path) -> Result<Self> {
        let list = ask_volumes(store, Action::List(Default::default()))?;
        let config = admin::status_of_this_version(store)?.config;
        let mount = config
            .ok_or_else(|| anyhow!("the daemon reports no mount point"))?
            .mount;
        Ok(Self {
            store,
            mount,
            stack: None,
            is_removed: false,
            targets: Vec::new(),
            stays: Vec::new(),
            remarks: Vec::new(),
            obstacles: Vec::new(),
            list,
        })
    }

    /// The site with the parts that the administrator has named. A name with a slash is a path, and any other
    /// is a volume.
    pub(super) fn of_names(store: &'a Path, names: &[String]) -> Result<Self> {
        let mut site = Self::empty(store)?;
        let mut targets = BTreeSet::new();
        for name in names {
            ensure!(
                name != OUTSIDE_NAME,
                "name the directories outside of volumes, such as {}/blog. Nothing was changed",
                site.mount.display()
            );
            if name.contains('/') {
                targets.insert(site.target_named(Path::new(name))?);
            } else {
                targets.insert(RestoreTarget::Volume(name.clone()));
            }
        }

        let targets = stack::without_inner(&targets, &site);
        site.obstacles = stack::divided(&targets, &site);
        site.targets = targets.into_iter().collect();
        Ok(site)
    }

    /// The target at a path from the command line. Fails unless the daemon can replace exactly that path as a
    /// whole.
    fn target_named(&self, given: &Path) -> Result<RestoreTarget> {
        let path = super::undelete::resolve(given, &self.mount)?;
        let inside = path.strip_prefix(&self.mount);
        let inside = inside.map_err(|_| {
            anyhow!(
                "{} is not below {}. Nothing was changed",
                path.display(),
                self.mount.display()
            )
        })?;

        // If the path is a symbolic link, the target is what it leads to. If it leads out of the filesystem,
        // the link itself goes back.
        let inside = self.follow_links(inside).unwrap_or_else(|| inside.into());
        match self.locate(&inside)? {
            Some(target) if self.path_of(&target) == inside => Ok(target),
            Some(target) => bail!(
                "{} is part of {}, which goes back only as a whole: name that, or use `bramble undelete`. Nothing was changed",
                path.display(),
                self.mount.join(self.path_of(&target)).display()
            ),
            None => bail!(
                "{} contains volumes, quotas or snapshots: name the directories in it. Nothing was changed",
                path.display()
            ),
        }
    }

    /// The volume or the plain directory at `path`, if the daemon can replace it as a whole.
    pub(super) fn whole_part(&self, path: &Path) -> Result<Option<RestoreTarget>> {
        Ok(self.locate(path)?.filter(|target| self.path_of(target) == path))
    }

    /// The site of a stack of Swarm or a project of Compose: all that its containers on any node can write.
    pub(super) fn of_stack(store: &'a Path, name: &str) -> Result<Self> {
        let mut site = Self::empty(store)?;
        let request = PathUsersRequest {
            wants_stacks: true,
            ..PathUsersRequest::default()
        };
        let mut answers = all_nodes::path_users(store, request)?;
        if !answers.missing.is_empty() {
            eprintln!(
                "WARNING: the containers on these nodes are unknown: {}.",
                human_list(&answers.missing)
            );
        }

        site.is_removed = stack::recall_removed(name, &mut answers.given);
        let mounts = site.mounts_of(&answers.given);

        let writers = mounts
            .iter()
            .filter(|found| found.path.is_some() && found.user.mount.is_writable);
        let known: BTreeSet<_> = writers.filter_map(|found| found.user.stack.as_deref()).collect();
        if !known.contains(name) {
            let known = (!known.is_empty())
                .then(|| format!(" These stacks have files there: {}.", human_list(known)));
            bail!(
                "no stack and no project named {name:?} can write in {}.{} You can also name volumes and directories. Nothing \
                 was changed",
                site.mount.display(),
                known.unwrap_or_default()
            );
        }

        let parts = stack::parts_of(name, &mounts, &site)?;
        let read_only = parts.read_only.iter().map(|path| site.shown_path(path));
        site.stays = read_only.map(|path| (path, StayReason::ReadOnly)).collect();
        for path in stack::dropped_paths(name, &answers.given, &mounts, &site) {
            if site.mount.join(&path).exists() {
                site.stays.push((site.shown_path(&path), StayReason::Dropped));
            }
        }
        if !parts.writers_above.is_empty() {
            site.remarks.push(format!(
                "These stacks can write there, too, through a directory above, and lose what they have written: {}.",
                human_list(parts.writers_above.iter().map(printable))
            ));
        }

        site.stack = Some(name.into());
        site.targets = parts.targets.into_iter().collect();
        site.obstacles = parts.obstacles.into_iter().collect();
        Ok(site)
    }

    /// Takes a target out of the restore, and records why it stays.
    pub(super) fn leave(&mut self, target: &RestoreTarget, reason: StayReason) {
        self.stays.push((self.name_of(target), reason));
        self.targets.retain(|other| other != target);
    }

    /// Accounts for the `ignored` paths, which no backup has.
    ///
    /// A stack's target that is ignored as a whole stays. If the administrator has named such a target, it is
    /// an obstacle, because he expects it back. A target that contains an ignored path is an obstacle too,
    /// because replacing it would delete that path.
    pub(super) fn leave_ignored(&mut self, ignored: &[String]) {
        for target in self.targets.clone() {
            let RestoreTarget::Plain(own) = &target else {
                continue;
            };
            if ignored.iter().any(|path| Path::new(own).starts_with(path)) {
                if self.stack.is_some() {
                    self.leave(&target, StayReason::Ignored);
                } else {
                    self.note_unsaved(target);
                }
            } else if let Some(path) = ignored.iter().find(|path| Path::new(path).starts_with(own)) {
                let path = path.into();
                self.obstacles.push(Obstacle::Ignored { target, path });
            }
        }
    }

    /// Records the obstacle that the backup lacks `target`. The target cannot simply stay: the backup does
    /// not tell whether it is new, or had another name then.
    pub(super) fn note_unsaved(&mut self, target: RestoreTarget) {
        self.obstacles.push(Obstacle::Unsaved(target));
    }

    /// Records an obstacle if a plain target contains `path`, where `volume` was when the backup was made.
    /// The backup of the plain directories lacks the files of that volume.
    pub(super) fn note_former_volume(&mut self, volume: &str, path: &str) {
        if let Some(target) = self.plain_target_with(path).cloned() {
            let volume = volume.into();
            self.obstacles.push(Obstacle::FormerVolume { target, volume });
        }
    }

    /// Adds a warning for each removed volume whose directory lies in a plain target. No snapshot or backup
    /// of a plain directory has the volumes in it, so the restore may not bring that directory back.
    pub(super) fn remark_removed_volumes(&mut self) {
        for (volume, path) in &self.list.removed_paths {
            if self.plain_target_with(path).is_some() {
                self.remarks.push(format!(
                    "WARNING: {} was the volume {volume}. If it is missing afterwards, `bramble volume restore {volume}` brings it back.",
                    self.shown_path(Path::new(path))
                ));
            }
        }
    }

    /// The plain target that is `path`, or contains it.
    fn plain_target_with(&self, path: &str) -> Option<&RestoreTarget> {
        let has_path = |target: &&RestoreTarget| matches!(target, RestoreTarget::Plain(top) if Path::new(path).starts_with(top));
        self.targets.iter().find(has_path)
    }

    /// Fails unless the site can go back as a whole. `command_for` turns names into the command that restores them.
    pub(super) fn check_whole(&self, command_for: impl Fn(&str) -> String) -> Result<()> {
        if self.obstacles.is_empty() {
            return Ok(());
        }

        let mut text = String::from("the site cannot go back as a whole. Nothing was changed.");
        for obstacle in &self.obstacles {
            text += &format!("\n- {}.", self.describe(obstacle));
        }

        let is_blocked = |target: &RestoreTarget| {
            self.obstacles.iter().any(|obstacle| match obstacle {
                Obstacle::Shared { target: other, .. }
                | Obstacle::Ignored { target: other, .. }
                | Obstacle::FormerVolume { target: other, .. } => other == target,
                Obstacle::Unsaved(other) => other == target,
                Obstacle::Divided(path) => *path == self.path_of(target),
                _ => false,
            })
        };
        let free: Vec<_> = self.targets.iter().filter(|target| !is_blocked(target)).collect();
        if !free.is_empty() {
            text += &format!(
                "\nThis restores only the other parts: {}",
                command_for(&self.arguments(free))
            );
        }
        bail!(text)
    }

    /// The sentence that explains an obstacle to the administrator, without its full stop.
    fn describe(&self, obstacle: &Obstacle) -> String {
        match obstacle {
            Obstacle::Elsewhere(source) => format!(
                "It also writes to {}, which is not in {}",
                printable(source),
                self.mount.display()
            ),
            Obstacle::Inside { path, whole } => format!(
                "{} is part of {}, which goes back only as a whole. Name that if all its files may go back",
                self.shown_path(path),
                self.name_of(whole)
            ),
            Obstacle::Divided(path) => format!(
                "{} contains volumes, quotas or snapshots. Name the directories in it",
                self.shown_path(path)
            ),
            Obstacle::Shared { target, stack } => {
                format!(
                    "The stack {} writes to {}, too. Mount that with `:ro` where it is only read",
                    printable(stack),
                    self.name_of(target)
                )
            }
            Obstacle::Unsaved(target) => format!(
                "The backup lacks {}: that is newer, had another name, or is ignored",
                self.name_of(target)
            ),
            Obstacle::FormerVolume { target, volume } => format!(
                "{} contained the volume {volume}, which has its own backup. Name that and the other directories in it",
                self.name_of(target)
            ),
            Obstacle::Template(source) => format!(
                "No container tells what {} stands for. Name these volumes or directories",
                printable(source)
            ),
            Obstacle::Ignored { target, path } => format!(
                "{} contains {}, which no backup has. Name the other directories in it",
                self.name_of(target),
                self.shown_path(path)
            ),
        }
    }

    /// The names of `targets`, quoted for a shell, for a command that a message suggests.
    pub(super) fn arguments<'p>(&self, targets: impl IntoIterator<Item = &'p RestoreTarget>) -> String {
        let names: Vec<_> = targets
            .into_iter()
            .map(|target| shell_word(&self.name_of(target)))
            .collect();
        names.join(" ")
    }

    /// Where the target is, relative to the mount point. For an unknown volume, that is where a new one would
    /// be.
    pub(super) fn path_of(&self, target: &RestoreTarget) -> PathBuf {
        match target {
            RestoreTarget::Plain(path) => path.into(),
            RestoreTarget::Volume(name) => self
                .list
                .directory_of(name)
                .map_or_else(|| Path::new(VOLUMES_DIRECTORY).join(name), PathBuf::from),
        }
    }

    pub(super) fn exists(&self, target: &RestoreTarget) -> bool {
        match target {
            RestoreTarget::Plain(path) => self.mount.join(path).symlink_metadata().is_ok(),
            // A volume whose directory has been moved has no known path, so the list of volumes decides.
            RestoreTarget::Volume(name) => self.list.volumes.iter().any(|volume| volume.name == *name),
        }
    }

    /// Whether the target exists, and is more than an empty directory.
    pub(super) fn has_files(&self, target: &RestoreTarget) -> bool {
        let entries = self.mount.join(self.path_of(target)).read_dir();
        self.exists(target) && !entries.is_ok_and(|mut entries| entries.next().is_none())
    }

    /// The name by which messages and commands refer to a target: a volume's name, or an absolute path.
    pub(super) fn name_of(&self, target: &RestoreTarget) -> String {
        match target {
            RestoreTarget::Plain(path) => self.shown_path(Path::new(path)),
            RestoreTarget::Volume(name) => name.clone(),
        }
    }

    /// The absolute form of `path`, safe to print.
    pub(super) fn shown_path(&self, path: &Path) -> String {
        printable(self.mount.join(path))
    }

    /// The volumes whose snapshots and backups have the site's files, with `/` for the plain paths. They also
    /// cover the paths that cannot go back on their own, so that a stack's snapshot has those, too.
    pub(super) fn volumes(&self) -> Vec<&str> {
        let mut names: BTreeSet<_> = self.targets.iter().map(RestoreTarget::volume).collect();
        for obstacle in &self.obstacles {
            match obstacle {
                Obstacle::Inside { whole, .. } => _ = names.insert(whole.volume()),
                Obstacle::Divided(top) => {
                    let is_inside = |path: &str| Path::new(path).starts_with(top);
                    let inner = self
                        .list
                        .volumes
                        .iter()
                        .filter(|volume| volume.path.as_deref().is_some_and(is_inside));
                    names.extend(inner.map(|volume| volume.name.as_str()));
                    names.insert(OUTSIDE_NAME);
                }
                _ => {}
            }
        }
        names.into_iter().collect()
    }

    /// Whether a container's mount shows one of the targets, or something inside of one.
    pub(super) fn is_used_by(&self, mount: &SiteMount) -> bool {
        let is_in_place = |path: &PathBuf| {
            self.targets
                .iter()
                .any(|target| path.starts_with(self.path_of(target)))
        };
        mount.path.as_ref().is_some_and(is_in_place)
    }

    /// The mounts of the containers and services on `machines`, each with its path in the filesystem.
    pub(super) fn mounts_of(&self, machines: &[(String, MachinePaths)]) -> Vec<SiteMount> {
        stack::mounts_of(machines, self)
    }
}

/// Quotes `text` as one word for a shell, if it needs that.
pub(super) fn shell_word(text: &str) -> String {
    if text.chars().all(|c| c.is_alphanumeric() || "/._-:".contains(c)) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

impl TreeFacts for Site<'_> {
    fn has_volume(&self, name: &str) -> bool {
        let mut volumes = self.list.volumes.iter();
        volumes.any(|volume| volume.name == name && !volume.is_hidden_from_docker())
    }

    fn path_of(&self, target: &RestoreTarget) -> PathBuf {
        Site::path_of(self, target)
    }

    fn locate(&self, path: &Path) -> Result<Option<RestoreTarget>> {
        ask_volumes(self.store, Action::Locate(path.to_string_lossy().into()))
    }

    /// Resolves symbolic links, as Docker does for the source of a bind mount. Unlike `canonicalize`, it also
    /// works if what they lead to has been deleted, which is a usual reason for a restore.
    fn follow_links(&self, path: &Path) -> Option<PathBuf> {
        let mut real = self.mount.join(path);
        for _ in 0..LINKS_MAX {
            // `ancestors` goes upwards, so the last link is the one nearest to the root, which Linux follows
            // first.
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
        real.strip_prefix(&self.mount).ok().map(PathBuf::from)
    }
}

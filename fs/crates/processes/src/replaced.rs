//! Restarts the applications whose files a restore has replaced, and reports those that keep a removed directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bramble_base::mount::mount_table;
use bramble_base::timing::LEASE_VALIDITY;
use bramble_swarm::DockerMount;
use raftstore::clock::Moment;
use rustix::fs::{AtFlags, CWD, StatxFlags};

use crate::containers::{LostContainer, MountLoss, containers_among};
use crate::copies::{MountCopy, copies_of, shown_directory};
use crate::ending::is_protected;
use crate::process_scan::{ProcessScan, ScanMemory};
use crate::processes::{MountView, ProcessKey, SeenProcess, distinct_views};
use crate::record::{Casualty, RecordedMount};
use crate::repair::describe_copy;
use crate::rescue::ApplicationRescue;
use crate::runtimes::{RuntimeKind, briefly};
use crate::supervised::Supervised;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileFate {
    Present,
    /// A directory without a name. Nothing has taken its place, so a restart would not help.
    Removed,
    /// A restore has put another one in its place.
    Replaced,
}

/// Answers from the node's metadata, without a call to the mount.
pub trait FileFates: Send + Sync + 'static {
    fn of_inode(&self, inode: u64) -> FileFate;

    /// When this daemon has seen the last restore of `path`, or of a directory above it. The path begins at the tree's root.
    fn restored_at(&self, path: &Path) -> Option<Moment>;

    /// The directory of a volume, from the tree's root.
    fn path_of_volume(&self, name: &str) -> Option<PathBuf>;

    /// Whether the inode is `path`, or lies below it. False for a plain file below it, which knows no directory.
    fn lies_in(&self, inode: u64, path: &Path) -> bool;
}

/// A bind mount of a directory or file that is not present.
struct StaleCopy {
    id: String,
    point: PathBuf,
    fate: FileFate,
    name: String,
    is_at_top: bool,
}

fn fate_of(copy: &MountCopy<'_>, view: &MountView, fates: &dyn FileFates) -> FileFate {
    let (root, point) = (shown_directory(&copy.entry), copy.entry.point());
    let mut above = Path::new(&point).ancestors().skip(1);
    // The way to such a mount leads through the daemon's own filesystem, for which the daemon must never wait.
    if above.any(|above| {
        mount_table::mounted_on(&view.table, above).any(|mount| mount.device == copy.entry.device)
    }) {
        let is_older = fates.restored_at(&root) >= Some(view.process.started_at());
        return if is_older && !view.is_of_machine {
            FileFate::Replaced
        } else {
            FileFate::Present
        };
    }
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    let path = view.process.path(&format!("root{point}"));
    let found = rustix::fs::statx(CWD, path, flags, StatxFlags::INO | StatxFlags::MNT_ID).ok();
    let found = found.filter(|found| found.stx_mnt_id.to_string() == copy.entry.id);
    match found.map_or(FileFate::Present, |found| fates.of_inode(found.stx_ino)) {
        FileFate::Removed if fates.restored_at(&root).is_some() => FileFate::Replaced,
        fate => fate,
    }
}

fn stale_copies(view: &MountView, device: u64, fates: &dyn FileFates) -> Vec<StaleCopy> {
    let copies = copies_of(&view.table, &[device])
        .into_iter()
        .filter(|copy| copy.entry.root() != "/");
    let judged = copies.map(|copy| StaleCopy {
        id: copy.entry.id.into(),
        point: copy.entry.point().into(),
        fate: fate_of(&copy, view, fates),
        name: describe_copy(&copy),
        is_at_top: copy.is_at_top(),
    });
    judged.filter(|copy| copy.fate != FileFate::Present).collect()
}

/// By the oldest process of each mount table.
type StaleCopies = BTreeMap<ProcessKey, Vec<StaleCopy>>;

/// The worst fate of what the container was given. One with the machine's whole tree also has the mounts of other containers.
fn mounted_fate(container: &LostContainer<'_>, stale: &StaleCopies) -> FileFate {
    let declared = container.declared_points();
    let copies = container
        .members
        .iter()
        .filter_map(|member| stale.get(&member.view.process))
        .flatten();
    let own = copies.filter(|copy| copy.is_at_top || declared.contains(&copy.point));
    own.map(|copy| copy.fate).max().unwrap_or(FileFate::Present)
}

/// The passes of one daemon.
pub struct ReplacedSearch {
    rescue: Arc<ApplicationRescue>,
    fates: Arc<dyn FileFates>,
    memory: ScanMemory,
    /// The start of the last pass that has followed a restore.
    handled_until: Option<Moment>,
}

impl ReplacedSearch {
    #[must_use]
    pub fn new(rescue: Arc<ApplicationRescue>, fates: Arc<dyn FileFates>) -> Self {
        Self {
            rescue,
            fates,
            memory: ScanMemory::default(),
            handled_until: None,
        }
    }

    /// Calls `writers_ended` as soon as no application with an old file can write to a restored one. Returns the worst fate that
    /// any application has.
    pub async fn pass(&mut self, is_after_restore: bool, writers_ended: impl FnOnce()) -> FileFate {
        let began_at = self.rescue.settings.clock.monotonic();
        let has_seen_restore = is_after_restore || self.handled_until.is_some();
        let (rescue, memory) = (&*self.rescue, &mut self.memory);
        let Some(mut mount) = rescue.device_on_mount_point().and_then(RecordedMount::of) else {
            writers_ended();
            return FileFate::Present;
        };
        // A person's editor stays.
        mount.may_have_successors = false;
        let (device, mut scan) = (mount.device, ProcessScan::new(rescue, vec![mount]));
        scan.fates = Some(Arc::clone(&self.fates));
        if is_after_restore {
            // If the kernel could not forget the old names in time, a container can still get them until their TTL ends.
            memory.machine_repaired_at = Some(began_at + LEASE_VALIDITY);
        }
        memory.machine_repaired_at.get_or_insert(began_at);
        let all = scan.kill_stale_writers().await;
        let views = BTreeMap::from_iter(
            all.iter()
                .map(|process| (process.view.process, Arc::clone(&process.view))),
        );
        let fates = Arc::clone(&self.fates);
        let judge = move || {
            StaleCopies::from_iter(
                views
                    .iter()
                    .map(|(first, view)| (*first, stale_copies(view, device, &*fates))),
            )
        };
        let mut stale = tokio::task::spawn_blocking(judge).await.unwrap_or_default();
        stale.retain(|_, copies| !copies.is_empty());

        let mut names = BTreeMap::new();
        let mut machine_points = BTreeSet::new();
        for machine in distinct_views(all.iter())
            .into_iter()
            .filter(|view| view.is_of_machine)
        {
            let all_copies = copies_of(&machine.table, &[device]);
            machine_points.extend(all_copies.iter().map(|copy| PathBuf::from(copy.entry.point())));
            let copies = stale.get(&machine.process).map_or(&[][..], Vec::as_slice);
            names.extend(copies.iter().map(|copy| (copy.name.clone(), copy.fate)));
            scan.renew_machine_mounts(machine, copies, device, memory).await;
        }

        // The inode of a mount does not tell: its file may have been renamed or removed before the restore.
        let mut losses = BTreeMap::new();
        for container in containers_among(&all, |_| has_seen_restore) {
            let started_at = container.members[0].stat.key.started_at();
            let is_restored = |path: &Path| self.fates.restored_at(path) >= Some(started_at);
            if let Some(loss) = container.mount_loss((&rescue.settings.mount_point, device), is_restored) {
                losses.insert(container.unit, loss);
            }
        }
        let is_lost = |process: &SeenProcess| {
            process.hold.is_some()
                || stale.contains_key(&process.view.process)
                || process
                    .unit
                    .as_ref()
                    .is_some_and(|unit| losses.contains_key(unit))
        };
        let mut containers = scan.containers(&all, is_lost).await;
        containers.sort_by_key(|container| !container.is_stale_writer());
        let mut writers_ended = Some(writers_ended);
        for container in &containers {
            if let Some(writers_ended) = writers_ended.take_if(|_| !container.is_stale_writer()) {
                writers_ended();
            }
            let mounted = mounted_fate(container, &stale);
            let by_inode = (mounted == FileFate::Replaced).then_some(MountLoss::Source);
            let loss = losses.get(container.unit).copied().or(by_inode);
            let holds = container.members.iter().any(|member| member.hold.is_some());
            let fate = if holds || loss.is_some() {
                FileFate::Replaced
            } else {
                mounted
            };
            if fate == FileFate::Replaced {
                let is_confined = loss == Some(MountLoss::Source);
                scan.end_after_restore(container, is_confined, memory).await;
            }
            names.extend((fate != FileFate::Present).then(|| (container.name(), fate)));
        }
        writers_ended
            .into_iter()
            .for_each(|writers_ended| writers_ended());
        // Such as that of a service's `BindPaths=`. The machine's own mounts have just been renewed.
        let has_own_copy = |process: &SeenProcess| {
            let mut copies = stale.get(&process.view.process).into_iter().flatten();
            copies.any(|copy| copy.fate == FileFate::Replaced && !machine_points.contains(&copy.point))
        };
        let stuck = all.iter().filter(|process| {
            (process.hold.is_some() || has_own_copy(process))
                && !process.is_in_container()
                && !is_protected(process)
        });
        let others = scan.restart_services(stuck.collect(), &all, memory).await;
        names.extend(others.into_iter().map(|name| (name, FileFate::Replaced)));

        memory.stopped_at.retain(|first, _| first.stat().is_some());
        if is_after_restore {
            rescue.has_ended_applications.notify_one();
            rescue.start_crashed(&*self.fates, self.handled_until).await;
            self.handled_until = Some(began_at);
        }
        *rescue.settings.shown.with_removed.lock() = BTreeSet::from_iter(names.keys().cloned());
        names.into_values().max().unwrap_or(FileFate::Present)
    }
}

impl ApplicationRescue {
    /// Starts the containers of Compose that have crashed, and have a mount of what was restored after `since`. The files that
    /// the restore has replaced are the likely cause.
    async fn start_crashed(&self, fates: &dyn FileFates, since: Option<Moment>) -> Option<()> {
        let docker = self.socket_of(RuntimeKind::Docker)?;
        let containers = briefly(docker.list_containers()).await?.ok()?;
        let is_restored = |mount: &DockerMount| {
            let path = match mount.source.strip_prefix(&self.settings.mount_point) {
                Ok(inside) => Some(Path::new("/").join(inside)),
                Err(_) if mount.is_local_volume() => None,
                Err(_) => fates.path_of_volume(&mount.name),
            };
            path.is_some_and(|path| fates.restored_at(&path) > since)
        };

        for container in containers.iter().filter(|container| container.has_crashed()) {
            if container.usable_mounts().any(is_restored) {
                tracing::warn!(
                    program = container.name(),
                    "starting a container that had crashed before a restore"
                );
                // If this start fails, the loop that starts applications tries again.
                let casualty = Casualty {
                    was_ended: true,
                    ..Casualty::new(Supervised::Container(container.id.clone()), self.now_ms())
                };
                self.change_record(|record| _ = record.casualties.insert(container.name(), casualty));
                self.begin_stop(&docker, &container.id, true);
            }
        }
        Some(())
    }
}

impl ProcessScan<'_> {
    /// Docker and the kubelet start containers from such mounts.
    async fn renew_machine_mounts(
        &self,
        machine: &MountView,
        copies: &[StaleCopy],
        device: u64,
        memory: &mut ScanMemory,
    ) {
        let replaced = Vec::from_iter(copies.iter().filter(|copy| copy.fate == FileFate::Replaced));
        if replaced.is_empty() {
            return;
        }
        let ids = replaced.iter().map(|copy| copy.id.clone()).collect();
        match self.replace(machine, device, None, Some(ids)).await {
            // A container that has started meanwhile has the old directory.
            Ok(()) => {
                let now = self.rescue.settings.clock.monotonic();
                memory.machine_repaired_at = memory.machine_repaired_at.max(Some(now));
            }
            Err(error) => memory.log_refusal("the machine", &error),
        }
        let is_new = |point: &str| {
            replaced
                .iter()
                .any(|copy| point.ends_with(&*copy.point.to_string_lossy()))
        };
        self.restrict_sandboxes(Some(device), is_new).await;
    }
}

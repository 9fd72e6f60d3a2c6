//! Restarts the applications whose files a restore has replaced, and reports those that keep a removed
//! directory.
//!
//! **Problem.** A restore swaps a directory for a restored copy, which has new inodes. An application with an
//! open file or a bind mount keeps the old ones. It would go on with old data, and could also write to the
//! restored files through an absolute path, as SQLite does with its journal.
//!
//! **Method.** The daemon calls [`ReplacedFileSearch::pass`] after each restore, and from time to time after
//! the removal of a directory. A pass reuses the code for dead mounts. It treats the present mount as dead,
//! but counts only the inodes that [`FileFates`] calls replaced. It kills the writers outside of containers,
//! renews the machine's own bind mounts, ends the containers, and restarts the services.
//!
//! Invariants:
//!
//! - The daemon pauses changes for a few seconds after a restore. The pass ends that pause only after it has
//!   dealt with all applications that write to replaced files.
//! - The daemon never waits for its own mount. It reads /proc, the kernel's cache and the metadata, and leaves
//!   the lookups for new bind mounts to the privileged helper.
//! - A directory that was only removed causes no restart.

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
use crate::restarts::AfterStop;
use crate::runtimes::{RuntimeKind, briefly};
use crate::supervised::Supervised;

/// What has become of a file or a directory that an application has. The worst fate comes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileFate {
    Present,
    /// A directory without a name. Nothing has taken its place, so a restart would not help.
    Removed,
    /// A restore has put another one in its place.
    Replaced,
}

/// Tells what has become of files. It answers from the node's metadata, without a call to the mount.
pub trait FileFates: Send + Sync + 'static {
    fn of_inode(&self, inode: u64) -> FileFate;

    /// When this daemon has seen the last restore of `path`, or of a directory above it. The path begins at
    /// the tree's root.
    fn restored_at(&self, path: &Path) -> Option<Moment>;

    /// The directory of a volume, from the tree's root.
    fn path_of_volume(&self, name: &str) -> Option<PathBuf>;

    /// Whether the inode is `path`, or lies below it. It can be false for a plain file below it, because the
    /// inode of a file does not name its directory.
    fn lies_in(&self, inode: u64, path: &Path) -> bool;
}

/// A bind mount of a directory or a file that was removed or replaced.
struct StaleCopy {
    /// The mount's id in the kernel's table.
    id: String,
    point: PathBuf,
    fate: FileFate,
    /// How a warning names it.
    name: String,
    /// Whether it lies directly in the root filesystem of its table.
    is_at_top: bool,
}

/// The fate of the directory or file that a bind mount shows.
fn fate_of(copy: &MountCopy<'_>, view: &MountView, fates: &dyn FileFates) -> FileFate {
    let root = shown_directory(&copy.entry);
    let point = copy.entry.point();
    let mut above = Path::new(&point).ancestors().skip(1);

    // If the mount point itself lies in the tree, a lookup of it would wait for this daemon, which the daemon
    // must never do. So judge by time: a sandbox that began before the restore has the old directory.
    if above.any(|above| {
        mount_table::mounted_on(&view.table, above).any(|mount| mount.device == copy.entry.device)
    }) {
        let predates_restore = fates.restored_at(&root) >= Some(view.process.started_at());
        return if predates_restore && !view.is_of_machine {
            FileFate::Replaced
        } else {
            FileFate::Present
        };
    }

    // Otherwise take the inode from the kernel's cache. The mount's id proves that the path has led to this
    // mount.
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    let path = view.process.path(&format!("root{point}"));
    let found = rustix::fs::statx(CWD, path, flags, StatxFlags::INO | StatxFlags::MNT_ID).ok();
    let found = found.filter(|found| found.stx_mnt_id.to_string() == copy.entry.id);
    match found.map_or(FileFate::Present, |found| fates.of_inode(found.stx_ino)) {
        // The directory was removed, but a restore has since filled its path again.
        FileFate::Removed if fates.restored_at(&root).is_some() => FileFate::Replaced,
        fate => fate,
    }
}

/// The stale bind mounts in one table. A mount of the whole tree is never stale.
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

/// The stale bind mounts of each mount table, by the table's oldest process.
type StaleCopies = BTreeMap<ProcessKey, Vec<StaleCopy>>;

/// The worst fate among the mounts that the container was given. Other mounts do not count: a container that
/// binds the machine's root directory also sees those of other containers.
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

/// Searches for the users of replaced files, and remembers what its earlier passes have done.
pub struct ReplacedFileSearch {
    rescue: Arc<ApplicationRescue>,
    fates: Arc<dyn FileFates>,
    memory: ScanMemory,
    /// The start of the last pass that has followed a restore.
    handled_until: Option<Moment>,
}

impl ReplacedFileSearch {
    #[must_use]
    pub fn new(rescue: Arc<ApplicationRescue>, fates: Arc<dyn FileFates>) -> Self {
        Self {
            rescue,
            fates,
            memory: ScanMemory::default(),
            handled_until: None,
        }
    }

    /// Makes one pass over all processes. `is_after_restore` is true for the first pass after a restore.
    ///
    /// Calls `writers_ended` as soon as no application with an old file can write to a restored one. Returns
    /// the worst fate that any application has, so that the caller knows whether to go on with passes.
    pub async fn pass(&mut self, is_after_restore: bool, writers_ended: impl FnOnce()) -> FileFate {
        let began_at = self.rescue.settings.clock.monotonic();
        let has_seen_restore = is_after_restore || self.handled_until.is_some();
        let rescue = &*self.rescue;
        let memory = &mut self.memory;
        let Some(mut mount) = rescue.device_on_mount_point().and_then(RecordedMount::of) else {
            writers_ended();
            return FileFate::Present;
        };

        // After a restore, no other node runs a second instance of an application. So spare the writers in a
        // login, such as an open editor.
        mount.may_have_successors = false;
        let device = mount.device;
        let mut scan = ProcessScan::new(rescue, vec![mount]);
        scan.fates = Some(Arc::clone(&self.fates));
        if is_after_restore {
            // If the kernel could not forget the old names in time, it keeps them for up to one lease. A
            // container that starts in that time can still get the old files, so it must count as one that a
            // restart helps.
            memory.machine_repaired_at = Some(began_at + LEASE_VALIDITY);
        }
        memory.machine_repaired_at.get_or_insert(began_at);

        let all = scan.kill_stale_writers().await;

        // Find the stale bind mounts in each mount table.
        let views: BTreeMap<ProcessKey, Arc<MountView>> = all
            .iter()
            .map(|process| (process.view.process, Arc::clone(&process.view)))
            .collect();
        let fates = Arc::clone(&self.fates);
        let judge = move || {
            views
                .iter()
                .map(|(first, view)| (*first, stale_copies(view, device, &*fates)))
                .collect::<StaleCopies>()
        };
        let mut stale = tokio::task::spawn_blocking(judge).await.unwrap_or_default();
        stale.retain(|_, copies| !copies.is_empty());

        // Renew the machine's own bind mounts first, because restarted containers inherit them. `names`
        // collects what `status` reports.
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

        // Also compare the paths of each container's mounts with the restored paths. The inode of a mount is
        // not enough, because its file may have been renamed or removed before the restore.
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

        // End the containers, the writers first. Changes may go on before the first container that is no
        // writer.
        containers.sort_by_key(|container| !container.is_stale_writer());
        let mut writers_ended = Some(writers_ended);
        for container in &containers {
            if !container.is_stale_writer()
                && let Some(writers_ended) = writers_ended.take()
            {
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
            if fate != FileFate::Present {
                names.insert(container.name(), fate);
            }
        }
        if let Some(writers_ended) = writers_ended {
            writers_ended();
        }

        // Restart the services that hold a replaced file, or have a bind mount of their own, as from
        // `BindPaths=`. Those that they share with the machine have just been renewed.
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

        *rescue.settings.shown.with_removed.lock() = names.keys().cloned().collect();
        names.into_values().max().unwrap_or(FileFate::Present)
    }
}

impl ApplicationRescue {
    /// Starts the containers of Compose that have crashed, and have a mount of what was restored after
    /// `since`. The files that the restore has replaced are the likely cause of the crash. `None` if Docker
    /// does not answer.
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
                self.begin_stop(&docker, &container.id, AfterStop::Restart);
            }
        }
        Some(())
    }
}

impl ProcessScan<'_> {
    /// Points the machine's own bind mounts of replaced directories at the restored ones. Docker and the
    /// kubelet start containers from such mounts.
    async fn renew_machine_mounts(
        &self,
        machine: &MountView,
        copies: &[StaleCopy],
        device: u64,
        memory: &mut ScanMemory,
    ) {
        let replaced: Vec<&StaleCopy> = copies
            .iter()
            .filter(|copy| copy.fate == FileFate::Replaced)
            .collect();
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

        // The kernel has passed the new mounts on to the sandboxes, without their restrictions.
        let is_new = |point: &str| {
            replaced
                .iter()
                .any(|copy| point.ends_with(&*copy.point.to_string_lossy()))
        };
        self.restrict_sandboxes(Some(device), is_new).await;
    }
}

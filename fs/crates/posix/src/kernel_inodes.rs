//! Decides whether this node still uses an orphan, which is a file or directory without a name. The leader
//! asks all nodes, and frees an orphan once none uses it.
//!
//! **Problem.** Open handles are not the only users. A bind mount, a working directory, a named pipe and a
//! call between its lookup and its open also hold an inode, and send no request that says so. Counting the
//! kernel's lookups would take memory for each cached inode, and a crash of the daemon could lose a FORGET,
//! the request with which the kernel takes such counts back.
//!
//! **Method.** The node asks the kernel whether it still has the inode. But the kernel also keeps an inode
//! for a mere cached name. So the node requests an *eviction*: the process that replays calls for inotify
//! (`watches/`) walks the orphan's cached path, and the kernel drops the name that has become wrong. The
//! leader's next question then finds the inode gone, unless something really uses it. If that process cannot
//! run, as without root, only open files count as used, and the daemon logs a warning.
//!
//! **Invariant.** Once this node has reported an orphan as unused, it refuses to open it, because the leader
//! may free it at any moment. It remembers that for the last few thousand orphans ([`REMEMBERED_MAX`]). A
//! node answers only after it has applied the removal, so each later open sees that the inode has no name,
//! and checks this record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raftstore::meta::Ino;

use super::{RemoteChanges, Vfs};

/// Inodes in each table of [`KernelOrphans`]. It is safe to forget older ones: the leader acts only on the
/// answers to its latest question, which has far fewer inodes.
const REMEMBERED_MAX: usize = 4096;
/// The leader's 1st, 2nd, 4th, 8th and 16th question about an orphan cause an eviction. If these have not
/// helped, an application uses the inode, and only one in this many questions causes another.
const EVICTION_QUESTIONS_MAX: u32 = 32;

/// The kernel's table of inodes. `fuse` tests it with an empty notification.
pub trait KernelInodes: Send + Sync + 'static {
    /// Whether the kernel has the inode, in use or only in its cache. Must not wait for a request.
    fn has(&self, ino: Ino) -> bool;
}

#[derive(Default)]
pub(super) struct KernelOrphans {
    /// The kernel, and the queue that takes requests for evictions. Unset until the mount is served.
    kernel: OnceLock<(Arc<dyn KernelInodes>, Arc<RemoteChanges>)>,
    /// Set while the replaying process cannot make calls on the mount. A cached name would then keep a
    /// removed file's space, so only open files count as used.
    pub(super) cannot_evict: AtomicBool,
    /// The inodes that this node has reported as unused, in a newer and an older set. A full newer set
    /// replaces the older one. The cluster may be about to free them.
    unused: Mutex<[BTreeSet<Ino>; 2]>,
    /// How often the leader has asked for each inode that only the kernel keeps.
    questions: Mutex<BTreeMap<Ino, u32>>,
}

impl Vfs {
    /// An [`Announcer`](super::Announcer) must work on `changes`, because it evicts cached names.
    pub fn set_kernel_inodes(&self, kernel: Arc<dyn KernelInodes>, changes: Arc<RemoteChanges>) {
        changes.set_own_session(self.backend.session());
        let _ = self.orphans.kernel.set((kernel, changes));
    }

    /// Returns the orphans that the leader must not free. No application on this node can open the others
    /// afterwards.
    #[must_use]
    pub fn used_among(&self, orphans: &[Ino]) -> Vec<Ino> {
        let mut used = orphans.to_vec();
        // Until the mount is served, the node does not know what the kernel has.
        let Some(changes) = self.remote_changes() else {
            return used;
        };
        used.retain(|ino| self.is_used(*ino));

        // An orphan that only the kernel keeps may be a mere cached name. Try to evict it, ever more seldom.
        for ino in used.iter().filter(|ino| !self.open.is_open(**ino)) {
            let mut questions = self.orphans.questions.lock();
            if questions.len() >= REMEMBERED_MAX {
                questions.clear();
            }
            let count = questions.entry(*ino).or_default();
            *count = count.wrapping_add(1);
            if count.is_power_of_two() || count.is_multiple_of(EVICTION_QUESTIONS_MAX) {
                changes.request_eviction(*ino);
            }
        }
        used
    }

    /// The open inodes, and the orphans that only the kernel keeps, such as that of a bind mount.
    #[must_use]
    pub fn held_inodes(&self) -> Vec<Ino> {
        let mut held: BTreeSet<Ino> = self.orphans.questions.lock().keys().copied().collect();
        held.retain(|ino| self.kernel_has(*ino));
        held.extend(self.open.list());
        held.into_iter().collect()
    }

    /// Drops the uncommitted bytes of a file if it has no name and no user. Nobody could read them any more.
    pub fn forget_unreadable(&self, ino: Ino) {
        self.backend.forget_unreadable(ino, &|| self.is_used(ino));
    }

    /// Whether this node uses an orphan. A negative answer is final: it is recorded, and later opens fail.
    fn is_used(&self, ino: Ino) -> bool {
        if !self.orphans.cannot_evict.load(Ordering::Relaxed) && self.kernel_has(ino) {
            return true;
        }

        // An open registers itself in `self.open` before it takes this lock, in `is_kept_for_kernel`. So
        // either this check sees the open, or the open sees the inode among the unused ones.
        let [newer, older] = &mut *self.orphans.unused.lock();
        if self.open.is_open(ino) {
            return true;
        }
        if newer.len() >= REMEMBERED_MAX {
            *older = std::mem::take(newer);
        }
        newer.insert(ino);
        false
    }

    /// Whether the kernel has the orphan, and this node has not reported it as unused. The leader then has
    /// not begun to free it, and will not while the caller's open is registered.
    pub(super) fn is_kept_for_kernel(&self, ino: Ino) -> bool {
        self.kernel_has(ino)
            && !self
                .orphans
                .unused
                .lock()
                .iter()
                .any(|unused| unused.contains(&ino))
    }

    pub(super) fn kernel_has(&self, ino: Ino) -> bool {
        self.orphans
            .kernel
            .get()
            .is_some_and(|(kernel, _)| kernel.has(ino))
    }

    /// The queue of changes for inotify watchers. `None` until the mount is served.
    pub(super) fn remote_changes(&self) -> Option<&RemoteChanges> {
        self.orphans.kernel.get().map(|(_, changes)| &**changes)
    }
}

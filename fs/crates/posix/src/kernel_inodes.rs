//! An inode without a name lives as long as the kernel has it.
//!
//! A bind mount, a working directory, a named pipe and a call between its lookup and its open send no request that
//! says so. The node asks the kernel, so it keeps no count that could grow, or be lost with a daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raftstore::meta::Ino;

use super::{RemoteChanges, Vfs};

/// The leader acts only on its latest question, which has far fewer inodes.
const REMEMBERED_MAX: usize = 4096;
/// If evictions have not helped, an application uses the inode. Then only every so many questions cause another one.
const EVICTION_QUESTIONS_MAX: u32 = 32;

pub trait KernelInodes: Send + Sync + 'static {
    /// Whether the kernel has the inode, in use or only in its cache. Must not wait for a request.
    fn has(&self, ino: Ino) -> bool;
}

#[derive(Default)]
pub(super) struct KernelOrphans {
    kernel: OnceLock<(Arc<dyn KernelInodes>, Arc<RemoteChanges>)>,
    /// Without evictions, a cached name would keep a file's space. Then only open files count.
    pub(super) cannot_evict: AtomicBool,
    /// The newer and the older inodes that this node has called unused. The cluster may be about to free them.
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

    /// Returns the orphans that the leader must not free. No application on this node can open the others afterwards.
    #[must_use]
    pub fn used_among(&self, orphans: &[Ino]) -> Vec<Ino> {
        let mut used = orphans.to_vec();
        // Until the mount is served, the node does not know what the kernel has.
        let Some(changes) = self.remote_changes() else {
            return used;
        };
        used.retain(|ino| self.is_used(*ino));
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
        let mut held = BTreeSet::from_iter(self.orphans.questions.lock().keys().copied());
        held.retain(|ino| self.kernel_has(*ino));
        held.extend(self.open.list());
        held.into_iter().collect()
    }

    /// Bytes that nobody can read any more need not be committed.
    pub fn forget_unreadable(&self, ino: Ino) {
        self.backend.forget_unreadable(ino, &|| self.is_used(ino));
    }

    /// For an orphan. A negative answer is final.
    fn is_used(&self, ino: Ino) -> bool {
        if !self.orphans.cannot_evict.load(Ordering::Relaxed) && self.kernel_has(ino) {
            return true;
        }
        // An open registers itself before it takes this lock. So one of the two sees the other.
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

    /// Whether the orphan is still whole, and stays so for an open that is registered.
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

    pub(super) fn remote_changes(&self) -> Option<&RemoteChanges> {
        self.orphans.kernel.get().map(|(_, changes)| &**changes)
    }
}

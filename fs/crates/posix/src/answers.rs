//! Answers the kernel's lookup, getattr and readdirplus requests, and decides how long it may cache each
//! answer. `fuse` calls this for the requests of applications.
//!
//! **Caching.** The kernel uses a cached answer without asking, so the answer must rest on a *lease*: this
//! node's permission to use the inode, which the leader recalls before another node may change it. The node
//! invalidates the answer before it returns the lease. Each `answer_` method takes a *stamp* before it reads
//! the metadata, and afterwards asks the backend for a *permit*: the time for which the kernel may cache the
//! answer. That time is zero if the inode has changed since the stamp, or if its lease has arrived only since
//! then, because the answer may then be outdated already. The node cannot return the lease while the permit
//! exists, and the caller drops the permit only after the kernel has the answer. So no invalidation can
//! overtake the answer that it is meant for. Attributes reach the kernel only after it has dropped the file's
//! stale pages ([`Vfs::for_kernel`]).
//!
//! **Renames that race.** The kernel looks up both names before it renames. If they lead to one inode, it
//! reports success and sends no request. Suppose that another node makes the same rename between the two
//! lookups: both callers would succeed, although one must get ENOENT. So if the lookup of a renaming thread
//! may have met such a race, the node answers ESTALE, and the kernel repeats the whole call once. If the race
//! recurs in that second attempt, another ESTALE would reach the application. So the node then answers that
//! the target does not exist. That makes the kernel send the rename, which is decided on the true names.
//! `path_walks.rs` follows these attempts for each thread. It keeps the thread's previous lookup, and whether
//! the call is in its second attempt. A needless ESTALE in a first attempt costs only the repetition.
//!
//! **inotify.** The kernel reports only changes that it has made itself. So a process of this node *replays*
//! the changes of other nodes as calls on the mount, which makes the kernel send the events. `self.replay`
//! keeps the answers to applications in step with those calls.

use std::time::Duration;

use bramble_backend::{CachePermit, CacheStamp, CachedAnswer, KernelCache as _, KernelEntry, ReadSet};
use bytes::Bytes;
use raftstore::meta::{FileKind, Ino, Inode, Refusal};

use super::listings::ListedAttributes;
use super::path_walks::{AnsweredLookup, Attempt, LookupOutcome};
use super::vfs::FoundName;
use super::watches::parked_directory;
use super::{DirEntry, FsError, Vfs};

/// For this time after a lookup was answered with ESTALE, the kernel may cache no answer about a directory.
/// So the second attempt of the rename has to ask for the directory's attributes, which shows that it has
/// begun.
const UNCACHED_TIME: Duration = Duration::from_millis(250);

impl Vfs {
    /// Looks a name up for a calling thread. `None` if it does not exist. `is_renaming` says whether the
    /// thread waits in a rename. That future reads `/proc`, so only the few lookups that may have met a race
    /// await it.
    pub async fn answer_lookup(
        &self,
        thread: u32,
        parent: Ino,
        name: Bytes,
        is_renaming: impl Future<Output = bool>,
    ) -> Result<(Option<Inode>, CachePermit), FsError> {
        self.replay.note_path_walk();
        let (last, attempt) = self.walks.next_request(thread, Some((parent, &name)));

        // If the kernel had the name in its cache, it takes ESTALE or "missing" only as a reason to drop the
        // name, and asks again at once. That request must get the same answer, or the first attempt would go
        // on with the inode after all. `Refused` means that the answer was ESTALE, and `Hidden` that an
        // existing target was reported as missing.
        let last_of_this_name = last.as_ref().filter(|last| last.is_of(parent, &name));
        match last_of_this_name.map(|last| last.outcome) {
            Some(LookupOutcome::Refused) => return Err(Refusal::Stale.into()),
            Some(LookupOutcome::Hidden) => return Ok((None, CachePermit::none())),
            _ => {}
        }

        let note = |outcome| {
            let name = name.clone();
            self.walks.answered(
                thread,
                AnsweredLookup {
                    parent,
                    name,
                    outcome,
                },
            );
        };
        let stamp = self.stamp();
        let Some(FoundName { inode, is_new }) = self.find_name(parent, &name).await? else {
            // A cached directory can be in the way of a replayed call that needs its name. The node then
            // *parks* it: the kernel then has it under a temporary name (`watches/moves.rs`). A path walk
            // that has found the directory just before asks for that name. After "missing", the kernel would
            // drop the directory with the mounts below it.
            if let Some(parked) =
                parked_directory(&self.backend.reader(), &name)?.filter(|parked| parked.parent == parent)
            {
                return Ok((Some(self.getattr(parked.ino).await?), CachePermit::none()));
            }
            note(LookupOutcome::Missing);
            return Ok((
                None,
                self.cache_permit(CachedAnswer::missing(parent, name), stamp),
            ));
        };

        // Two signs of a rename that another node has just made. Either this thread's previous lookup found
        // the same inode under a name that it no longer has (`has_moved`). Or this node has learned of the
        // name only now (`is_new`). The second sign counts only in a first attempt, in which the kernel may
        // have taken the old name from its cache, so that there is no previous lookup to compare.
        let has_moved = last.is_some_and(|last| {
            last.outcome == LookupOutcome::Found(inode.ino)
                && !last.is_of(parent, &name)
                && self.lookup_local(last.parent, &last.name).ok().flatten() != Some(inode.ino)
        });
        if (has_moved || (is_new && attempt == Attempt::First)) && is_renaming.await {
            if attempt == Attempt::Second {
                note(LookupOutcome::Hidden);
                return Ok((None, CachePermit::none()));
            }

            // The thread's next lookup of this name can be one of two things. It can repeat this lookup
            // within the first attempt, and must then get ESTALE again (see above). Or it belongs to the
            // second attempt, and must not. So make the kernel forget the directory's attributes. The second
            // attempt then begins with a request for them, and any request in between clears the thread's
            // previous lookup.
            *self.uncached_until.lock() = self.clock.monotonic() + UNCACHED_TIME;
            self.forget(vec![KernelEntry::Attributes(parent)]).await;
            note(LookupOutcome::Refused);
            return Err(Refusal::Stale.into());
        }

        note(LookupOutcome::Found(inode.ino));
        self.listings.note_lookup(thread, parent);
        let inode = self.for_kernel(inode).await;
        let permit = self.permit_for(&inode, CachedAnswer::name(parent, name, inode.ino), stamp);
        Ok((Some(inode), permit))
    }

    /// Returns the attributes of an inode for a calling thread.
    pub async fn answer_getattr(&self, thread: u32, ino: Ino) -> Result<(Inode, CachePermit), FsError> {
        self.replay.note_path_walk();
        self.walks.next_request(thread, None);

        let stamp = self.stamp();
        let inode = self.for_kernel(self.getattr(ino).await?).await;
        let permit = self.permit_for(&inode, CachedAnswer::attributes(ino), stamp);
        Ok((inode, permit))
    }

    /// As [`Vfs::read_dir`], with the attributes of those entries that the kernel may cache. It has no use
    /// for the attributes of other entries.
    pub async fn answer_listing(
        &self,
        thread: u32,
        ino: Ino,
        handle: u64,
        cookie: u64,
        entries_max: usize,
    ) -> Result<Vec<(DirEntry, Option<(Inode, CachePermit)>)>, FsError> {
        let mut stamp = self.stamp();
        let mut entries = self.read_dir(ino, handle, cookie, entries_max).await?;

        // Taking a lease makes a writer on another node commit, which a plain `ls` must not cause. So
        // `wanted` is `All` only if the thread evidently uses attributes, as `ls -l` does. `is_fresh` says
        // whether this node can read the attributes without asking for their leases.
        let wanted = self.listings.next_page(thread, ino, handle, entries.len());
        if wanted == ListedAttributes::All {
            let inodes: Vec<Ino> = entries.iter().map(|entry| entry.ino).collect();
            if !self.backend.is_fresh(ReadSet::attributes(&inodes)) {
                self.refresh(ReadSet::attributes(&inodes)).await?;
                // Read the page again, because the kernel may cache only what was read under the new leases.
                // Without their attributes in the page, the kernel would send a lookup for each file.
                stamp = self.stamp();
                entries = self.read_dir(ino, handle, cookie, entries_max).await?;
            }
        }

        let reader = self.backend.reader();
        let mut inodes = Vec::with_capacity(entries.len());
        for entry in &entries {
            let is_wanted = wanted != ListedAttributes::None && !matches!(&entry.name[..], b"." | b"..");
            if is_wanted
                && self.backend.is_fresh(ReadSet::attributes(&[entry.ino]))
                && let Some(inode) = reader.inode(entry.ino)?
            {
                // The kernel learns of this inode without a lookup. So note here that this node has seen its
                // number, and in which directory.
                self.open.record_ino(inode.ino);
                self.load.trees.note_parent(inode.ino, inode.kind, ino);
                inodes.push(Some(self.for_kernel(inode).await));
            } else {
                inodes.push(None);
            }
        }

        // A permit keeps this node from returning its lease, so the permits are taken after all waits.
        let with_permit = |(entry, inode): (DirEntry, Option<Inode>)| {
            let cached = inode.and_then(|inode| {
                let answer = CachedAnswer::name(ino, entry.name.clone(), inode.ino);
                let permit = self.permit_for(&inode, answer, stamp);
                (!permit.time.is_zero()).then_some((inode, permit))
            });
            (entry, cached)
        };
        Ok(entries.into_iter().zip(inodes).map(with_permit).collect())
    }

    /// Prepares attributes for a reply. They show the kernel the changes of other nodes, so this waits until
    /// the kernel has dropped the pages that these changes made stale. Otherwise, an application could see a
    /// new mtime and old contents. A file without blocks that a mapping may have filled is also shown as
    /// allocated.
    pub async fn for_kernel(&self, mut inode: Inode) -> Inode {
        let ino = inode.ino;
        if inode.allocated_bytes == 0 && self.may_have_changed_pages(ino) {
            // A mapping may have filled the file without a request. tar would take a file without blocks for
            // one hole, and skip it. If the file has a block, tar asks lseek, which collects the changed
            // pages.
            inode.allocated_bytes = inode.size.min(1);
        }

        self.invalidations().wait_delivered(ino).await;
        // The reply to a replayed setattr may be on its way with an older size. The kernel would take that
        // size even after a newer one, so this answer must come later.
        self.replay.wait_for_size(ino).await;
        inode
    }

    /// A request of this thread has failed. After ESTALE, the kernel begins the second attempt of the call.
    pub fn note_failure(&self, thread: u32, error: &FsError) {
        if matches!(error, FsError::Refused(Refusal::Stale)) {
            self.walks.begin_second_attempt(thread);
        }
    }

    /// The thread's call has found all its names. `fuse` knows that when the rename itself arrives, or when
    /// an open has succeeded.
    pub fn end_path_walk(&self, thread: u32) {
        self.walks.end(thread);
    }

    /// As [`Vfs::cache_permit`], but without caching in the cases where a lease is not enough.
    fn permit_for(&self, inode: &Inode, answer: CachedAnswer, stamp: CacheStamp) -> CachePermit {
        let may_cache = match inode.kind {
            FileKind::Directory => {
                self.replay.note_named(inode.ino, &answer);
                self.clock.monotonic() >= *self.uncached_until.lock()
            }
            // The kernel does not notice when a write clears setuid or setgid.
            _ => inode.mode & 0o6000 == 0 && self.do_writers_allow_caching(inode, answer.kind()),
        };
        if may_cache {
            self.cache_permit(answer, stamp)
        } else {
            CachePermit::none()
        }
    }
}

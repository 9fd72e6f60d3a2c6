//! Names and attributes as the kernel gets them, with the time for which it may cache them.

use std::time::Duration;

use bramble_backend::{CachePermit, CacheStamp, CachedAnswer, KernelCache as _, KernelEntry, ReadSet};
use bytes::Bytes;
use raftstore::meta::{FileKind, Ino, Inode, Refusal};

use super::listings::ListedAttributes;
use super::path_walks::{AnsweredLookup, LookupOutcome};
use super::vfs::FoundName;
use super::watches::parked_directory;
use super::{DirEntry, FsError, Vfs};

/// For this time after a refused lookup, the kernel may not cache attributes of directories.
const UNCACHED_TIME: Duration = Duration::from_millis(250);

impl Vfs {
    /// Looks a name up for a calling thread. `None` if it does not exist. `is_renaming` says whether the thread
    /// waits in a rename; few lookups need to know that.
    pub async fn answer_lookup(
        &self,
        thread: u32,
        parent: Ino,
        name: Bytes,
        is_renaming: impl Future<Output = bool>,
    ) -> Result<(Option<Inode>, CachePermit), FsError> {
        self.replay.note_path_walk();
        let (last, is_repeated) = self.walks.next_request(thread, Some((parent, &name)));
        // If the kernel knew the name, it discards an error and asks again at once.
        match last
            .as_ref()
            .filter(|last| last.is_of(parent, &name))
            .map(|last| last.outcome)
        {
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
            // A path walk can have found the directory just before it was parked. "Missing" would drop its mounts.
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
        // If both names of a rename lead to one inode, the kernel reports success without a request. That is wrong
        // if another node has just made this rename. In a first attempt, the kernel may have the old name from its
        // cache: then this node learns of the new one only during this lookup.
        let has_moved = last.is_some_and(|last| {
            last.outcome == LookupOutcome::Found(inode.ino)
                && !last.is_of(parent, &name)
                && self.lookup_local(last.parent, &last.name).ok().flatten() != Some(inode.ino)
        });
        if (has_moved || (is_new && !is_repeated)) && is_renaming.await {
            if is_repeated {
                note(LookupOutcome::Hidden);
                return Ok((None, CachePermit::none()));
            }
            // The second attempt then asks for the directory first. So it differs from a kernel that asks again.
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

    pub async fn answer_getattr(&self, thread: u32, ino: Ino) -> Result<(Inode, CachePermit), FsError> {
        self.replay.note_path_walk();
        self.walks.next_request(thread, None);
        let stamp = self.stamp();
        let inode = self.for_kernel(self.getattr(ino).await?).await;
        let permit = self.permit_for(&inode, CachedAnswer::attributes(ino), stamp);
        Ok((inode, permit))
    }

    /// As [`Vfs::read_dir`], with those attributes that the kernel may cache. It has no use for others.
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
        let wanted = self.listings.next_page(thread, ino, handle, entries.len());
        if wanted == ListedAttributes::All {
            let inodes: Vec<Ino> = entries.iter().map(|entry| entry.ino).collect();
            if !self.backend.is_fresh(ReadSet::attributes(&inodes)) {
                self.refresh(ReadSet::attributes(&inodes)).await?;
                // The kernel may cache only what was read under the new leases. After a page without attributes, it would
                // ask for each of the following files alone.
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
                self.open.record_ino(inode.ino);
                self.load.trees.note_parent(inode.ino, inode.kind, ino);
                inodes.push(Some(self.for_kernel(inode).await));
            } else {
                inodes.push(None);
            }
        }
        // Permits pin leases, so they come after all waits.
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

    /// Attributes show the kernel the changes of other nodes. So this first makes it drop the pages that these
    /// changes made stale. Otherwise, an application could see a new mtime and old contents.
    pub async fn for_kernel(&self, mut inode: Inode) -> Inode {
        let ino = inode.ino;
        if inode.allocated_bytes == 0 && self.may_have_changed_pages(ino) {
            // tar takes a file without blocks for one hole. With a block, it asks lseek.
            inode.allocated_bytes = inode.size.min(1);
        }
        self.invalidations().wait_delivered(ino).await;
        self.replay.wait_for_size(ino).await;
        inode
    }

    /// A request of this thread has failed.
    pub fn note_failure(&self, thread: u32, error: &FsError) {
        if matches!(error, FsError::Refused(Refusal::Stale)) {
            self.walks.begin_repeat(thread);
        }
    }

    /// The thread's call has found all its names.
    pub fn end_path_walk(&self, thread: u32) {
        self.walks.end(thread);
    }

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

//! Opening, creating and closing files and directories.
//!
//! An open can race with the removal of its file on another node, after which the leader frees the inode
//! unless some node uses it. So an open first registers itself (`open_inodes.rs`), and only then checks that
//! the inode is still there. If it is gone or may be freed, the open fails with ESTALE, and the kernel looks
//! the name up again. A creation learns its inode only from the reply, and registers it then. Until then, it
//! counts as an open of all inodes that are newer than those which this node has seen.
//!
//! An open returns a *handle*, the number by which the kernel names the open file. `release` comes after the
//! last descriptor of a handle is closed. `sync.rs` has the close of each descriptor, which can wait and
//! report errors.
//!
//! If a daemon dies, the kernel repeats its unanswered requests for the next one. So a repeated open first
//! closes the handle of its first attempt, and a repeated release does no harm.

use bramble_backend::mount_log::repeated_request;
use bramble_backend::{FileClose, ReadSet};
use raftstore::meta::{AttrChange, FileKind, Ino, Inode, NO_PROJECT, NewInode, Op, Refusal, Reply};

use super::free_space::ENTRY_BYTES;
use super::open_handles::handle_of_request;
use super::open_inodes::Opening;
use super::vfs::{LOOKUP_TRIES, check_name_length, present};
use super::{Caller, FsError, OpenCache, OpenFlags, OpenedFile, Vfs};

impl Vfs {
    /// Opens a file. The kernel has checked the permissions.
    pub async fn open(&self, ino: Ino, flags: OpenFlags) -> Result<OpenedFile, FsError> {
        self.open_for(ino, flags, None).await
    }

    /// As [`Vfs::open`]. If the kernel runs the file as a binary, `execution` is a number for this run.
    pub async fn open_for(
        &self,
        ino: Ino,
        flags: OpenFlags,
        execution: Option<u64>,
    ) -> Result<OpenedFile, FsError> {
        let _earlier = self.close_unanswered();
        let opening = self.open.begin_open(ino);

        let writes = flags.write || flags.truncate;
        // This waits if another node that writes the file has just come back after a silence: the caller may
        // be that writer's successor, and the two must not run together.
        self.backend.announce_open(ino, writes).await;
        let inode = self.still_there(&opening, ino).await?;
        if writes && inode.kind == FileKind::Regular {
            self.check_writable(&inode)?;
            self.check_not_running(&inode).await?;
        }
        // A snapshot that an application reads is not removed to make space.
        self.keep_snapshot(self.snapshot_of(&inode)?).await;

        let earlier_size_bytes = inode.size;
        let inode = self.truncate_if_asked(inode, flags).await?;
        // The application must not read pages that an earlier change has made stale.
        self.invalidations().wait_delivered(ino).await;

        let handle = self.handle_number();
        if let Some(token) = execution {
            // In a box, because few opens need this large future.
            Box::pin(self.mark_running(ino, handle, token)).await?;
        }
        self.add_handle(ino, handle, flags, earlier_size_bytes);
        opening.succeed();

        // If this daemon has given the kernel no page of the file, any cached pages come from an earlier
        // daemon. Nothing has kept them current since, so the kernel must drop them.
        let is_known = self.invalidations().is_cached(ino);
        Ok(OpenedFile {
            handle,
            inode,
            cache: if is_known {
                OpenCache::Keep
            } else {
                OpenCache::Renew
            },
        })
    }

    /// Returns the handle.
    pub async fn open_dir(&self, ino: Ino) -> Result<u64, FsError> {
        let _earlier = self.close_unanswered();
        let opening = self.open.begin_open(ino);
        let inode = self.still_there(&opening, ino).await?;
        if inode.kind != FileKind::Directory {
            return Err(Refusal::NotDirectory.into());
        }

        opening.succeed();
        let handle = self.new_handle(ino, OpenFlags::default());
        self.directory_locks.opened(ino, handle);
        Ok(handle)
    }

    /// Creates a regular file and opens it. Without `flags.exclusive`, opens the file that has the name
    /// already. With an empty name, the file has none.
    pub async fn create(
        &self,
        parent: Ino,
        name: &[u8],
        new: NewInode,
        flags: OpenFlags,
    ) -> Result<OpenedFile, FsError> {
        let _earlier = self.close_unanswered();
        check_name_length(name)?;
        self.check_space(ENTRY_BYTES).await?;

        for _ in 0..LOOKUP_TRIES {
            if let Some(file) = self.try_create(parent, name, new.clone(), flags).await? {
                self.memory_files.note_name(parent, name, file.inode.ino);
                self.load
                    .trees
                    .note_parent(file.inode.ino, file.inode.kind, parent);
                return Ok(file);
            }
        }
        Err(Refusal::Stale.into())
    }

    /// Returns `None` if the name existed, and another node removed its file before the open.
    async fn try_create(
        &self,
        parent: Ino,
        name: &[u8],
        new: NewInode,
        flags: OpenFlags,
    ) -> Result<Option<OpenedFile>, FsError> {
        let caller = Caller {
            uid: new.uid,
            gid: new.gid,
        };
        // Protects the new inode from being freed before it is registered as open.
        let creating = self.open.begin_create();
        let reply = self
            .submit(Op::Create {
                parent,
                name: name.to_vec().into(),
                new,
                exclusive: flags.exclusive,
                ino: None,
            })
            .await?;

        match reply {
            Reply::Inode(inode) => {
                self.open.record_ino(inode.ino);
                let handle = self.new_handle(inode.ino, flags);
                self.open.begin_open(inode.ino).succeed();
                drop(creating);
                Ok(Some(OpenedFile {
                    handle,
                    inode,
                    cache: OpenCache::Keep,
                }))
            }
            // Another application has just created the file, so the kernel has not checked its permissions.
            Reply::Existing(inode) if may_surely_open(&inode, caller, flags) => {
                drop(creating);
                match self.open(inode.ino, flags).await {
                    Err(FsError::Refused(Refusal::Stale)) => Ok(None),
                    opened => opened.map(Some),
                }
            }
            // ESTALE makes the kernel look the name up again, and repeat the call with its own permission
            // checks.
            Reply::Existing(_) => Err(Refusal::Stale.into()),
            other => Err(FsError::unexpected(&other)),
        }
    }

    /// Closes a handle, and releases its open-file-description and flock locks.
    pub async fn release(&self, ino: Ino, handle: u64) -> Result<(), FsError> {
        // A mapping outlives its descriptor, so this can be the first sign that its writes have ended.
        if self
            .locks
            .open_handle(ino, Some(handle))
            .is_some_and(|open| open.writes)
        {
            // A *repeated* close is that of a further descriptor of a handle, which may still be written. Now
            // no descriptor remains, so this close counts in full.
            let close = FileClose {
                is_repeated: false,
                ..self.locks.note_close(ino, handle)
            };
            // No application waits for this request, or could get its error.
            drop(self.backend.begin_close(ino, close));
        }

        let unlocked = self.unlock_handle(ino, handle).await;
        self.close(ino, handle);
        self.forget_unreadable(ino);
        unlocked
    }

    /// Returns the files that may be open for writing on this node, or have uncommitted changes. Another node
    /// asks this before it gives its inotify watchers IN_CLOSE_WRITE.
    #[must_use]
    pub fn unfinished_among(&self, inodes: &[Ino]) -> Vec<Ino> {
        // A file is first being opened, then open for writing, and then uncommitted. The checks have the same
        // order, so it cannot slip between two of them.
        let is_written = |ino: &Ino| self.open.is_opening(*ino) || self.locks.is_written(*ino);
        let (mut unfinished, closed): (Vec<_>, Vec<_>) = inodes.iter().copied().partition(is_written);
        let uncommitted = self.backend.uncommitted_inodes();
        unfinished.extend(closed.into_iter().filter(|ino| uncommitted.contains(ino)));
        unfinished
    }

    /// The inodes with uncommitted changes, each with whether an application has it open for writing.
    #[must_use]
    pub fn uncommitted_inodes(&self) -> Vec<(Ino, bool)> {
        let inodes = self.backend.uncommitted_inodes().into_iter();
        inodes.map(|ino| (ino, self.locks.is_written(ino))).collect()
    }

    /// The inode of each writable handle, in ascending order.
    #[must_use]
    pub fn written_files(&self) -> Vec<Ino> {
        self.locks.written_files()
    }

    /// The inodes on which applications of this node may hold locks, or have lost them with a session.
    #[must_use]
    pub fn locked_files(&self) -> std::collections::BTreeSet<Ino> {
        self.locks.locked_files()
    }

    pub fn release_dir(&self, ino: Ino, handle: u64) {
        self.listings.closed(ino, handle);
        self.directory_locks.closed(handle);
        self.close(ino, handle);
    }

    /// If the kernel repeats this request, the last daemon may have opened a handle for it, and died before
    /// its answer. No application would ever close that handle, so this does. The result keeps the inode
    /// alive until the repeat has opened it.
    fn close_unanswered(&self) -> Option<Opening> {
        let handle = handle_of_request(repeated_request()?);
        let ino = self.locks.inode_of_handle(handle)?;
        let kept = self.open.begin_open(ino);
        self.release_dir(ino, handle);
        Some(kept)
    }

    fn close(&self, ino: Ino, handle: u64) {
        // The handle may be closed already: the kernel repeats a release that the last daemon has not
        // answered.
        if self.locks.closed(ino, handle) {
            self.open.close(ino);
            self.mapped_pages
                .forget_unless(ino, || self.locks.is_written(ino));
            self.unmark_unless_written(ino);
        }
    }

    /// Returns the inode. ESTALE if it has no name, unless this node has it open already or keeps it for the
    /// kernel (`kernel_inodes.rs`). The leader may free any other such inode at any moment.
    async fn still_there(&self, opening: &Opening, ino: Ino) -> Result<Inode, FsError> {
        // Wait until this node's copy shows every acknowledged change of the inode. The root is an exception:
        // it can be opened without a majority. That shows no stale entries, because each page of a listing
        // waits until the directory is current.
        self.refresh_or_keep_root(ReadSet::whole(&[ino])).await?;
        let inode = present(&self.backend.reader(), ino)?;
        if inode.nlink == 0 && !opening.was_open && !self.is_kept_for_kernel(ino) {
            return Err(Refusal::Stale.into());
        }
        Ok(inode)
    }

    /// EROFS for files in a snapshot, in an unfinished copy, or in a removed tree. The file's *project*, the
    /// directory tree in which its space is counted, says which it is.
    fn check_writable(&self, inode: &Inode) -> Result<(), FsError> {
        if inode.project == NO_PROJECT {
            return Ok(());
        }
        let reader = self.backend.reader();
        let project = reader.project(inode.project)?;
        let level = reader.feature_level()?;
        if project.is_some_and(|project| project.is_read_only(inode, level)) {
            return Err(Refusal::ReadOnly.into());
        }
        Ok(())
    }

    /// Carries out O_TRUNC, and returns the inode after it.
    async fn truncate_if_asked(&self, inode: Inode, flags: OpenFlags) -> Result<Inode, FsError> {
        if !flags.truncate || inode.kind != FileKind::Regular {
            return Ok(inode);
        }

        // A truncation that frees space is allowed even when the journals are nearly full.
        if inode.allocated_bytes == 0 {
            self.check_journal_space().await?;
        }
        self.drop_capability(&inode).await?;

        let ino = inode.ino;
        let session = self.call_session();
        let change = AttrChange {
            size: Some(0),
            kill_suid_sgid: flags.kill_suid_sgid,
            ..AttrChange::default()
        };
        let op = Op::SetAttr { ino, change };
        let truncated = self.submit_in_for_inode(session, op).await?;

        self.removals.note_truncation(ino, inode.allocated_bytes);
        self.repay_truncation(ino, inode.size, inode.size);
        Ok(truncated)
    }
}

/// Whether the caller is certainly allowed to open the file. Supplementary groups and ACLs are not known
/// here.
fn may_surely_open(inode: &Inode, caller: Caller, flags: OpenFlags) -> bool {
    if inode.kind != FileKind::Regular {
        return false;
    }
    if caller.is_root() && !flags.is_mapped_root {
        return true;
    }

    let mut wanted = 0;
    if flags.read {
        wanted |= 0o4;
    }
    if flags.write || flags.truncate {
        wanted |= 0o2;
    }
    // Only the owner's bits are certain: no group or ACL can override them.
    caller.uid == inode.uid && (inode.mode >> 6) & wanted == wanted
}

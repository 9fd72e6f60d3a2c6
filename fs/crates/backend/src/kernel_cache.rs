//! How a backend controls the kernel's caches of names, attributes and pages.
//!
//! The kernel answers many calls from these caches, without asking the daemon. That is correct only while
//! this node holds the *leases* of the cached inodes: the leader's promises that no other node changes them.
//! So before the backend returns a lease to the leader, it must make the kernel forget what the lease has
//! covered.
//!
//! The backend remembers the *answers* that the kernel has got, which are the replies to lookups and stats,
//! and each has a time to live. If the kernel cannot be made to forget one, the backend waits until it has
//! expired. So a failed notification only delays the lease's return. If the node loses contact with the
//! leader, no notification is needed for answers: the backend gives none a longer time to live than its
//! leases have left.
//!
//! The backend lies below the layers that talk to the kernel, so it reaches them through two traits. The
//! POSIX layer implements [`KernelCache`], and the FUSE layer implements [`KernelNotifier`] for it.
//! [`CachedAnswer`] describes a reply that the kernel may cache, and [`KernelEntry`] one part of it that the
//! kernel can be told to forget.

use async_trait::async_trait;
use bytes::Bytes;
use raftstore::meta::{Event, Ino, SessionId};
use std::time::Duration;

use super::ReadSet;

/// One thing that the kernel may remember.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum KernelEntry {
    /// Which inode a name in this directory has, or that there is no such name.
    Name(Ino, Bytes),
    /// The attributes and ACLs of an inode.
    Attributes(Ino),
}

/// The kinds of [`CachedAnswer`]. Not every kernel can be made to forget each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnswerKind {
    /// The attributes of an inode.
    Attributes,
    /// A name, and the attributes of its inode.
    Name,
    /// There is no such name.
    MissingName,
}

/// An answer that the kernel may cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CachedAnswer {
    /// The directory of the name that was looked up.
    directory: Option<Ino>,
    name: Bytes,
    /// The inode whose attributes the answer contains.
    inode: Option<Ino>,
}

impl CachedAnswer {
    #[must_use]
    pub fn attributes(ino: Ino) -> Self {
        Self {
            directory: None,
            name: Bytes::new(),
            inode: Some(ino),
        }
    }

    /// The name belongs to this inode.
    #[must_use]
    pub fn name(directory: Ino, name: Bytes, ino: Ino) -> Self {
        Self {
            directory: Some(directory),
            name,
            inode: Some(ino),
        }
    }

    /// The name does not exist.
    #[must_use]
    pub fn missing(directory: Ino, name: Bytes) -> Self {
        Self {
            directory: Some(directory),
            name,
            inode: None,
        }
    }

    #[must_use]
    pub fn kind(&self) -> AnswerKind {
        match (self.directory, self.inode) {
            (None, _) => AnswerKind::Attributes,
            (Some(_), Some(_)) => AnswerKind::Name,
            (Some(_), None) => AnswerKind::MissingName,
        }
    }

    /// Whether this answers a lookup of `name` in `directory`, whether the name exists or not.
    #[must_use]
    pub fn is_of_name(&self, directory: Ino, name: &[u8]) -> bool {
        self.directory == Some(directory) && self.name == name
    }

    /// The inodes that were read for this answer.
    #[must_use]
    pub fn read_set(&self) -> ReadSet<'_> {
        ReadSet::named(self.directory.as_slice(), self.inode.as_slice())
    }

    /// What the kernel remembers of this answer, in the order of the [`ReadSet`].
    pub fn into_entries(self) -> impl Iterator<Item = KernelEntry> {
        let name = self
            .directory
            .map(|directory| KernelEntry::Name(directory, self.name));
        name.into_iter().chain(self.inode.map(KernelEntry::Attributes))
    }
}

/// What the kernel has cached of the filesystem. The backend clears it before it releases a lease.
#[async_trait]
pub trait KernelCache: Send + Sync + 'static {
    /// Reports changes that were made on this node and are not committed yet.
    fn changed_here(&self, events: &[Event]);
    /// Reports that this node must commit because another one wants the inode. Only statistics use this.
    fn note_forced_commit(&self, ino: Ino);
    /// Whether the kernel may have pages of this inode. That includes pages whose drop has begun, and not
    /// ended.
    fn may_have_pages(&self, ino: Ino) -> bool;
    /// Whether applications may read such pages without a call to this node: the inode is open, so it may be
    /// mapped.
    fn may_be_mapped(&self, ino: Ino) -> bool;
    /// The time since the last request of an application that is reading through this file; `None` without such an application.
    fn reader_idle_time(&self, ino: Ino) -> Option<Duration>;
    /// Whether an application may change this file without reading it again: it has the file open for writing.
    fn has_writer(&self, ino: Ino) -> bool;
    /// Makes the kernel drop all pages of this inode.
    async fn drop_pages(&self, ino: Ino);
    /// Whether [`KernelCache::forget`] works for such answers.
    fn can_forget(&self, kind: AnswerKind) -> bool;
    /// Makes the kernel forget these entries. Returns whether it has. May wait for applications that change the
    /// same directory.
    async fn forget(&self, entries: Vec<KernelEntry>) -> bool;
    /// Begins to make the kernel drop the cached pages of all files. Must not wait for that.
    fn drop_all_pages(&self);
    /// Reports the end of this node's session with the cluster, and so of all its leases and locks, before
    /// any application learns of it.
    fn session_over(&self, session: SessionId);
}

/// Sends notifications to the kernel.
pub trait KernelNotifier: Send + Sync + 'static {
    /// Whether the kernel can forget such answers.
    fn can_forget(&self, kind: AnswerKind) -> bool;
    /// Makes the kernel forget this entry. Returns whether it has. Blocks while an application changes the same
    /// directory.
    fn forget(&self, entry: &KernelEntry) -> bool;
}

//! Which leases a change needs, and whether it can wait in the queue.
//!
//! A node acknowledges a *queued* change from memory, before the cluster has seen it, and commits it later.
//! The early answer is safe only if `apply`, the function of the replicated state machine, later comes to the
//! same result. So the node needs *leases*, the leader's promises that no other node changes something
//! meanwhile, and returns them only after the commit. It needs an exclusive lease of each inode that the
//! change modifies, and a shared lease of all else that `apply` checks. Only shared file locks are queued
//! under a shared lease, because they cannot conflict with each other. Besides those of inodes, there are two
//! kinds of leases:
//! - A *project* is a volume or a directory tree with a quota. All other files, the *plain* ones, together
//!   count as one more. A queued change, unless it is a lock or an unlock, holds its project's shared lease.
//!   Removing or restoring a project takes the exclusive one, and so makes all nodes commit their changes
//!   there first.
//! - Each directory has a *rename lease*, which keeps it under its parent. A move takes that of the moved
//!   directory as an exclusive one, and those above its target as shared ones. So the moves of two nodes
//!   never make a loop together. For a loop, one node would have to move a directory that lies above the
//!   target of the other, and those two leases conflict.
//!
//! A change that the node cannot decide ahead of the log is *direct*: see [`Route`]. These are the operations
//! on volumes that change directories, sharing bytes between files, `fallocate`, locks that concern a waiter
//! on another node, and the rare cases that [`of`] names. The remaining ops, such as a change of a volume's
//! label, need no lease.
//!
//! `state.rs` calls [`of`] in each attempt of a change. The leases depend on the state, such as the inode
//! that a name leads to, so only the result of an attempt that holds them all is final.

use bramble_backend::lease::{Lease, LeaseKey, LeaseMode};
use raftstore::kv::KvError;
use raftstore::meta::{
    AttrChange, Data, Dirent, FileKind, Ino, NO_PROJECT, Op, ProjectId, ROOT_INO, Reader,
    SNAPSHOTS_DIRECTORY, VolumeOp, snapshots_entry,
};

/// A truncation that frees more extents than this is a direct change. It takes several log entries, and other
/// batches can commit in between.
const QUEUED_EXTENTS_MAX: usize = 4096;

/// The move of a directory to a parent that is deeper than this is a direct change, because it would need a
/// rename lease for each level.
const QUEUED_MOVE_DEPTH_MAX: usize = 64;

/// With this many locks on a file, a further one needs the exclusive lease. Under shared leases, several
/// nodes queue locks without seeing each other's. Together they must stay below the 16,384 locks that `apply`
/// allows on a file, so this is far below it.
const SHARED_LOCKS_MAX: usize = 128;

/// How a change reaches the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// This node applies it in memory, and the flusher commits it later.
    Queue,
    /// Only the cluster can decide it. This node commits its queue and then proposes it, while it holds the
    /// leases.
    Direct,
    /// It needs no lease, so this node proposes it at once.
    Unleased,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RequiredLeases {
    pub(super) leases: Vec<Lease>,
    /// For a queued change: the shared lease of its project.
    pub(super) project: Option<Lease>,
    pub(super) route: Route,
}

/// The leases that `op` needs, judging by `reader`. The result is reliable only while this node holds these
/// leases. `is_urgent` says that another node must learn at once of a lock or an unlock.
pub(super) fn of(op: &Op, reader: &Reader, is_urgent: bool) -> Result<RequiredLeases, KvError> {
    let mut leases = LeaseList::default();
    let route = match op {
        Op::Create {
            parent,
            name,
            exclusive,
            ..
        } => {
            leases.add_exclusive(*parent);
            // Without `O_EXCL`, an existing file is the answer, so its attributes must be current.
            if let Some(entry) = reader.lookup(*parent, name)?
                && !exclusive
            {
                leases.add_shared(entry.ino);
            }
            Route::Queue
        }
        Op::Link { ino, parent, .. } => {
            leases.add_exclusive(*parent);
            leases.add_exclusive(*ino);
            // The file is from `O_TMPFILE`. Until its name has committed, only the open descriptor keeps the
            // leader from freeing it. So the call must not return earlier.
            if reader.inode(*ino)?.is_some_and(|inode| inode.awaits_name()) {
                Route::Direct
            } else {
                Route::Queue
            }
        }
        Op::Unlink { parent, name } | Op::Rmdir { parent, name } => {
            leases.add_entry(reader, *parent, name)?;
            Route::Queue
        }
        Op::Rename {
            parent,
            name,
            new_parent,
            new_name,
            ..
        } => {
            let moved = leases.add_entry(reader, *parent, name)?;
            let replaced = leases.add_entry(reader, *new_parent, new_name)?;
            let mut route = Route::Queue;
            // An exchange also moves the other entry.
            for (entry, target) in [(moved, new_parent), (replaced, parent)] {
                if parent != new_parent
                    && let Some(directory) = entry.filter(|entry| entry.kind == FileKind::Directory)
                    && !leases.add_move(reader, directory.ino, *target)?
                {
                    route = Route::Direct;
                }
            }
            route
        }
        Op::SetAttr {
            ino,
            change: AttrChange { size: Some(size), .. },
        } if reader.has_more_extents(*ino, *size, QUEUED_EXTENTS_MAX)? => {
            leases.add_exclusive(*ino);
            Route::Direct
        }
        Op::SetAttr { ino, .. }
        | Op::SetXattr { ino, .. }
        | Op::RemoveXattr { ino, .. }
        | Op::Write {
            ino,
            data: Data::Inline,
            ..
        } => {
            leases.add_exclusive(*ino);
            Route::Queue
        }
        // Even a shared lock takes the exclusive lease here. If the daemon restarts before it has the answer,
        // the next one cannot tell which inodes the proposal concerns. It keeps all exclusive leases for that
        // case, but no shared ones.
        Op::Lock { ino, .. } | Op::Unlock { ino, .. } if is_urgent => {
            leases.add_exclusive(*ino);
            Route::Direct
        }
        Op::Lock { ino, .. } | Op::Unlock { ino, .. } => {
            if changes_only_shared_locks(op, reader)? {
                leases.add_shared(*ino);
            } else {
                leases.add_exclusive(*ino);
            }
            Route::Queue
        }
        Op::Write { ino, .. } | Op::Fallocate { ino, .. } | Op::Flush { ino, .. } => {
            leases.add_exclusive(*ino);
            Route::Direct
        }
        Op::CopyRange { source, target, .. } => {
            leases.add_exclusive(*target);
            // The source's bytes must be committed before files can share them. The shared lease ensures
            // that. An exclusive one would count as a change of the source, and so would end the session of a
            // silent node that writes it.
            leases.add_shared(*source);
            Route::Direct
        }
        Op::Volume(op) => leases.add_volume(op, reader)?,
        _ => Route::Unleased,
    };

    // `apply` checks the project of the first inode: the changed one, or the directory of a name.
    let first_inode = match (op, route, leases.0.first().and_then(|first| first.key.ino())) {
        (Op::Lock { .. } | Op::Unlock { .. }, ..) => None,
        (_, Route::Queue, Some(first)) => reader.inode(first)?,
        _ => None,
    };
    Ok(RequiredLeases {
        leases: leases.0,
        project: first_inode.map(|inode| Lease {
            key: LeaseKey::of_project(inode.project),
            mode: LeaseMode::Shared,
        }),
        route,
    })
}

/// Whether `op` takes or releases only shared locks, for which a shared lease is enough. Only an exclusive
/// lock conflicts with them. It needs the exclusive lease, whose recalls make all nodes commit their locks
/// first.
fn changes_only_shared_locks(op: &Op, reader: &Reader) -> Result<bool, KvError> {
    let Some((ino, owner, start, end)) = op.lock_change() else {
        return Ok(false);
    };
    let locks = reader.file_locks(ino)?;
    Ok(!matches!(op, Op::Lock { lock, .. } if lock.exclusive)
        && locks.count() < SHARED_LOCKS_MAX
        && locks.of_owner(owner, start, end).all(|held| !held.exclusive))
}

/// Leases in the order in which they were first added, each in the strongest mode that was asked for.
#[derive(Default)]
struct LeaseList(Vec<Lease>);

impl LeaseList {
    fn add(&mut self, key: LeaseKey, mode: LeaseMode) {
        match self.0.iter_mut().find(|lease| lease.key == key) {
            Some(lease) => lease.mode = lease.mode.max(mode),
            None => self.0.push(Lease { key, mode }),
        }
    }

    fn add_exclusive(&mut self, ino: Ino) {
        self.add(LeaseKey::of_inode(ino), LeaseMode::Exclusive);
    }

    fn add_shared(&mut self, ino: Ino) {
        self.add(LeaseKey::of_inode(ino), LeaseMode::Shared);
    }

    fn add_project(&mut self, project: ProjectId) {
        self.add(LeaseKey::of_project(project), LeaseMode::Exclusive);
    }

    /// Adds the directories whose entries an operation on volumes changes, and the project that loses inodes.
    /// The files that it copies need no lease: `apply` reads them from the committed state, and no node knows
    /// the copies before.
    fn add_volume(&mut self, op: &VolumeOp, reader: &Reader) -> Result<Route, KvError> {
        match op {
            VolumeOp::Create { parent, entry, .. } => {
                if let Some(existing) = self.add_entry(reader, *parent, entry)? {
                    self.add_project_root(reader, existing.ino)?;
                }
            }
            VolumeOp::Remove { name, .. }
            | VolumeOp::Restore { volume: name, .. }
            | VolumeOp::RestoreCopy { volume: name, .. } => {
                if let Some(volume) = reader.volume(name)? {
                    self.add_project(volume.project);
                    self.add_exclusive(volume.root);
                    self.add_exclusive(reader.inode(volume.root)?.map_or(ROOT_INO, |root| root.parent));
                }
            }
            VolumeOp::Snapshot { volume, .. } => {
                // An exclusive lease of the root directory would make applications on all nodes wait.
                self.add_shared(ROOT_INO);
                match reader.lookup(ROOT_INO, SNAPSHOTS_DIRECTORY)? {
                    Some(top) => _ = self.add_entry(reader, top.ino, snapshots_entry(volume).as_bytes())?,
                    None => self.add_exclusive(ROOT_INO),
                }
            }
            VolumeOp::RemoveSnapshot { volume, name } => {
                self.add_shared(ROOT_INO);
                if let Some(top) = reader.lookup(ROOT_INO, SNAPSHOTS_DIRECTORY)?
                    && let Some(directory) =
                        self.add_entry(reader, top.ino, snapshots_entry(volume).as_bytes())?
                {
                    self.add_entry(reader, directory.ino, name.as_bytes())?;
                }
            }
            VolumeOp::SetQuota { directory, .. } | VolumeOp::BeginAdoption { directory } => {
                self.add_project_root(reader, *directory)?
            }
            VolumeOp::Together(ops) => {
                for op in ops {
                    self.add_volume(op, reader)?;
                }
            }
            VolumeOp::RestoreDirectory { parent, entry, .. } => self.add_replaced(reader, *parent, entry)?,
            VolumeOp::RestoreFile { parent, entry, from } => {
                self.add_entry(reader, from.0, &from.1)?;
                self.add_replaced(reader, *parent, entry)?;
            }
            VolumeOp::EndAdoption { .. } => self.add_plain_files(reader)?,
            // The project's files become plain files. A change of a plain directory can put one of them among
            // the rows that a node keeps in memory, so all nodes must commit those changes, too.
            VolumeOp::Dissolve { project } => {
                self.add_project(*project);
                self.add_plain_files(reader)?;
            }
            VolumeOp::Change { .. }
            | VolumeOp::SetLabel { .. }
            | VolumeOp::Hold { .. }
            | VolumeOp::Release { .. }
            | VolumeOp::ReleaseAll { .. }
            | VolumeOp::Prune { .. }
            | VolumeOp::BeginCopy { .. }
            | VolumeOp::ContinueCopy { .. }
            | VolumeOp::DropCopy { .. }
            | VolumeOp::ScanRows { .. }
            | VolumeOp::ContinueAdoption { .. }
            | VolumeOp::Recount { .. } => return Ok(Route::Unleased),
        }
        Ok(Route::Direct)
    }

    /// Adds the rename leases of `moved`, of `target` and of the directories above it. No other node can then
    /// move one of them before this node's commit, so `apply` can check for a loop ahead of the log. Returns
    /// false if `target` is too deep for that.
    ///
    /// The ordinary leases of these directories would also prevent a loop. But they would conflict with each
    /// new file in any of the directories. That would cause needless recalls, and could end the session of a
    /// silent node.
    fn add_move(&mut self, reader: &Reader, moved: Ino, target: Ino) -> Result<bool, KvError> {
        self.add(LeaseKey::of_rename(moved), LeaseMode::Exclusive);

        let mut path = Vec::new();
        let mut at = target;
        // The root never moves.
        while let Some(directory) = reader.inode(at)?
            && at != ROOT_INO
        {
            if path.len() == QUEUED_MOVE_DEPTH_MAX {
                return Ok(false);
            }
            path.push(at);
            at = directory.parent;
        }

        for ino in path {
            self.add(LeaseKey::of_rename(ino), LeaseMode::Shared);
        }
        Ok(true)
    }

    /// Adds an entry that a restore replaces, and the project that loses its inodes.
    fn add_replaced(&mut self, reader: &Reader, parent: Ino, name: &[u8]) -> Result<(), KvError> {
        if let Some(entry) = self.add_entry(reader, parent, name)?
            && let Some(old) = reader.inode(entry.ino)?
        {
            self.add_project(old.project);
        }
        Ok(())
    }

    /// Adds a directory that is to become a project. Unless it is in a project already, its tree is taken
    /// from the plain files, so this adds those, too.
    fn add_project_root(&mut self, reader: &Reader, directory: Ino) -> Result<(), KvError> {
        self.add_exclusive(directory);
        if reader
            .inode(directory)?
            .is_some_and(|inode| inode.project == NO_PROJECT)
        {
            self.add_plain_files(reader)?;
        }
        Ok(())
    }

    /// Adds the files outside of all projects. An *adoption* moves an existing tree into a new project step
    /// by step, without leases. So the projects with a running adoption count, too.
    fn add_plain_files(&mut self, reader: &Reader) -> Result<(), KvError> {
        for project in reader.adoptions()?.into_iter().chain([NO_PROJECT]) {
            self.add_project(project);
        }
        Ok(())
    }

    /// Adds the exclusive leases of a directory and of the inode that `name` leads to, and returns that
    /// entry.
    fn add_entry(&mut self, reader: &Reader, parent: Ino, name: &[u8]) -> Result<Option<Dirent>, KvError> {
        self.add_exclusive(parent);
        let entry = reader.lookup(parent, name)?;
        if let Some(entry) = entry {
            self.add_exclusive(entry.ino);
        }
        Ok(entry)
    }
}

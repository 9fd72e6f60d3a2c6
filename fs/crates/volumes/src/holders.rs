//! Records who uses a volume, and keeps an exclusive volume to one node.
//!
//! A *hold* is a record in the replicated state: this user on this node has mounted the volume. Docker's
//! plugin and the driver for Kubernetes add one for each mount. A volume with holds is not removed without
//! `force`.
//!
//! An *exclusive* volume may be written on only one node at a time, its *holder*. Holds cannot ensure that,
//! because they outlive a dead node and stop nobody from writing. So a node also takes a file lock on the
//! volume's directory with its first hold that may write, and gives it up after its last one. The rules of
//! all locks do the rest: the lock outlives a restart of the daemon, a second node takes it from a silent
//! one, and its loss ends the mount of the earlier holder.
//!
//! - A new user checks the lock before and after it adds its hold. A change of the option `exclusive` checks
//!   the holds before and after it sets the label. So of two nodes that race, at least one sees the other.
//! - On one node, taking and releasing the lock of a volume never overlap ([`HolderTurns`]).
//! - A lock without a hold, as after `rm --force` on another node, is given up within 10 seconds.

use std::collections::{BTreeMap, BTreeSet};

use bramble_posix::{FsError, volume_holder};
use parking_lot::Mutex;
use raftstore::meta::{Ino, NodeId, ProjectKind, Reader, Volume, VolumeError, VolumeOp};
use tokio::sync::Notify;

use super::service::{known, node_name};
use super::{VolumeStatus, Volumes, VolumesError};

/// The label that stores the option `exclusive`. As a label, it is part of each backup, and needs no field in
/// the stored format of a volume.
pub const EXCLUSIVE_LABEL: &str = "bramble.exclusive";
/// The ids of Docker's holds contain no blank. Those of other clients end with one of these two marks.
const WRITER_MARK: &str = " (writes)";
const READER_MARK: &str = " (reads)";

pub(super) fn is_exclusive(labels: &BTreeMap<String, String>) -> bool {
    labels.get(EXCLUSIVE_LABEL).is_some_and(|value| value == "true")
}

/// Whether the hold with this id is Docker's. Only then does Docker's list of containers tell if it is still
/// needed.
pub(super) fn is_of_docker(id: &str) -> bool {
    !id.contains(' ')
}

/// Docker's holds all count as writers.
fn may_write(id: &str) -> bool {
    !id.ends_with(READER_MARK)
}

/// An async mutex for each volume, keyed by the inode of its directory.
///
/// Without it, one task could find no hold and release the lock just after another task has taken the lock
/// for a new hold. One mutex for all volumes would not do, because a new hold can wait long for a silent
/// holder.
#[derive(Default)]
pub(super) struct HolderTurns {
    taken: Mutex<BTreeSet<Ino>>,
    freed: Notify,
}

/// The guard of one volume's mutex.
struct HolderTurn<'a>(&'a HolderTurns, Ino);

impl HolderTurns {
    async fn take(&self, root: Ino) -> HolderTurn<'_> {
        loop {
            // Register before the check, so that no wake-up in between is lost.
            let freed = self.freed.notified();
            if self.taken.lock().insert(root) {
                return HolderTurn(self, root);
            }
            freed.await;
        }
    }
}

impl Drop for HolderTurn<'_> {
    fn drop(&mut self) {
        self.0.taken.lock().remove(&self.1);
        self.0.freed.notify_waiters();
    }
}

impl Volumes {
    /// Records one more use of a volume by `id` on this node. A volume in use is not removed without `force`.
    /// Fails if the volume is exclusive and another node is its holder.
    pub async fn hold(&self, name: &str, id: &str) -> Result<VolumeStatus, VolumesError> {
        let before = known(&self.reader().await?, name)?;
        let turn = self.holder_turns.take(before.root).await;

        // The lock comes first, so that a refusal leaves no hold behind.
        self.lock_for_user(&before, id).await?;
        let hold = VolumeOp::Hold {
            volume: name.to_owned(),
            node: self.parts.node,
            id: id.to_owned(),
        };
        self.submit_for_volume(hold).await?;

        // Lock again: another node may have made the volume exclusive meanwhile, or a restore may have given
        // it a new directory. A node that does so from now on sees the hold.
        let locked = async {
            let volume = known(&self.parts.cluster.reader(), name)?;
            self.lock_for_user(&volume, id).await?;
            self.status(&self.parts.cluster.reader(), &volume)
        };
        let locked = locked.await;
        drop(turn);

        if locked.is_err() {
            self.release(name, id).await?;
        }
        locked
    }

    /// Ends one use that [`Volumes::hold`] recorded. Succeeds if there is none.
    pub async fn release(&self, name: &str, id: &str) -> Result<(), VolumesError> {
        self.submit_without_result(VolumeOp::Release {
            volume: name.to_owned(),
            node: self.parts.node,
            id: id.to_owned(),
            // Docker unmounts once for each mount. Other clients end all their uses with one call.
            all: !is_of_docker(id),
        })
        .await?;

        match self.parts.cluster.reader().volume(name)? {
            Some(volume) => self.unlock_if_unused(volume.root).await,
            None => Ok(()),
        }
    }

    /// As [`Volumes::hold`], for a client other than Docker. A repeated call adds no second hold. A user that
    /// only reads needs no lock.
    pub async fn hold_for(
        &self,
        name: &str,
        user: &str,
        only_reads: bool,
    ) -> Result<VolumeStatus, VolumesError> {
        let reader = self.reader().await?;
        let id = format!("{user}{}", if only_reads { READER_MARK } else { WRITER_MARK });
        let volume = known(&reader, name)?;

        let turn = self.holder_turns.take(volume.root).await;
        let holds = self.parts.cluster.reader().holds(name)?;
        if holds
            .iter()
            .any(|hold| hold.node == self.parts.node && hold.id == id)
        {
            self.lock_for_user(&volume, &id).await?;
            return self.status(&self.parts.cluster.reader(), &volume);
        }

        drop(turn);
        self.hold(name, &id).await
    }

    /// Undoes [`Volumes::hold_for`].
    pub async fn release_for(&self, name: &str, user: &str) -> Result<(), VolumesError> {
        for hold in self.reader().await?.holds(name)? {
            let mark = hold.id.strip_prefix(user);
            if hold.node == self.parts.node && matches!(mark, Some(WRITER_MARK | READER_MARK)) {
                self.release(name, &hold.id).await?;
            }
        }
        Ok(())
    }

    /// The node that has the volume's lock. It reads local state without a lease, so it can miss what another
    /// node has done in the last seconds.
    pub(super) fn holder_of(&self, volume: &Volume) -> Result<Option<NodeId>, VolumesError> {
        Ok(volume_holder(&self.parts.mounted.reader(), volume.root)?)
    }

    /// Takes the volume's lock for this node, if the user `id` needs it. Fails if another node has it.
    async fn lock_for_user(&self, volume: &Volume, id: &str) -> Result<(), VolumesError> {
        if !is_exclusive(&volume.labels) || !may_write(id) {
            return Ok(());
        }

        loop {
            match self.parts.vfs.lock_volume(volume.root).await {
                Err(FsError::WouldBlock) => {}
                locked => return Ok(locked?),
            }

            // Name the holder in the error. If there is none, it has just left, so try again.
            if let Some(holder) = self.holder_of(volume)? {
                let volume = volume.name.clone();
                let node = node_name(&self.parts.cluster.reader(), holder)?;
                return Err(VolumesError::HeldElsewhere { volume, node });
            }
        }
    }

    /// Gives up the locks whose holds have ended in another way: by force, from another node, or with a
    /// crash.
    pub(super) async fn unlock_unused(&self) -> Result<(), VolumesError> {
        self.move_locks_to_restored().await?;
        for root in self.parts.vfs.locked_volumes() {
            self.unlock_if_unused(root).await?;
        }
        Ok(())
    }

    /// Locks the new directories of exclusive volumes that were restored while this node was their holder.
    ///
    /// A restore gives a volume another directory, and the lock stays on the replaced one. A pod of
    /// Kubernetes restarts without a new hold, so nothing else would take the new lock.
    pub async fn move_locks_to_restored(&self) -> Result<(), VolumesError> {
        let reader = self.parts.cluster.reader();
        let mut holds_replaced = false;
        for root in self.parts.vfs.locked_volumes() {
            let project = reader
                .inode(root)?
                .map(|root| reader.project(root.project))
                .transpose()?;
            holds_replaced |= project
                .flatten()
                .is_some_and(|project| project.kind == ProjectKind::Replaced);
        }
        if !holds_replaced {
            return Ok(());
        }

        for volume in reader.volumes()? {
            let _turn = self.holder_turns.take(volume.root).await;
            if self.holder_of(&volume)?.is_none()
                && let Some(id) = self.own_writer(&reader, &volume)?
            {
                match self.lock_for_user(&volume, &id).await {
                    Ok(()) | Err(VolumesError::HeldElsewhere { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Gives up the lock of the directory `root`, unless that is an exclusive volume which a user on this
    /// node may write.
    async fn unlock_if_unused(&self, root: Ino) -> Result<(), VolumesError> {
        if !self.parts.vfs.locked_volumes().contains(&root) {
            return Ok(());
        }

        let _turn = self.holder_turns.take(root).await;
        let reader = self.parts.cluster.reader();
        if let Some(volume) = reader.volumes()?.iter().find(|volume| volume.root == root)
            && is_exclusive(&volume.labels)
            && self.own_writer(&reader, volume)?.is_some()
        {
            return Ok(());
        }
        Ok(self.parts.vfs.unlock_volume(root).await?)
    }

    /// The id of a hold of this node that may write.
    fn own_writer(&self, reader: &Reader, volume: &Volume) -> Result<Option<String>, VolumesError> {
        let mut holds = reader.holds(&volume.name)?.into_iter();
        let writer = holds.find(|hold| hold.node == self.parts.node && may_write(&hold.id));
        Ok(writer.map(|hold| hold.id))
    }

    /// Changes the option `exclusive`. It can be switched on only while no other node writes the volume,
    /// because the existing holds of another node would never take the lock.
    pub async fn set_exclusive(&self, name: &str, is_wanted: bool) -> Result<VolumeStatus, VolumesError> {
        let reader = self.reader().await?;
        let volume = known(&reader, name)?;
        if is_exclusive(&volume.labels) == is_wanted {
            return self.status(&reader, &volume);
        }
        if !is_wanted {
            return self.set_label(name, EXCLUSIVE_LABEL, "false").await;
        }

        self.check_no_other_writer(name)?;
        self.set_label(name, EXCLUSIVE_LABEL, "true").await?;
        let locked = async {
            // Check again: another node may have added a hold just before the label, and so without the lock.
            self.check_no_other_writer(name)?;
            let _turn = self.holder_turns.take(volume.root).await;
            let reader = self.parts.cluster.reader();
            match self.own_writer(&reader, &volume)? {
                Some(id) => self.lock_for_user(&known(&reader, name)?, &id).await,
                None => Ok(()),
            }
        };
        if let Err(error) = locked.await {
            self.set_label(name, EXCLUSIVE_LABEL, "false").await?;
            return Err(error);
        }
        self.get(name).await
    }

    fn check_no_other_writer(&self, name: &str) -> Result<(), VolumesError> {
        let reader = self.parts.cluster.reader();
        let sessions = reader.sessions()?;
        for hold in reader.holds(name)? {
            // The holds of a node without a session do not count. It has no mount, and it needs the lock
            // before it repairs the mounts of its containers.
            if hold.node != self.parts.node
                && may_write(&hold.id)
                && sessions.iter().any(|session| session.node == hold.node)
            {
                let node = node_name(&reader, hold.node)?;
                let why = format!(
                    "volume {name} is in use on node {node}: make it exclusive there, while no other node uses it"
                );
                return Err(VolumeError::BadOption(why).into());
            }
        }
        Ok(())
    }

    /// The directories of the exclusive volumes, each with whether this node is its holder. Waits for a
    /// quorum, because an old state could lack a volume.
    pub async fn exclusive_directories(&self) -> Result<Vec<(String, bool)>, VolumesError> {
        let reader = self.reader().await?;
        let mut directories = Vec::new();
        for volume in reader
            .volumes()?
            .iter()
            .filter(|volume| is_exclusive(&volume.labels))
        {
            let is_held = self.holder_of(volume)? == Some(self.parts.node);
            directories.push((volume.options.path_for(&volume.name), is_held));
        }
        Ok(directories)
    }
}

//! Decides whether a change fits on the cluster's devices, and answers statfs.
//!
//! **Problem.** A write is acknowledged before it commits, and must not be refused afterwards. So the node
//! has to decide on ENOSPC beforehand, from figures that the devices report late and that other nodes use up
//! at the same time.
//!
//! **Method.** The node keeps its last measurement in a [`SpaceAccount`], and subtracts each write that it
//! admits. A change that fits into a measurement of the last second is admitted at once. Otherwise the node
//! measures again, so an old figure never causes ENOSPC. Before a refusal, the call tries what could still
//! make it fit: it commits this node's changes, which may shrink when they are stored; it waits for this
//! node's removals, and for new reports; and it asks the [`SpaceReclaimer`] to remove *expiring* snapshots,
//! which are those that may go early when a write needs their space. statfs *offers* the bytes that only such
//! snapshots hold, in addition to the *free* ones.
//!
//! **Why an old figure is safe.** The account lacks what other nodes have written since their devices'
//! reports, so the nodes together can admit more than is free. The devices' *reserve*, a part of each that
//! statfs never shows, has a margin for such writes. And only calls are refused here, never the commit of a
//! change that was acknowledged.
//!
//! Three kinds of calls have rules of their own:
//!
//! - Bytes that a file has allocated with fallocate, and not written, are a *reservation*. They take no space
//!   on the devices, but only writes into their range may use that much.
//! - On a full cluster, overwrites and small or just truncated files *borrow* from the devices' reserve,
//!   which has nothing to do with reservations, with limits on their growth and rate. So databases go on, and
//!   applications can still save their settings. When the reserve is nearly exhausted too, the journals,
//!   which hold the Raft log, take only the changes that free space.
//! - A *rescue* is a copy out of a snapshot. It shares the snapshot's chunks and needs space only for names,
//!   so it may use the reserve as well.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_backend::{ClusterSpace, SyncWhat};
use parking_lot::Mutex;
use raftstore::clock::Moment;
use raftstore::meta::{
    Ino, Inode, NAME_BYTES_MAX, NO_PROJECT, Project, ProjectId, ProjectKind, Refusal, Source, snapshot_number,
};
use tokio::time::{Instant, timeout_at};

use super::removals::RemovalWait;
use super::{FileSystemSpace, FsError, Vfs};

/// The space that a new name asks for, and the least for an extended attribute. Its real size on the devices
/// depends on the metadata engine, so it only requires that any space is left.
pub(super) const ENTRY_BYTES: u64 = 1;
/// On a full cluster, a file can grow to this length, plus the length that it had before a recent truncation.
const SMALL_FILE_BYTES_MAX: u64 = 256 << 10;
/// Files in [`TruncatedFiles`].
const TRUNCATED_FILES_MAX: usize = 256;
/// The files of a node can grow by this much on a full cluster.
const BORROWED_BYTES_MAX: u64 = 4 << 20;
/// The rate of borrowed writes. Overwritten bytes take space until the cleaner, which collects the devices'
/// garbage, has freed them, and the devices report that seconds later. At this rate, three nodes do not
/// meanwhile use up the part of the reserve that the leader needs to move the data of small writes from the
/// journals into chunks.
const BORROWED_BYTES_PER_S: u64 = 512 << 10;
/// What a new name or attribute borrows at least.
const BORROWED_ENTRY_BYTES: u64 = 4096;
/// Other writers can take the space that a commit has just shown to be free, so a call measures up to this
/// many times before it is refused.
const MEASUREMENTS_MAX: u32 = 32;
/// With this pause, those measurements outlast the next reports of the devices.
const SPACE_REPORT_WAIT: Duration = Duration::from_millis(150);
/// How long a measurement may admit changes. Only a new one refuses them.
const SPACE_AGE_MAX: Duration = Duration::from_secs(1);
/// Devices report their space late, so other writers can take a little of the reserved space. Writes into
/// allocated ranges may then use the devices' reserve, while all reservations together are at most this share
/// of the capacity.
const OVERDRAFT_PERCENT: u64 = 1;
/// Just after a start, statfs waits for the reports of the other nodes.
const REPORT_WAIT: Duration = Duration::from_millis(100);
const REPORT_WAITS_MAX: u32 = 30;
/// Smallest unit in which statfs counts.
const BLOCK_BYTES: u32 = 4096;
const BLOCK_BYTES_MAX: u32 = 1 << 20;
/// Inodes that statfs reports in total. No table of inodes can fill up, and 32-bit applications get EOVERFLOW
/// for more than fit their fields.
const INODES_TOTAL: u64 = i32::MAX as u64;

/// A call waits this long for the removal of expiring snapshots. With its last measurements, it ends within a
/// minute.
const SPACE_WAIT_MAX: Duration = Duration::from_secs(45);

/// A copy out of a snapshot counts as over when it has shared no bytes for this time.
const RESCUE_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Removes expiring snapshots for a call that would fail with ENOSPC.
#[async_trait::async_trait]
pub trait SpaceReclaimer: Send + Sync {
    /// Returns true, after a pause, if the call should measure again because it may fit now. Removes nothing
    /// if that cannot free `lacking_bytes`.
    async fn free_up_space(&self, lacking_bytes: u64) -> bool;

    /// An application reads a file of this snapshot. Returns when no node would remove the snapshot for
    /// space.
    async fn keep_snapshot(&self, snapshot: ProjectId);
}

/// What this node knows of the cluster's space.
#[derive(Clone, Copy, Default)]
pub(super) struct SpaceAccount {
    /// `None` if the next call must measure again.
    measured_at: Option<Moment>,
    devices: ClusterSpace,
    /// Allocated and unwritten bytes for which space is kept free.
    reserved_bytes: u64,
    /// All allocated and unwritten bytes: also those of unfinished copies and of removed volumes, for which
    /// no space is kept. It only serves to notice new reservations.
    unwritten_bytes: u64,
    /// The total of all [`PendingReservation`]s.
    pending_bytes: u64,
    /// The growth of small files since the cluster is full, less what applications have removed since.
    borrowed_bytes: u64,
    /// When the writes that have borrowed so far would end if they ran at [`BORROWED_BYTES_PER_S`].
    limited_until: Moment,
    /// What statfs offered when a call last got ENOSPC. `None` once space has appeared since. While it is
    /// set, further calls are refused without a wait for new reports.
    refused_at_bytes: Option<u64>,
    /// When an application of this node has last copied bytes out of a snapshot.
    rescued_at: Option<Moment>,
}

impl SpaceAccount {
    /// The bytes that are promised to allocations, committed or not.
    fn promised_bytes(&self) -> u64 {
        self.reserved_bytes.saturating_add(self.pending_bytes)
    }

    /// The bytes that fit without the removal of a snapshot.
    fn free_bytes(&self) -> u64 {
        self.devices.free_bytes(self.promised_bytes())
    }

    /// What statfs shows: the free bytes, and those that only expiring snapshots hold.
    fn offered_bytes(&self) -> u64 {
        self.devices.offered_bytes(self.promised_bytes())
    }

    /// Whether the journals still take changes, and `fits` accepts this one. `fits` may count it.
    fn admits(&mut self, fits: impl Fn(&mut Self) -> bool) -> bool {
        self.devices.takes_changes && fits(self)
    }

    /// Counts a write of `len` bytes if it fits. `reserved` of them go into allocated ranges. Those need no
    /// free space, but the devices must really have room for all `len` bytes, unless [`OVERDRAFT_PERCENT`]
    /// allows the write.
    fn take(&mut self, len: u64, reserved: u64) -> bool {
        let may_overdraw = self.reserved_bytes <= self.devices.capacity_bytes / 100 * OVERDRAFT_PERCENT;
        let unreserved = len.saturating_sub(reserved);
        let fits = unreserved <= self.free_bytes()
            && (len + self.devices.uncommitted_bytes <= self.devices.available_bytes || may_overdraw);
        if fits {
            self.devices.uncommitted_bytes += unreserved;
        }
        fits
    }

    /// Whether a new name may use the reserve, as overwrites do, because it may belong to a copy out of a
    /// snapshot. Such a copy must work on a full cluster, but a new name does not say what it is for. So two
    /// signs count. Before the copy's first bytes, the sign is that expiring snapshots hold space. Once the
    /// new files share those bytes, that sign can vanish, so a recent copy counts as well.
    fn takes_rescued_names(&self, now: Moment) -> bool {
        let is_rescuing = self.rescued_at.is_some_and(|at| now.since(at) < RESCUE_PAUSE_MAX);
        self.devices.takes_overwrites && (is_rescuing || self.offered_bytes() > self.free_bytes())
    }

    /// Counts a change of `len` bytes if the reserve takes it. `growth_bytes` is how much larger the change
    /// makes its file.
    fn borrow(&mut self, len: u64, growth_bytes: u64) -> bool {
        let fits = self.devices.takes_small_files && self.borrowed_bytes + growth_bytes <= BORROWED_BYTES_MAX;
        if fits {
            self.devices.uncommitted_bytes += len;
            self.borrowed_bytes += growth_bytes;
        }
        fits
    }

    /// How long a borrowed write of `len` bytes must wait. This is a token bucket: after a pause,
    /// [`BORROWED_BYTES_MAX`] bytes pass at once.
    fn borrowing_delay(&mut self, len: u64, now: Moment) -> Duration {
        let time_of = |bytes: u64| Duration::from_micros(bytes * 1_000_000 / BORROWED_BYTES_PER_S);
        self.limited_until = self.limited_until.max(now) + time_of(len);
        self.limited_until.since(now + time_of(BORROWED_BYTES_MAX))
    }
}

/// The last truncated files, each with its greatest length before a truncation. The most recent one is last.
#[derive(Default)]
pub(super) struct TruncatedFiles(Mutex<VecDeque<(Ino, u64)>>);

impl TruncatedFiles {
    fn note(&self, ino: Ino, size: u64) {
        let mut files = self.0.lock();
        let known = files.iter().rposition(|(file, _)| *file == ino);
        let earlier_size = known.and_then(|at| files.remove(at)).map_or(0, |(_, size)| size);

        if files.len() == TRUNCATED_FILES_MAX {
            files.pop_front();
        }
        files.push_back((ino, size.max(earlier_size)));
    }

    fn earlier_size(&self, ino: Ino) -> u64 {
        let files = self.0.lock();
        files
            .iter()
            .rfind(|(file, _)| *file == ino)
            .map_or(0, |(_, size)| *size)
    }
}

/// Keeps space free until its allocation has committed or failed.
#[must_use]
pub(super) struct PendingReservation<'a> {
    vfs: &'a Vfs,
    bytes: u64,
}

impl Drop for PendingReservation<'_> {
    fn drop(&mut self) {
        // In this order, the bytes are never missed: if they have committed, the next call measures again.
        self.vfs.notice_reservations();
        self.vfs.space.lock().pending_bytes -= self.bytes;
    }
}

/// The bytes of a range that committed extents cover.
#[derive(Default)]
pub(super) struct AllocatedBytes {
    pub(super) written: u64,
    pub(super) unwritten: u64,
}

impl Vfs {
    /// Below a directory with a quota, this reports the quota and its use instead of the whole filesystem.
    pub async fn statfs(&self, ino: Ino) -> Result<FileSystemSpace, FsError> {
        self.wait_for_removals(RemovalWait::STATFS).await?;

        let mut space = self.measure_space().await?;
        for _ in 0..REPORT_WAITS_MAX {
            if !space.devices.is_presumed {
                break;
            }
            tokio::time::sleep(REPORT_WAIT).await;
            space = self.measure_space().await?;
        }

        let reader = self.backend.reader();
        let mut usage = reader.usage()?;
        let mut capacity = space.devices.capacity_bytes;
        let mut available = space.offered_bytes();
        let mut inodes_free = INODES_TOTAL.saturating_sub(usage.inodes);

        // A *project* is a directory tree whose use is counted and limited, such as a volume. A limit of 0
        // means none.
        let inode = reader.inode(ino)?.filter(|inode| inode.project != NO_PROJECT);
        let project = match inode {
            Some(inode) => reader.project(inode.project)?,
            None => None,
        };
        if let Some(Project {
            id,
            limits,
            usage: used,
            ..
        }) = project.filter(|project| project.limits.any())
        {
            let pending = self.backend.pending(id);
            if limits.bytes > 0 {
                let used = used.allocated_bytes.saturating_add(pending.allocated_bytes);
                capacity = limits.bytes;
                available = available.min(capacity.saturating_sub(used));
            }
            if limits.inodes > 0 {
                usage.inodes = used.inodes.saturating_add(pending.inodes);
                inodes_free = limits.inodes.saturating_sub(usage.inodes);
            }
        }

        // From 16 TiB on, only larger blocks keep their number within 32 bits.
        let mut block_bytes = BLOCK_BYTES;
        while capacity / u64::from(block_bytes) > u64::from(u32::MAX) && block_bytes < BLOCK_BYTES_MAX {
            block_bytes *= 2;
        }

        Ok(FileSystemSpace {
            block_bytes,
            blocks: capacity / u64::from(block_bytes),
            blocks_free: available.min(capacity) / u64::from(block_bytes),
            inodes: usage.inodes,
            inodes_free,
            name_bytes_max: u32::try_from(NAME_BYTES_MAX).unwrap_or(u32::MAX),
        })
    }

    /// Bytes that applications can still write. These are the offered bytes, so they include those of
    /// expiring snapshots. Waits until a leader has reported the devices.
    pub async fn free_bytes(&self) -> Result<u64, FsError> {
        Ok(self.measure_space().await?.offered_bytes())
    }

    /// The part of [`Vfs::free_bytes`] that is free without the removal of a snapshot.
    pub async fn bytes_beside_snapshots(&self) -> Result<u64, FsError> {
        Ok(self.measure_space().await?.free_bytes())
    }

    /// The rate to which this node slows overwrites now.
    pub async fn overwrite_limit_bytes_per_s(&self) -> Result<Option<u64>, FsError> {
        Ok(self.backend.space().await?.overwrite_limit_bytes_per_s)
    }

    /// ENOSPC unless a new name or extended attribute of `len` bytes fits: into the free space, as part of a
    /// rescue, or by borrowing.
    pub(super) async fn check_space(&self, len: u64) -> Result<(), FsError> {
        self.admit(len, |space| {
            len <= space.free_bytes()
                || space.takes_rescued_names(self.clock.monotonic())
                || space.borrow(0, len.max(BORROWED_ENTRY_BYTES))
        })
        .await
    }

    /// ENOSPC if only removals and truncations may use the journal. For a change that neither takes nor frees
    /// space.
    pub(super) async fn check_journal_space(&self) -> Result<(), FsError> {
        self.admit(0, |_| true).await
    }

    /// ENOLCK if the journals are too full for an exclusive lock, which needs a commit if another node wants
    /// the lock next. Does not wait for free space.
    pub(super) async fn check_lock_space(&self) -> Result<(), FsError> {
        let has_free_space = self.admits_at_once(|_| true) || self.measure_space().await?.devices.takes_locks;
        has_free_space.then_some(()).ok_or(FsError::NoLocks)
    }

    /// As [`Vfs::check_space`], for a write, which may use the space that its range has reserved.
    pub(super) async fn check_write_space(&self, ino: Ino, offset: u64, len: u64) -> Result<(), FsError> {
        if self.admits_at_once(|space| space.take(len, 0)) {
            return Ok(());
        }

        let reserved = match self.backend.reader().reserved_bytes_of(ino)? {
            0 => 0,
            _ => {
                self.allocated_in(ino, offset..offset.saturating_add(len))
                    .await?
                    .unwritten
            }
        };

        let size = self.size(ino).unwrap_or(0);
        let end = offset.saturating_add(len);
        // A file may regain the length that a truncation took from it: an application that saves a file in
        // place has no other copy of it then.
        let earlier_size = self.truncated_files.earlier_size(ino).min(BORROWED_BYTES_MAX);
        let is_small = size.max(end) <= SMALL_FILE_BYTES_MAX + earlier_size;
        // What the write would add to the file. `None` if it must not borrow, because it extends a large
        // file.
        let growth_bytes = if end <= size {
            Some(self.hole_bytes(ino, offset, len).await?)
        } else {
            is_small.then_some(end - size)
        };

        // Atomic, because the closure is an `Fn` that is shared across waits. Its last call decides.
        let is_borrowed = AtomicBool::new(false);
        self.admit(len.saturating_sub(reserved), |space| {
            let fits = space.take(len, reserved);
            is_borrowed.store(!fits, Ordering::Relaxed);
            let may_borrow = is_small || space.devices.takes_overwrites;
            fits || (may_borrow && growth_bytes.is_some_and(|bytes| space.borrow(len, bytes)))
        })
        .await?;

        if is_borrowed.into_inner() {
            let delay = self.space.lock().borrowing_delay(len, self.clock.monotonic());
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
        }
        Ok(())
    }

    /// A truncation has taken `cut_bytes` from a file that had `size` bytes.
    pub(super) fn repay_truncation(&self, ino: Ino, size: u64, cut_bytes: u64) {
        if cut_bytes > 0 {
            self.truncated_files.note(ino, size);
            self.repay_bytes(cut_bytes);
        }
    }

    /// Lets small files borrow these freed bytes again. A few freed bytes do not lift the devices above their
    /// reserve, so no measurement would show them.
    fn repay_bytes(&self, bytes: u64) {
        let mut space = self.space.lock();
        space.borrowed_bytes = space.borrowed_bytes.saturating_sub(bytes);
    }

    /// As [`Vfs::repay_bytes`], for a file that has lost its last name.
    pub(super) fn repay_file(&self, ino: Ino) {
        let has_borrowed = self.space.lock().borrowed_bytes > 0;
        if has_borrowed {
            self.repay_bytes(BORROWED_ENTRY_BYTES + self.size(ino).unwrap_or(0));
        }
    }

    /// As [`Vfs::check_space`], for a change that reserves `bytes` when it commits.
    pub(super) async fn reserve(&self, bytes: u64) -> Result<PendingReservation<'_>, FsError> {
        self.notice_reservations();
        self.admit(bytes, |space| {
            let fits = bytes <= space.free_bytes();
            if fits {
                space.pending_bytes += bytes;
            }
            fits
        })
        .await?;
        Ok(PendingReservation { vfs: self, bytes })
    }

    /// Counts the bytes of a range that committed extents cover, except beyond the offset of an uncommitted
    /// truncation.
    pub(super) async fn allocated_in(
        &self,
        ino: Ino,
        Range { mut start, end }: Range<u64>,
    ) -> Result<AllocatedBytes, FsError> {
        // The empty range asks for no bytes, only for the offset of an uncommitted truncation.
        let end = self.backend.unflushed(ino, end, end).committed_end(end);
        let mut bytes = AllocatedBytes::default();
        loop {
            let extents = self
                .backend
                .reader()
                .extents(ino, start, end, self.limits.extents_max)?;
            for extent in &extents {
                let len = extent.clip(start, end).len;
                match extent.source {
                    Source::Zero => bytes.unwritten += len,
                    Source::Chunk { .. } => bytes.written += len,
                }
                start = extent.end();
            }
            if extents.len() < self.limits.extents_max {
                return Ok(bytes);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Whether the last measurement is recent, and admits the change. Never waits.
    fn admits_at_once(&self, fits: impl Fn(&mut SpaceAccount) -> bool) -> bool {
        let now = self.clock.monotonic();
        let mut space = self.space.lock();
        space.measured_at.is_some_and(|at| now.since(at) < SPACE_AGE_MAX)
            && !self.backend.refuses_chunks()
            && space.admits(&fits)
    }

    /// Returns once `fits` has accepted the change, and removes expiring snapshots if that helps. ENOSPC
    /// otherwise. `needed_bytes` is the free space with which `fits` is true in any case. `fits` runs under
    /// the account's mutex, so it can test a change and count it in one step.
    async fn admit(
        &self,
        needed_bytes: u64,
        fits: impl Fn(&mut SpaceAccount) -> bool,
    ) -> Result<(), FsError> {
        if self.admits_at_once(&fits) {
            return Ok(());
        }

        let deadline = Instant::now() + SPACE_WAIT_MAX;
        while !self.admits_after_waits(&fits).await? {
            let space = *self.space.lock();
            let lacking_bytes = space.devices.lacking_bytes(space.promised_bytes(), needed_bytes);
            if self.free_up_space(lacking_bytes, deadline).await {
                continue;
            }

            // The reclaimer also finds nothing if another node has removed the snapshots since the
            // measurement. Then the call may fit now.
            if space.devices.expiring_bytes > 0 && self.admits_after_waits(&fits).await? {
                return Ok(());
            }
            self.space.lock().refused_at_bytes = Some(space.offered_bytes());
            return Err(Refusal::NoSpace.into());
        }
        Ok(())
    }

    /// Returns whether the call may fit after another attempt.
    async fn free_up_space(&self, lacking_bytes: u64, deadline: Instant) -> bool {
        let Some(reclaimer) = self.space_reclaimer.get().and_then(Weak::upgrade) else {
            return false;
        };
        // In a box, because few calls need this large future.
        let answer = Box::pin(timeout_at(deadline, reclaimer.free_up_space(lacking_bytes))).await;
        answer == Ok(true) && Instant::now() < deadline
    }

    /// The number of the snapshot that has this file. Either the inode's number encodes it, or the snapshot
    /// is a copy of the tree, and so a project of its own.
    pub(super) fn snapshot_of(&self, inode: &Inode) -> Result<Option<ProjectId>, FsError> {
        if inode.project == NO_PROJECT {
            return Ok(None);
        }
        if let Some(snapshot) = snapshot_number(inode.ino) {
            return Ok(Some(snapshot));
        }
        let project = self.backend.reader().project(inode.project)?;
        let is_copy = project.is_some_and(|project| project.kind == ProjectKind::Snapshot);
        Ok(is_copy.then_some(inode.project))
    }

    /// An application copies bytes out of a snapshot.
    pub(super) fn note_rescue(&self) {
        self.space.lock().rescued_at = Some(self.clock.monotonic());
    }

    /// Protects a snapshot that an application reads. Its files may be the only ones that are left.
    pub(super) async fn keep_snapshot(&self, snapshot: Option<ProjectId>) {
        if let Some(snapshot) = snapshot
            && let Some(reclaimer) = self.space_reclaimer.get().and_then(Weak::upgrade)
        {
            reclaimer.keep_snapshot(snapshot).await;
        }
    }

    pub fn set_space_reclaimer(&self, reclaimer: Weak<dyn SpaceReclaimer>) {
        let _ = self.space_reclaimer.set(reclaimer);
    }

    /// Measures until `fits` accepts the change, or until no commit, removal or report could help any more.
    async fn admits_after_waits(&self, fits: impl Fn(&mut SpaceAccount) -> bool) -> Result<bool, FsError> {
        let mut has_waited = false;
        for _ in 0..MEASUREMENTS_MAX {
            let mut measured = self.measure_space().await?;
            if self.space.lock().admits(&fits) {
                return Ok(true);
            }

            // Would it fit without this node's uncommitted bytes? They count with their uncompressed size.
            // `measured` is a copy, so this test counts nothing in the account.
            measured.devices.uncommitted_bytes = 0;
            if measured.admits(&fits) {
                // Only storing these bytes shows how much they shrink.
                self.backend.sync(SyncWhat::Everything).await?;
            } else if !std::mem::replace(&mut has_waited, true) {
                // In a box, because few calls need this large future.
                Box::pin(self.wait_for_removals(RemovalWait::REFUSAL)).await?;
            } else if measured.devices.is_estimated && measured.refused_at_bytes.is_none() {
                // An estimate can be too low, so the first refusal waits for new reports.
                tokio::time::sleep(SPACE_REPORT_WAIT).await;
            } else {
                break;
            }
        }
        Ok(false)
    }

    /// Renews the account from the backend's figures, and returns a copy of it.
    async fn measure_space(&self) -> Result<SpaceAccount, FsError> {
        let devices = self.backend.space().await?;
        let reader = self.backend.reader();
        // The reader's "reserved" bytes are all unwritten ones. Its "claimed" bytes are the part for which
        // space must stay free.
        let unwritten_bytes = reader.reserved_bytes()?;
        let reserved_bytes = reader.claimed_bytes()?;

        let mut space = self.space.lock();
        *space = SpaceAccount {
            measured_at: Some(self.clock.monotonic()),
            devices,
            unwritten_bytes,
            reserved_bytes,
            ..*space
        };

        // The cluster is no longer full.
        if space.free_bytes() >= BORROWED_BYTES_MAX {
            space.borrowed_bytes = 0;
            space.refused_at_bytes = None;
        }
        // Space has also appeared if the offered bytes have grown since the last ENOSPC. Deleting a file that
        // an expiring snapshot holds raises only those, and not the free ones.
        let offered_bytes = space.offered_bytes();
        space
            .refused_at_bytes
            .take_if(|then_bytes| offered_bytes >= *then_bytes + BORROWED_BYTES_MAX);
        Ok(*space)
    }

    /// Discards the measurement if files have reserved more since. One fallocate can reserve all space, so
    /// the account must not miss it even for a second.
    fn notice_reservations(&self) {
        let reserved = self.backend.reader().reserved_bytes();
        let mut space = self.space.lock();
        if !reserved.is_ok_and(|bytes| bytes <= space.unwritten_bytes) {
            space.measured_at = None;
        }
    }
}

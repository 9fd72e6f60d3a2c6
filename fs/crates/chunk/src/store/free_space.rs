//! How much free space one device has, who may still write to it, and how urgently its garbage must go. All
//! functions are pure. The crate `cluster` combines their results for all devices.
//!
//! # Kinds of free bytes
//!
//! - *Spare* bytes are those that the device has available above its reserve.
//! - *Garbage* is in the packs (the files of chunks), but no file uses it. The *cleaner* can free it by
//!   copying the used bytes around it elsewhere, so it counts as *free* together with the spare bytes.
//! - *Expiring* bytes are held only by snapshots that Bramble may remove early. `df` *offers* them too.
//!
//! # The reserve
//!
//! Freeing space needs space: the removal of a file is an entry in the *journal* (Raft's log on the same
//! device), and the cleaner copies before it frees. A node accepts a write by reports of free space that are
//! seconds old, and must still be able to store it. So the writers stop one after the other, and those that
//! free space stop last. With the daemon's default limits (`reserve_percent` 3, `reserve_bytes` 64 MiB), each
//! stops when the device has only this much left:
//!
//! | who stops | share of the device | but at least |
//! |---|---|---|
//! | large writes of applications; `df` shows 0 (the *reserve*) | 3 % | 64 MiB |
//! | chunks of writes that were accepted before, and repair | 1.5 % | 48 MiB |
//! | overwrites that travel in the log | about 1.1 % | 40 MiB |
//! | small files | 0.75 % | 32 MiB |
//! | the merger of a full cluster, which empties the journal | about 0.56 % | 24 MiB |
//! | the cleaner | about 0.38 % | 16 MiB |
//! | all other changes that free nothing | | 16 MiB |
//! | exclusive locks | | 8 MiB |
//!
//! Small writes travel in the log, and the *merger* later moves them from the journal into chunks. The three
//! limits for new chunks (accepted writes, merger, cleaner) count only bytes that are really available
//! (`kept_bytes`), and the store checks them against its device before it writes a chunk. So a stale report
//! or a wrong count of garbage cannot let new chunks take the space below them. The other limits count
//! garbage as free. Removals have no such limit, nor has compaction, which moves whole chunks out of nearly
//! dead packs.
//!
//! # Urgency
//!
//! Garbage is left alone while it is small beside the spare bytes, because cleaning gets cheaper as more
//! bytes die. From twice the spare bytes on, the cleaner speeds up. From three times on, it has no limit, and
//! writers slow down until they write as fast as it frees. With fewer than four packs of spare bytes, it has
//! no limit, however little garbage there is.
//!
//! When another process fills the device, the spare bytes shrink, so garbage gives way to that process too.
//! But a fast writer such as `docker pull` cannot wait for the cleaner. So on a device that is *shared* with
//! other processes, garbage must leave the last fifth free, though it may always take a tenth. The spare
//! bytes beyond that fifth are the *slack*, and take the place of the spare bytes in the two ratios above.
//! But among the writers, only overwrites slow down for that fifth, because other writes make no garbage.

use raftstore::disk::Space;

use super::StoreOptions;
use super::files::bytes_of_blocks;
use super::format::PACK_BLOCKS_MAX;

/// A pack takes at most one part in this many of the device. Emptying a pack needs space for its live bytes first.
const PACK_PARTS: u64 = 256;
const PACK_BYTES_MIN: u64 = 4 << 20;
/// A device is short of free space when it has this many bytes of garbage for each spare byte.
const SHORT_GARBAGE_FACTOR: f64 = 2.0;
/// Here the cleaner reaches its full speed, and writers begin to slow down.
const RATE_LIMIT_GARBAGE_FACTOR: f64 = 3.0;
/// A device is also short of free space when applications can write fewer packs than this.
const SHORT_PACKS: u64 = 4;
/// With fewer spare packs than this, a device is exhausted.
const EXHAUSTED_PACKS: u64 = 2;
/// Slowed writers need up to this time to use up the spare bytes. It is long, because the reports of other
/// nodes are seconds old.
const RATE_LIMIT_HORIZON_S: f64 = 30.0;
const RATE_LIMIT_BYTES_PER_S_MIN: u64 = 256 << 10;
/// No writer waits for less garbage than this.
const AWAITED_BYTES_MIN: u64 = 1 << 20;

/// On a device that other processes use, garbage leaves one part in this many to them.
const COURTESY_PARTS: u64 = 5;
/// But garbage may always take one part in this many. With less, the cleaner would wear the device out.
const WORKING_PARTS: u64 = 10;

/// Expiring snapshots may use one part in this many of the *margin*: the upper part of the reserve, which is
/// kept for writes that were accepted before.
const HISTORY_MARGIN_PARTS: u64 = 3;

/// The writer of a new chunk. The origin decides how much space the device must keep free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkOrigin {
    /// An application. Repair has the same limit, and so has the merger while the cluster has free space.
    Application,
    /// The merger of a full cluster. It may use a part of the reserve, because one small write that stays in
    /// the journal keeps all later files of the journal in use.
    Journal,
    /// The chunk frees more than it takes, so it may use a part of the reserve.
    Cleaner,
}

/// How urgently a device needs the space of its garbage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortage {
    None,
    /// The garbage is large beside the spare bytes, or only a few packs are spare.
    Short,
    /// Applications can hardly write any more. Each byte counts, whatever it costs.
    Exhausted,
}

/// The free space of one device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceFreeSpace {
    /// The size of the device, without the reserve.
    pub capacity_bytes: u64,
    /// Bytes that applications can write before any garbage is freed.
    pub spare_bytes: u64,
    /// Bytes that applications can write in addition once all garbage is freed.
    pub garbage_bytes: u64,
    /// Bytes that applications can write in addition once the expiring snapshots are gone, too.
    pub expiring_bytes: u64,
    /// Expiring snapshots can hold this much inside the reserve, where they cost no application any space. So
    /// snapshots that hold little (the *history*) survive on a full cluster.
    pub history_bytes: u64,
    /// Whether other processes use the device.
    pub is_shared: bool,
    /// Whether the reserve can spare space for small files. The journal and the cleaner need the rest.
    pub takes_small_files: bool,
    /// The same for overwrites. They stop before small files do, because an overwrite frees nothing while a
    /// snapshot keeps the old bytes, and nothing else limits how many there are.
    pub takes_overwrites: bool,
    /// Whether the journal may grow for changes that free nothing. Removals need the rest.
    pub takes_changes: bool,
    /// The same for exclusive locks. They stop later, because applications take them in order to remove files.
    pub takes_locks: bool,
    /// The spare bytes that garbage may take: all of them, less those that a shared device leaves to other
    /// processes.
    slack_bytes: u64,
    /// The size of a pack on this device.
    pack_bytes: u64,
}

impl StoreOptions {
    /// The free space of a device whose store has these options. `is_shared` says that other processes use it, too.
    #[must_use]
    pub fn free_space(&self, space: Space, garbage_bytes: u64, is_shared: bool) -> DeviceFreeSpace {
        self.free_space_beside_snapshots(space, garbage_bytes, 0, is_shared)
    }

    /// The same for a device on which only expiring snapshots hold `expiring_bytes`.
    #[must_use]
    pub fn free_space_beside_snapshots(
        &self,
        space: Space,
        garbage_bytes: u64,
        expiring_bytes: u64,
        is_shared: bool,
    ) -> DeviceFreeSpace {
        let reserve_bytes = self.reserve_share_bytes(space).max(self.reserve_bytes);
        let margin_bytes = reserve_bytes.saturating_sub(self.kept_bytes(space, ChunkOrigin::Application));
        let history_bytes = margin_bytes / HISTORY_MARGIN_PARTS;
        let capacity_bytes = space.capacity_bytes.saturating_sub(reserve_bytes);

        // Expiring bytes, up to `history_bytes`, count as lying inside the reserve. So less of it must stay
        // empty.
        let empty_reserve_bytes = reserve_bytes - expiring_bytes.min(history_bytes);
        let spare = |bytes: u64| bytes.saturating_sub(empty_reserve_bytes);

        let spare_bytes = spare(space.available_bytes);
        // What the device would have available after all cleaning.
        let cleaned_bytes = space.available_bytes.saturating_add(garbage_bytes);
        // The `max` keeps the subtraction for `garbage_bytes` below from overflowing.
        let free_bytes = spare(cleaned_bytes).min(capacity_bytes).max(spare_bytes);
        // Without the expiring snapshots, nothing lies inside the reserve, so all of it is subtracted.
        let offered_bytes = cleaned_bytes
            .saturating_add(expiring_bytes)
            .saturating_sub(reserve_bytes);

        // What garbage leaves to other processes: up to a fifth of the device, as far as the garbage itself
        // keeps a tenth to work with.
        let courtesy_bytes = spare(space.capacity_bytes / COURTESY_PARTS)
            .min(free_bytes.saturating_sub(space.capacity_bytes / WORKING_PARTS));

        DeviceFreeSpace {
            capacity_bytes,
            spare_bytes,
            garbage_bytes: free_bytes - spare_bytes,
            expiring_bytes: offered_bytes.min(capacity_bytes).saturating_sub(free_bytes),
            history_bytes,
            is_shared,
            takes_small_files: cleaned_bytes >= self.upkeep_bytes(space),
            takes_overwrites: cleaned_bytes
                >= self
                    .upkeep_bytes(space)
                    .midpoint(self.kept_bytes(space, ChunkOrigin::Application)),
            takes_changes: cleaned_bytes >= self.reserve_bytes / 4,
            takes_locks: cleaned_bytes >= self.reserve_bytes / 8,
            slack_bytes: spare_bytes.saturating_sub(if is_shared { courtesy_bytes } else { 0 }),
            pack_bytes: self.pack_bytes_on(space),
        }
    }

    /// The size at which a pack on this device is sealed.
    pub(super) fn pack_bytes_on(&self, space: Space) -> u64 {
        (space.capacity_bytes / PACK_PARTS)
            .max(PACK_BYTES_MIN)
            .min(self.pack_bytes)
            .min(bytes_of_blocks(PACK_BLOCKS_MAX))
    }

    /// The lower part of the reserve, which even small files may not use. It is left to the journal and the
    /// cleaner.
    fn upkeep_bytes(&self, space: Space) -> u64 {
        (self.reserve_share_bytes(space) / 4).max(self.reserve_bytes / 2)
    }

    /// `reserve_percent` of the device, in bytes.
    fn reserve_share_bytes(&self, space: Space) -> u64 {
        space.capacity_bytes / 100 * u64::from(self.reserve_percent)
    }

    /// Bytes of the device that must stay free when it takes a new chunk.
    pub(super) fn kept_bytes(&self, space: Space, origin: ChunkOrigin) -> u64 {
        let upkeep_bytes = self.upkeep_bytes(space);
        match origin {
            // Always less than the reserve, so that an accepted write can still be stored after the journal
            // has grown.
            ChunkOrigin::Application => (self.reserve_share_bytes(space) / 2).max(self.reserve_bytes / 4 * 3),
            // Halfway between the limits of small files and of the cleaner. The merger must be able to store
            // the small files that were accepted, and must leave the cleaner space of its own.
            ChunkOrigin::Journal => upkeep_bytes.midpoint(self.kept_bytes(space, ChunkOrigin::Cleaner)),
            // About one pack stays free for the journal and for compaction, which frees nothing until it has
            // moved a whole pack.
            ChunkOrigin::Cleaner => self.pack_bytes_on(space).clamp(upkeep_bytes / 2, upkeep_bytes),
        }
    }
}

impl DeviceFreeSpace {
    /// Bytes that applications can write. Garbage counts as free.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.spare_bytes + self.garbage_bytes
    }

    /// What `df` offers. The bytes of expiring snapshots count as free, too.
    #[must_use]
    pub fn offered_bytes(&self) -> u64 {
        self.free_bytes() + self.expiring_bytes
    }

    /// The spare bytes below which the device is always short of space. So with fewer free bytes than this,
    /// even freeing all garbage cannot end the shortage.
    #[must_use]
    pub fn working_bytes(&self) -> u64 {
        SHORT_PACKS * self.pack_bytes
    }

    /// 0 while the device is not short of free space. Rises to 1, where cleaning has no rate limit.
    #[must_use]
    pub fn urgency(&self) -> f64 {
        if self.spare_bytes < self.working_bytes() {
            return 1.0;
        }
        let factor = self.garbage_bytes as f64 / self.slack_bytes.max(1) as f64;
        ((factor - SHORT_GARBAGE_FACTOR) / (RATE_LIMIT_GARBAGE_FACTOR - SHORT_GARBAGE_FACTOR)).clamp(0.0, 1.0)
    }

    #[must_use]
    pub fn shortage(&self) -> Shortage {
        if self.spare_bytes < EXHAUSTED_PACKS * self.pack_bytes {
            Shortage::Exhausted
        } else if self.urgency() > 0.0 {
            Shortage::Short
        } else {
            Shortage::None
        }
    }

    /// Whether a writer gains anything by waiting for the cleaner.
    #[must_use]
    pub fn is_worth_waiting(&self) -> bool {
        self.garbage_bytes >= AWAITED_BYTES_MIN
    }

    /// The rate at which applications do not outrun the cleaner; `None` if they need no limit. It falls without a step, so
    /// writers settle at the rate at which the cleaner frees space.
    #[must_use]
    pub fn write_bytes_per_s_max(&self) -> Option<u64> {
        self.rate_for(self.spare_bytes)
    }

    /// The same for writes that replace bytes. Only these make garbage, so only these yield to other processes.
    #[must_use]
    pub fn overwrite_bytes_per_s_max(&self) -> Option<u64> {
        self.rate_for(self.slack_bytes)
    }

    /// The rate limit for writers that can use `spare_bytes`; `None` if they need none.
    fn rate_for(&self, spare_bytes: u64) -> Option<u64> {
        let spare = spare_bytes as f64;
        // How far the cleaner is behind: 0 where the garbage is three times the spare bytes, and 1 without
        // any spare bytes. Dividing by it makes the limit begin at infinity, and fall without a step.
        let lag = 1.0 - spare * RATE_LIMIT_GARBAGE_FACTOR / self.garbage_bytes as f64;
        (self.is_worth_waiting() && lag > 0.0)
            .then(|| ((spare / RATE_LIMIT_HORIZON_S / lag) as u64).max(RATE_LIMIT_BYTES_PER_S_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn free_space(available_mib: u64, garbage_mib: u64) -> DeviceFreeSpace {
        let space = Space {
            capacity_bytes: 2 << 30,
            available_bytes: available_mib << 20,
        };
        StoreOptions::default().free_space(space, garbage_mib << 20, false)
    }

    #[test]
    fn a_device_of_any_size_takes_accepted_writes_when_df_shows_it_as_full() {
        let options = StoreOptions::default();
        for capacity_mib in (256..100_000).step_by(256) {
            let mut space = Space {
                capacity_bytes: capacity_mib << 20,
                available_bytes: 0,
            };
            space.available_bytes = options.kept_bytes(space, ChunkOrigin::Application) + (16 << 20);
            assert_eq!(options.free_space(space, 0, false).free_bytes(), 0, "{space:?}");
        }
    }

    #[test]
    fn expiring_snapshots_change_no_offer_and_small_ones_take_no_room() {
        let options = StoreOptions::default();
        for (available_mib, expiring_mib) in [(500, 3), (500, 300), (62, 3), (50, 3), (50, 100)] {
            let space = Space {
                capacity_bytes: 2 << 30,
                available_bytes: available_mib << 20,
            };
            let beside = options.free_space_beside_snapshots(space, 0, expiring_mib << 20, false);
            let without = free_space(available_mib + expiring_mib, 0);
            assert_eq!(beside.offered_bytes(), without.free_bytes());
            assert_eq!(beside.expiring_bytes == 0, expiring_mib == 3);
        }
    }

    #[test]
    fn small_files_stop_before_the_merger_and_the_merger_before_the_cleaner() {
        let options = StoreOptions {
            reserve_percent: 3,
            ..StoreOptions::default()
        };
        for capacity_mib in (256..100_000).step_by(256) {
            let space = |available_bytes| Space {
                capacity_bytes: capacity_mib << 20,
                available_bytes,
            };
            let [merger_bytes, cleaner_bytes] = [ChunkOrigin::Journal, ChunkOrigin::Cleaner]
                .map(|origin| options.kept_bytes(space(0), origin));
            let free_space = options.free_space(space(merger_bytes + (7 << 20)), 0, false);
            assert!(
                !free_space.takes_small_files && free_space.takes_changes,
                "{capacity_mib}"
            );
            assert!(merger_bytes > cleaner_bytes + (7 << 20), "{capacity_mib}");
        }
        assert!(free_space(40, 0).takes_overwrites && !free_space(39, 0).takes_overwrites);
        assert!(free_space(16, 0).takes_changes && !free_space(15, 0).takes_changes);
        assert!(free_space(8, 0).takes_locks && !free_space(7, 0).takes_locks);
    }

    #[test]
    fn writers_slow_down_gradually_once_the_cleaner_is_at_full_speed() {
        let mut last = u64::MAX;
        for spare_mib in (0..=900).rev() {
            let free_space = free_space(64 + spare_mib, 900 - spare_mib);
            assert_eq!(free_space.shortage() > Shortage::None, spare_mib < 300);
            assert_eq!(free_space.write_bytes_per_s_max().is_some(), spare_mib < 225);
            if let Some(rate) = free_space.write_bytes_per_s_max() {
                assert!(free_space.urgency() >= 1.0 && rate <= last);
                assert!(rate > 100 << 20 || rate > last / 10 * 8, "from {last} to {rate}");
                last = rate;
            }
        }
        assert_eq!(last, RATE_LIMIT_BYTES_PER_S_MIN);
    }

    #[test]
    fn garbage_leaves_the_last_fifth_of_a_shared_device() {
        let rate = |available_gib: u64, garbage_gib: u64, is_shared| {
            let space = Space {
                capacity_bytes: 100 << 30,
                available_bytes: available_gib << 30,
            };
            StoreOptions::default()
                .free_space(space, garbage_gib << 30, is_shared)
                .overwrite_bytes_per_s_max()
        };
        for garbage_gib in 11..60 {
            assert_eq!(rate(20, garbage_gib, true), Some(RATE_LIMIT_BYTES_PER_S_MIN));
            assert_eq!(rate(20, garbage_gib, false), None);
        }
        assert_eq!(rate(10, 5, true), None, "live data has taken that room");
    }

    #[test]
    fn a_deletion_on_a_shared_device_hurries_the_cleaner_and_slows_no_upload() {
        let space = Space {
            capacity_bytes: 2 << 30,
            available_bytes: 250 << 20,
        };
        let free_space = StoreOptions::default().free_space(space, 450 << 20, true);
        assert!(free_space.urgency() >= 1.0);
        assert_eq!(free_space.write_bytes_per_s_max(), None);
    }

    #[test]
    fn no_writer_waits_on_a_device_that_cleaning_leaves_full() {
        assert_eq!(free_space(64, 0).write_bytes_per_s_max(), None);
        assert_eq!(free_space(30, 30).write_bytes_per_s_max(), None);
        assert!(free_space(30, 40).is_worth_waiting());
    }
}

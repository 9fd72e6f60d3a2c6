//! Sets some of the device's space aside in a file, for the moment when other processes have filled the
//! device.
//!
//! Even deleting data needs space first: the node must write a log entry and flush its metadata. On a
//! completely full device, it could neither do that nor start. So it keeps a file of up to 64 MiB, and
//! deletes it when the journal or the metadata lacks space. It creates the file again once the device has
//! plenty.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_data_dir::layout::Layout;
use raftstore::disk::Open;
use raftstore::journal::{Journal, SpaceCondition};
use raftstore::meta::MetaStore;

/// Size of the file; less on a small device.
const RESERVE_BYTES: u64 = 64 << 20;
/// The file takes at most this fraction of the device: 1/64.
const RESERVE_PART: u64 = 64;
/// The file is created only while this fraction of the device is free: 1/8.
const PLENTY_PART: u64 = 8;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Checks in a row without a lack of space, before the node tries to create the file again.
const PLENTY_CHECKS: u32 = 30;

pub struct SpaceReserve {
    layout: Layout,
}

impl SpaceReserve {
    #[must_use]
    pub fn new(layout: &Layout) -> Self {
        Self {
            layout: layout.clone(),
        }
    }

    /// Deletes the file if the device has less free space than the file's size. Must run first at the start,
    /// before anything else needs space.
    pub fn release_if_full(&self) {
        let disk = self.layout.disk();
        let space = disk.space(self.layout.root());
        if space
            .is_ok_and(|space| space.available_bytes < RESERVE_BYTES.min(space.capacity_bytes / RESERVE_PART))
        {
            self.release();
        }
    }

    fn release(&self) {
        match self.layout.disk().remove(&self.layout.reserve()) {
            Ok(()) => {
                tracing::warn!("the device is full; released the reserved space")
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, "cannot release the reserved space"),
        }
    }

    /// Creates the file if there is space for it. At the start, this must run before the node first reports
    /// its space. Otherwise the free space that `df` shows would drop later, without a write.
    pub fn create(&self) {
        if let Err(error) = self.fill() {
            tracing::debug!(%error, "cannot reserve space for a full device");
        }
    }

    /// Creates the file if the device has plenty of space.
    fn fill(&self) -> io::Result<()> {
        let disk = self.layout.disk();
        let path = self.layout.reserve();
        let space = disk.space(self.layout.root())?;
        if space.available_bytes < space.capacity_bytes / PLENTY_PART {
            return Ok(());
        }

        let bytes = RESERVE_BYTES.min(space.capacity_bytes / RESERVE_PART);
        let file = disk.open(&path, Open::Any)?;
        // A crash can leave a file that is too short.
        if file.len()? >= bytes {
            return Ok(());
        }

        // `set_len` alone allocates no blocks.
        file.reserve(bytes);
        file.set_len(bytes)
    }

    /// Releases the reserve as soon as the node lacks space, and creates it again later.
    pub async fn watch(self, meta: Arc<MetaStore>, journal: Arc<Journal>) {
        let reserve = Arc::new(self);
        let mut checks = 0;
        loop {
            task::next_round(CHECK_INTERVAL).await;
            let lacks_space =
                meta.lacks_space() || matches!(journal.stats().space, SpaceCondition::NoSpace { .. });
            checks = if lacks_space { 0 } else { checks + 1 };

            let reserve = Arc::clone(&reserve);
            let work = move || {
                if lacks_space {
                    reserve.release();
                } else {
                    reserve.create();
                }
            };
            if lacks_space || checks == PLENTY_CHECKS {
                let _ = tokio::task::spawn_blocking(work).await;
                checks = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use raftstore::disk::{Disk, SimDisk};

    use super::*;

    #[test]
    fn space_is_kept_while_there_is_plenty_and_given_back_when_there_is_none() {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("/store")).unwrap();
        disk.set_capacity_bytes(6400 << 10);
        let reserve = SpaceReserve::new(&Layout::new(Arc::new(disk.clone()), Path::new("/store")));
        let available = || disk.space(Path::new("/store")).unwrap().available_bytes;
        // Left by a daemon that was killed as it created the file.
        disk.open(&reserve.layout.reserve(), Open::New).unwrap();
        reserve.fill().unwrap();
        reserve.fill().unwrap();
        assert_eq!(available(), 6300 << 10);
        reserve.release_if_full();
        assert_eq!(available(), 6300 << 10);
        // Another program fills the device.
        let other = disk.open(Path::new("/other"), Open::New).unwrap();
        other.set_len(6300 << 10).unwrap();
        reserve.release_if_full();
        assert_eq!(available(), 100 << 10);
        reserve.fill().unwrap();
        assert_eq!(available(), 100 << 10);
    }
}

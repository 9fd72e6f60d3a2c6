//! Keeps the history of the device (`history.rs`) across restarts and boots.
//!
//! Monitoring systems need counters that never go back, but saving each reading would wear the device that it
//! watches. So the store gets the history only twice an hour, and after a repair or a new error. A copy in
//! the machine's memory, under /run, gets each reading before anybody sees it, and the next daemon continues
//! from that copy.
//!
//! A power cut loses up to half an hour. So does a crash of the daemon where /run is not in memory, as in
//! many containers, because there is no copy then.

use std::sync::Arc;

use bramble_base::device::health::BlockDevice;
use bramble_data_dir::files;
use bramble_data_dir::layout::Layout;
use parking_lot::Mutex;
use raftstore::clock::Clock;
use tokio::sync::Notify;

use super::history::{DaemonCounters, DeviceHistory};
use crate::document::{NodeTimes, WearStatus};

pub struct WearRecorder {
    /// Locked while the file is written.
    store: Mutex<Layout>,
    /// The directory for the copy in memory.
    memory: Option<Layout>,
    device: Option<BlockDevice>,
    /// The history, and the last reading in it.
    state: Mutex<(DeviceHistory, DaemonCounters)>,
    unsaved: Notify,
}

impl WearRecorder {
    /// Continues the history of the device, or begins one. `store_repaired_at_s` identifies the last repair of the
    /// journal or the metadata. Blocks.
    #[must_use]
    pub fn open(
        store: Layout,
        memory: Option<Layout>,
        device: Option<BlockDevice>,
        boot_id: String,
        store_repaired_at_s: Option<i64>,
        clock: &dyn Clock,
    ) -> Self {
        let serial = device.as_ref().and_then(BlockDevice::serial);

        // Another serial number means that the store was copied to another device, whose history begins now.
        let known =
            load(&store, memory.as_ref()).filter(|history| serial.is_none() || history.serial == serial);
        let is_new = known.is_none();
        let mut history = known.unwrap_or_default();

        // The kernel's counter begins at 0 after a boot, and when the device is plugged in again.
        let attachment = device.as_ref().map(BlockDevice::attachment).unwrap_or_default();
        if history.boot_id != boot_id || history.attachment != attachment {
            history.kernel_written_bytes = 0;
        }
        if history.boot_id != boot_id {
            // A power cut may have lost the last counts. Monitoring systems understand a restart at zero, but
            // no small step back.
            history.times = NodeTimes::default();
        }

        if is_new {
            let now = clock.wall();
            history.id = format!("{}.{:09}", now.sec, now.nsec);
            history.serial = serial;

            // The device had a life before this store. Begin with what the kernel or its filesystem has
            // counted.
            history.kernel_written_bytes = device.as_ref().and_then(BlockDevice::written_bytes).unwrap_or(0);
            let earlier_bytes = device.as_ref().and_then(BlockDevice::filesystem_written_bytes);
            history.written_bytes = history.kernel_written_bytes.max(earlier_bytes.unwrap_or(0));
        } else if store_repaired_at_s.is_some() && store_repaired_at_s != history.store_repaired_at_s {
            history.note_repair();
        }
        history.boot_id = boot_id;
        history.attachment = attachment;
        history.store_repaired_at_s = store_repaired_at_s;

        let start = DaemonCounters {
            now_s: clock.monotonic().since_start().as_secs(),
            ..DaemonCounters::default()
        };
        let recorder = Self {
            store: Mutex::new(store),
            memory,
            device,
            state: Mutex::new((history, start)),
            unsaved: Notify::new(),
        };
        if is_new {
            recorder.save();
        }
        recorder
    }

    /// Adds a reading, and returns the totals. `read` runs under a lock, so that readings arrive in order.
    pub fn record(&self, read: impl FnOnce() -> DaemonCounters) -> (NodeTimes, WearStatus) {
        let (history, last) = &mut *self.state.lock();
        let now = read();
        let device = self.device.as_ref();
        if history.advance(last, &now, device.and_then(BlockDevice::written_bytes)) {
            self.unsaved.notify_one();
        }
        let filesystem_errors = device.and_then(BlockDevice::filesystem_errors);
        if filesystem_errors.is_some_and(|count| history.note_filesystem_errors(count)) {
            self.unsaved.notify_one();
        }
        *last = now;

        if let Some(memory) = &self.memory
            && let Err(error) = files::replace_json(&**memory.disk(), &memory.wear(), history)
        {
            tracing::debug!(%error, "cannot keep the counters for the next daemon");
        }

        let wear = WearStatus {
            filesystem_errors,
            life_used_percent: device.and_then(BlockDevice::life_used_percent),
            has_write_cache: device.and_then(BlockDevice::has_write_cache),
            ..history.status(last.space.available_bytes)
        };
        (history.times.clone(), wear)
    }

    pub(crate) fn running_s(&self) -> u64 {
        self.state.lock().0.running_s
    }

    /// Writes the history to the store. Blocks.
    pub fn save(&self) {
        let store = self.store.lock();
        let history = self.state.lock().0.clone();
        if let Err(error) = files::replace_json(&**store.disk(), &store.wear(), &history) {
            tracing::warn!(%error, "cannot save the history of the device");
        }
    }

    /// Saves the history after each sample and each repair, until the node stops.
    pub async fn keep_saved(self: Arc<Self>) {
        loop {
            self.unsaved.notified().await;
            let recorder = Arc::clone(&self);
            let _ = tokio::task::spawn_blocking(move || recorder.save()).await;
        }
    }
}

/// The history in the store, or its copy in memory if that belongs to the same store and is not older.
fn load(store: &Layout, memory: Option<&Layout>) -> Option<DeviceHistory> {
    let read = |layout: &Layout| files::read_json::<DeviceHistory>(&**layout.disk(), &layout.wear());
    let saved = read(store)?;
    let newer = memory
        .and_then(read)
        .filter(|copy| copy.id == saved.id && copy.running_s >= saved.running_s);
    Some(newer.unwrap_or(saved))
}

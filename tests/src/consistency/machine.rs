//! Stopped daemons, slow or full devices, and a measurement of this machine's load.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use super::history::now_us;
use crate::Node;
use crate::run::{describe, run, sh, try_sh};

/// Milliseconds for which a slow device hangs, and for which it then responds.
const SLOW_MS: (u64, u64) = (300, 60);

pub(super) fn device_dir(node: &Node) -> PathBuf {
    node.store.parent().expect("a filesystem of its own").to_owned()
}

/// Fills a device.
pub(super) fn fill(device_dir: &Path) {
    let room = rustix::fs::statvfs(device_dir).unwrap();
    // The daemon writes meanwhile, so leave some space. `dd` fills the rest.
    let bytes = (room.f_bavail * room.f_frsize).saturating_sub(64 << 20);
    sh(device_dir, &format!("fallocate -l {bytes} filler"));
    let rest = try_sh(device_dir, "dd if=/dev/zero bs=64k >>filler");
    assert!(
        String::from_utf8_lossy(&rest.stderr).contains("No space left"),
        "{}",
        describe(&rest)
    );
}

/// A device that hangs again and again, until `end` is called.
pub(super) struct SlowDevice {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<u64>,
}

impl SlowDevice {
    pub(super) fn start(device_dir: PathBuf) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let shared = stop.clone();
        let thread = std::thread::spawn(move || {
            let (frozen_ms, thawed_ms) = SLOW_MS;
            let mut times = 0;
            while !shared.load(Ordering::Relaxed) {
                run("fsfreeze", [Path::new("-f"), &device_dir]);
                std::thread::sleep(Duration::from_millis(frozen_ms));
                run("fsfreeze", [Path::new("-u"), &device_dir]);
                std::thread::sleep(Duration::from_millis(thawed_ms));
                times += 1;
            }
            times
        });
        Self { stop, thread }
    }

    /// Ends the fault, and returns how often the device hung.
    pub(super) fn end(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// If a thread on this machine waits longer than this, the daemons may have had no processor time either.
pub(super) const LAG_MAX: Duration = Duration::from_secs(1);

/// Measures how long threads on this machine wait for a processor.
pub(super) struct LagMonitor {
    longest_ms: Arc<AtomicU64>,
}

impl LagMonitor {
    pub(super) fn start() -> Self {
        const TICK: Duration = Duration::from_millis(50);
        let longest_ms = Arc::new(AtomicU64::new(0));
        let shared = Arc::downgrade(&longest_ms);
        std::thread::spawn(move || {
            while let Some(longest_ms) = shared.upgrade() {
                let start_us = now_us();
                std::thread::sleep(TICK);
                let lag = Duration::from_micros(now_us() - start_us).saturating_sub(TICK);
                longest_ms.fetch_max(u64::try_from(lag.as_millis()).unwrap(), Ordering::Relaxed);
            }
        });
        Self { longest_ms }
    }

    pub(super) fn take(&self) -> Duration {
        Duration::from_millis(self.longest_ms.swap(0, Ordering::Relaxed))
    }
}

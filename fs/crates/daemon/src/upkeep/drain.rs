//! Remembers that `bramble drain` has prepared this node for a shutdown or for maintenance.
//!
//! A draining node gives away what moves quickly: leadership and the virtual address. Its data stays, and it
//! continues to serve its mount. This module only holds the flag, which those parts read. It is a file in the
//! node's own store, so it can be changed without a quorum, and survives a reboot.

use std::sync::atomic::{AtomicBool, Ordering};

use bramble_data_dir::files;
use bramble_data_dir::layout::{Layout, StoreError};

/// Whether this node is draining. A file in the store keeps it across restarts.
#[derive(Debug)]
pub struct Drain {
    layout: Layout,
    on: AtomicBool,
}

impl Drain {
    #[must_use]
    pub fn load(layout: &Layout) -> Self {
        let on = files::read(&**layout.disk(), &layout.draining()).is_ok();
        Self {
            layout: layout.clone(),
            on: AtomicBool::new(on),
        }
    }

    #[must_use]
    pub fn is_on(&self) -> bool {
        self.on.load(Ordering::Relaxed)
    }

    /// Starts or ends draining, durably.
    pub fn set(&self, on: bool) -> Result<(), StoreError> {
        let disk = &**self.layout.disk();
        let path = self.layout.draining();
        let done = if on {
            let text = b"This node is draining; `bramble drain --undo` ends that.\n";
            files::replace_file(disk, &path, text, 0o644)
        } else {
            match disk.remove(&path) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
                Err(error) => Err(error),
                Ok(()) => files::sync_parent(disk, &path),
            }
        };

        done.map_err(|error| StoreError::io(&path, error))?;
        self.on.store(on, Ordering::Relaxed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn it_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Arc::new(raftstore::disk::RealDisk), dir.path());
        let drain = Drain::load(&layout);
        assert!(!drain.is_on());
        drain.set(false).unwrap();
        for _ in 0..2 {
            drain.set(true).unwrap();
            assert!(drain.is_on() && Drain::load(&layout).is_on());
        }
        drain.set(false).unwrap();
        assert!(!drain.is_on() && !Drain::load(&layout).is_on());
    }
}

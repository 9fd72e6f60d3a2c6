//! Draining prepares a node for a shutdown or for maintenance. The node gives away what moves quickly, such
//! as leadership. Its data stays, and it continues to serve its mount.

use std::sync::Arc;
use std::time::Duration;

use bramble_cluster::leader::transfer::LeadershipTransfer;
use bramble_data_dir::files;
use bramble_data_dir::layout::{Layout, StoreError};
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Whether this node is draining. A file in the store keeps it across restarts.
#[derive(Debug)]
pub struct Drain {
    layout: Layout,
    on: watch::Sender<bool>,
}

impl Drain {
    #[must_use]
    pub fn load(layout: &Layout) -> Self {
        let on = files::read(&**layout.disk(), &layout.draining()).is_ok();
        Self {
            layout: layout.clone(),
            on: watch::Sender::new(on),
        }
    }

    #[must_use]
    pub fn is_on(&self) -> bool {
        *self.on.borrow()
    }

    /// Starts or ends draining, durably.
    pub fn set(&self, on: bool) -> Result<(), StoreError> {
        let (disk, path) = (&**self.layout.disk(), self.layout.draining());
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
        self.on.send_replace(on);
        Ok(())
    }
}

/// Gives leadership away whenever this node leads while it is draining.
pub async fn give_leadership_away(drain: Arc<Drain>, transfer: LeadershipTransfer) {
    let mut on = drain.on.subscribe();
    loop {
        if on.wait_for(|on| *on).await.is_err() {
            return;
        }
        if let Some(target) = transfer.undrained_target() {
            transfer.transfer_to(target).await;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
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

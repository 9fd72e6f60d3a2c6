//! An inotify watcher.

use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, Reader, WatchFlags};

use crate::wait_for_ok;

pub struct Watcher(OwnedFd);

impl Watcher {
    /// Watches all changes.
    pub fn of(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Self {
        let descriptor = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap();
        let reads = WatchFlags::ACCESS | WatchFlags::OPEN | WatchFlags::CLOSE_NOWRITE;
        for path in paths {
            inotify::add_watch(&descriptor, path.as_ref(), WatchFlags::ALL_EVENTS - reads).unwrap();
        }
        Self(descriptor)
    }

    /// The events since the last call, such as `CREATE ISDIR name`.
    pub fn events(&self) -> Vec<String> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let (mut reader, mut events) = (Reader::new(&self.0, &mut buffer), Vec::new());
        while let Ok(event) = reader.next() {
            let mut words: Vec<&str> = event.events().iter_names().map(|(name, _)| name).collect();
            words.extend(event.file_name().map(|name| name.to_str().unwrap()));
            events.push(words.join(" "));
        }
        events
    }

    /// Waits for these events in this order. Returns them with all others.
    pub fn expect(&self, wanted: &[&str]) -> Vec<String> {
        let mut seen = Vec::new();
        wait_for_ok(&format!("{wanted:?}"), Duration::from_secs(40), || {
            seen.extend(self.events());
            let mut rest = seen.iter();
            let has_all = wanted.iter().all(|wanted| rest.any(|event| event == wanted));
            if has_all {
                Ok(seen.clone())
            } else {
                Err(seen.clone())
            }
        })
    }
}

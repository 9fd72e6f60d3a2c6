//! Lists and expires *leftovers*: damaged data that a repair or a start has moved aside.
//!
//! Damaged files are renamed and not deleted, so that an administrator can examine them, and `status` shows
//! them. But they must not fill the device. So a background task finds them by their names, and deletes each
//! after a month, or as soon as the device is full. Unreadable segments of the journal are the exception:
//! they stay, so that no other file gets their bad sectors.
//!
//! A deletion must not rest on the wall clock, which may be wrong after a start. So the age of a leftover is
//! the number of hourly scans that have seen it. A file in the store keeps these counts. If it is lost, they
//! begin at zero again, which only keeps the data longer.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_chunk::store::ChunkStore;
use bramble_data_dir::files;
use bramble_data_dir::layout::Layout;
use bramble_status::Leftover;
use parking_lot::{Mutex, MutexGuard};
use raftstore::disk::Disk;

/// A leftover is kept until the daemon has run for this long.
const KEPT_HOURS: u32 = 30 * 24;
/// How often the device's space is checked.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// Checks of the space in an hour.
const SPACE_CHECKS: u32 = 60;
/// The size of a leftover includes directories down to this depth.
const DEPTH_MAX: u32 = 8;

/// Where leftovers are: the directory within the store, the prefix of their names, and whether they stay
/// forever.
const LOCATIONS: [(&str, &str, bool); 3] = [
    ("", "damaged-", false),
    ("chunks", "damaged-", false),
    ("journal", "unreadable-", true),
];

/// Whether a path within the store is damaged data that a repair has moved aside.
#[must_use]
pub fn is_set_aside(path: &std::path::Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    LOCATIONS
        .iter()
        .any(|(directory, prefix, _)| path.parent() == Some(directory.as_ref()) && is_leftover(&name, prefix))
}

pub struct Leftovers {
    layout: Layout,
    found: Mutex<Vec<Leftover>>,
}

impl Leftovers {
    /// The list is empty until the first scan.
    #[must_use]
    pub fn new(layout: &Layout) -> Self {
        Self {
            layout: layout.clone(),
            found: Mutex::default(),
        }
    }

    fn found(&self) -> MutexGuard<'_, Vec<Leftover>> {
        self.found.lock()
    }

    #[must_use]
    pub fn list(&self) -> Vec<Leftover> {
        self.found().clone()
    }

    /// Scans for leftovers every hour, and deletes the expired ones. If the device is full, it deletes all
    /// that need not stay.
    pub async fn watch(self: Arc<Self>, chunks: Arc<ChunkStore>) {
        // The age that a scan adds. It is zero for the first one: a daemon that restarts often must not add
        // an hour each time.
        let mut hours = 0;
        loop {
            let leftovers = Arc::clone(&self);
            let _ = tokio::task::spawn_blocking(move || leftovers.scan(hours)).await;
            hours = 1;

            for _ in 0..SPACE_CHECKS {
                tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
                let leftovers = Arc::clone(&self);
                let chunks = Arc::clone(&chunks);
                let check = move || {
                    if leftovers.can_free_up_space() && chunks.is_full() {
                        leftovers.remove(|_| true);
                    }
                };
                let _ = tokio::task::spawn_blocking(check).await;
            }
        }
    }

    fn can_free_up_space(&self) -> bool {
        self.found().iter().any(|leftover| !leftover.stays)
    }

    /// Finds the leftovers, adds `hours` to the age of those that were known, and deletes the expired ones.
    fn scan(&self, hours: u32) {
        let known = self.load();
        let mut found = Vec::new();
        for (dir, prefix, stays) in LOCATIONS {
            let directory = self.layout.root().join(dir);
            let names = self.layout.disk().list(&directory).unwrap_or_default();
            for name in names.iter().filter(|name| is_leftover(name, prefix)) {
                let path = directory.join(name);
                let name = Path::new(dir).join(name).display().to_string();
                let before = known.iter().find(|leftover| leftover.name == name);
                found.push(Leftover {
                    bytes: bytes_of(&**self.layout.disk(), &path),
                    hours: before.map_or(0, |leftover| leftover.hours.saturating_add(hours)),
                    stays,
                    name,
                });
            }
        }

        let is_news = found != known;
        *self.found() = found;
        if is_news {
            self.save();
        }

        self.remove(|leftover| leftover.hours >= KEPT_HOURS);
    }

    /// Deletes the leftovers for which `is_over` holds, except those that must stay.
    fn remove(&self, is_over: impl Fn(&Leftover) -> bool) {
        let mut kept = self.list();
        let before = kept.len();
        kept.retain(|leftover| leftover.stays || !is_over(leftover) || !self.try_remove(leftover));
        if kept.len() < before {
            *self.found() = kept;
            self.save();
        }
    }

    /// Deletes a leftover. Returns whether that succeeded.
    fn try_remove(&self, Leftover { name, bytes, .. }: &Leftover) -> bool {
        let disk = self.layout.disk();
        let path = self.layout.root().join(name);
        // Only a directory can be listed.
        let removed = match disk.list(&path) {
            Ok(_) => disk.remove_dir_all(&path),
            Err(_) => disk.remove(&path),
        };

        match &removed {
            Ok(()) => tracing::warn!(name, bytes, "removed damaged data that a repair had moved aside"),
            Err(error) => {
                tracing::warn!(name, %error, "cannot remove damaged data that a repair had moved aside")
            }
        }
        removed.is_ok()
    }

    /// The result of the last scan; empty if its file is missing or damaged.
    fn load(&self) -> Vec<Leftover> {
        files::read(&**self.layout.disk(), &self.layout.leftovers())
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default()
    }

    fn save(&self) {
        if let Err(error) = files::replace_json(&**self.layout.disk(), &self.layout.leftovers(), &self.list())
        {
            tracing::debug!(%error, "cannot record the age of damaged data");
        }
    }
}

/// Whether a name is `prefix` and a number, decimal or hexadecimal.
fn is_leftover(name: &str, prefix: &str) -> bool {
    let number = name.strip_prefix(prefix).unwrap_or_default();
    !number.is_empty() && number.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Bytes of a file, or of all files in a directory.
pub(super) fn bytes_of(disk: &dyn Disk, path: &Path) -> u64 {
    let mut bytes = 0;
    files::visit(disk, path, DEPTH_MAX, &mut |file| {
        bytes += file.len().unwrap_or(0)
    });
    bytes
}

#[cfg(test)]
mod tests {
    use raftstore::disk::{Open, SimDisk};

    use super::*;

    fn store() -> (SimDisk, Layout) {
        let disk = SimDisk::new();
        for (file, bytes) in [
            ("/store/damaged-1/meta/gen-1/table", 3000),
            ("/store/damaged-1/meta/damaged-1", 10),
            ("/store/chunks/damaged-0000000a", 5000),
            ("/store/chunks/pack-0000000b", 7000),
            ("/store/journal/unreadable-00000003", 400),
            ("/store/meta/damaged-7", 20),
        ] {
            let file = Path::new(file);
            disk.create_dir_all(file.parent().unwrap()).unwrap();
            disk.open(file, Open::New).unwrap().set_len(bytes).unwrap();
        }
        let layout = Layout::new(Arc::new(disk.clone()), Path::new("/store"));
        (disk, layout)
    }

    fn names(leftovers: &Leftovers) -> Vec<(String, u64)> {
        let found = leftovers.list().into_iter();
        found.map(|leftover| (leftover.name, leftover.bytes)).collect()
    }

    #[test]
    fn leftovers_are_counted_and_go_after_a_month_of_running() {
        let (disk, layout) = store();
        // The node restarts once a day, and 2,000 times at first.
        for _ in 0..2000 {
            Leftovers::new(&layout).scan(0);
        }
        for _ in 0..30 {
            let leftovers = Leftovers::new(&layout);
            leftovers.scan(0);
            let all = [
                ("damaged-1".to_owned(), 3010),
                ("chunks/damaged-0000000a".to_owned(), 5000),
                ("journal/unreadable-00000003".to_owned(), 400),
            ];
            assert_eq!(names(&leftovers), all);
            for _ in 0..24 {
                leftovers.scan(1);
            }
        }
        let leftovers = Leftovers::new(&layout);
        leftovers.scan(0);
        assert_eq!(
            names(&leftovers),
            [("journal/unreadable-00000003".to_owned(), 400)]
        );
        assert!(disk.list(Path::new("/store/damaged-1")).is_err());
        let others = ["/store/meta/damaged-7", "/store/chunks/pack-0000000b"];
        assert!(others.iter().all(|file| disk.contents(Path::new(file)).is_ok()));
    }

    #[test]
    fn a_damaged_record_and_a_full_device_do_no_harm() {
        let (disk, layout) = store();
        let leftovers = Leftovers::new(&layout);
        leftovers.scan(0);
        assert!(leftovers.can_free_up_space());
        disk.corrupt(&layout.leftovers(), 0, b"garbage").unwrap();
        leftovers.scan(1);
        assert_eq!(leftovers.list().len(), 3);
        leftovers.remove(|_| true);
        assert_eq!(leftovers.list().len(), 1);
        assert!(!leftovers.can_free_up_space());
        assert!(
            disk.contents(Path::new("/store/chunks/damaged-0000000a"))
                .is_err()
        );
    }

    #[test]
    fn fuzz_the_file() {
        bramble_fuzz::json::<Vec<Leftover>>(r#"[{"name": "a", "bytes": 1, "hours": 2, "stays": false}]"#);
    }
}

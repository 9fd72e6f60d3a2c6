//! Records writes that the device has refused, so that the next daemon does not repeat them forever.
//!
//! A failed write ends the daemon. But a bad sector can often still be read, so the next start finds no
//! damage. The journal reuses its files, and would soon write to the same sector again.
//!
//! So the daemon notes each failure of the journal before it ends. If the texts of the last two are equal,
//! the next start replaces the journal (`storage.rs`). The record is in the journal's directory, and goes
//! away with it. A refused chunk only counts as one of the few repairs that a device gets in a week
//! (`repairs.rs`).

use bramble_data_dir::files;
use bramble_data_dir::layout::{Layout, save_json};
use raftstore::clock::Clock;
use serde::{Deserialize, Serialize};

use super::repairs::{RepairError, Repairs};

/// The last failure and the one before are kept.
const KEPT_MAX: usize = 2;

/// What the journal could not write, the newest failure last.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Failures(Vec<String>);

/// Records that the journal has stopped because it could not do `what`. If this record cannot be written
/// either, that is only logged: the device refuses all writes, so the place of the failed one does not
/// matter.
pub fn note_journal(layout: &Layout, what: &str) {
    let mut failures = load(layout);
    failures.0.push(what.to_owned());
    let surplus = failures.0.len().saturating_sub(KEPT_MAX);
    failures.0.drain(..surplus);

    if let Err(error) = save_json(layout, &layout.journal_failures(), &failures) {
        tracing::warn!(%error, "cannot record the journal's write failure");
    }
}

/// Returns what the journal could not do twice in a row. The journal must be replaced then. Its files are
/// moved aside and not deleted, so that no other file gets the bad sectors while they exist.
#[must_use]
pub fn repeated_in_journal(layout: &Layout) -> Option<String> {
    let mut failures = load(layout).0;
    let last = failures.pop()?;
    (failures.pop()? == last).then_some(last)
}

/// Counts a stop of the chunk store after a failed write. Fails if the device must be replaced, or if it
/// refuses all writes.
pub fn count_chunks(layout: &Layout, clock: &dyn Clock, what: &str) -> Result<(), RepairError> {
    Repairs::new(layout, clock).count(&format!("the chunks: {what}"))
}

/// Empty if the record is missing or damaged.
fn load(layout: &Layout) -> Failures {
    files::read(&**layout.disk(), &layout.journal_failures())
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use raftstore::clock::SystemClock;
    use raftstore::disk::{Disk, SimDisk};

    use super::*;

    fn layout(disk: &SimDisk) -> Layout {
        disk.create_dir_all(Path::new("/store/journal")).unwrap();
        Layout::new(Arc::new(disk.clone()), Path::new("/store"))
    }

    #[test]
    fn a_journal_that_fails_twice_at_one_place_is_replaced() {
        let disk = SimDisk::new();
        let layout = layout(&disk);
        for (what, repeated) in [("one", false), ("other", false), ("one", false), ("one", true)] {
            note_journal(&layout, what);
            assert_eq!(repeated_in_journal(&layout).is_some(), repeated, "{what}");
        }
        // The record moves away together with the journal.
        disk.rename(&layout.journal(), Path::new("/store/damaged"))
            .unwrap();
        assert_eq!(repeated_in_journal(&layout), None);
    }

    #[test]
    fn a_device_that_often_refuses_chunks_is_to_be_replaced() {
        let disk = SimDisk::new();
        let layout = layout(&disk);
        let count = || count_chunks(&layout, &SystemClock, "pack 7");
        (0..3).for_each(|_| count().unwrap());
        let refused = count().unwrap_err().to_string();
        assert!(
            refused.starts_with("replace this device") && refused.contains("pack 7"),
            "{refused}"
        );
    }

    #[test]
    fn fuzz_the_file() {
        bramble_fuzz::json::<Failures>(r#"["write error"]"#);
    }
}

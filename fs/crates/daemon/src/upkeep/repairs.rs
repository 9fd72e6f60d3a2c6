//! Counts how often this node had to repair what its device lost, and refuses the fourth repair in a week.
//!
//! A node rebuilds a damaged journal or damaged metadata from the other nodes by itself. That would hide a
//! device that keeps losing data and is about to fail. So each repair is recorded in a file in the store.
//! After too many, [`RepairError::ReplaceDevice`] tells the administrator to replace the device.
//!
//! A repair is recorded before it begins, and marked as done afterwards. So one that is interrupted, for
//! example because the other nodes are off, counts only once however often the daemon starts. The first write
//! also shows that the device accepts writes at all.

use std::fmt::Write as _;
use std::path::PathBuf;

use bramble_data_dir::files;
use bramble_data_dir::layout::{Layout, StoreError, save_json};
use raftstore::clock::Clock;
use serde::{Deserialize, Serialize};

/// After this many repairs within [`WINDOW_S`], the device must be replaced.
const REPAIRS_MAX: usize = 3;
/// A week. If the machine's wall clock is wrong, the node asks for a new device too early or too late.
const WINDOW_S: i64 = 7 * 24 * 60 * 60;
/// Repairs that the record keeps.
const KEPT_MAX: usize = 16;

/// Why a repair is refused.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error(
        "replace this device: within a week it has lost data {REPAIRS_MAX} times, and now again.{history}\nThe other nodes \
         have all data. Make a new store on another device, and let it join under this node's name. (To use this device \
         once more, delete {record}.)"
    )]
    ReplaceDevice {
        /// The earlier repairs, a line for each.
        history: String,
        /// The file that records the repairs.
        record: PathBuf,
    },
    /// The device refuses writes, so the repair would fail, too.
    #[error(transparent)]
    Store(#[from] StoreError),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Repair {
    /// Seconds since 1970, by the machine's wall clock.
    at_s: i64,
    what: String,
    done: bool,
}

/// The record of a store's repairs.
pub struct Repairs<'a> {
    layout: &'a Layout,
    clock: &'a dyn Clock,
}

impl<'a> Repairs<'a> {
    #[must_use]
    pub fn new(layout: &'a Layout, clock: &'a dyn Clock) -> Self {
        Self { layout, clock }
    }

    /// Records durably that a repair of `what` begins. Fails if there were too many, or if the device refuses
    /// writes. A repair that was not finished continues, and does not count again.
    pub fn begin(&self, what: &str) -> Result<(), RepairError> {
        let mut repairs = self.load();
        if repairs.last().is_some_and(|last| !last.done) {
            // Nothing has changed, but saving checks that the device accepts writes.
            return self.save(&repairs);
        }

        let lately = self.lately(&repairs);
        if lately.len() >= REPAIRS_MAX {
            let mut history = String::new();
            for repair in lately {
                let _ = write!(history, "\n  - {}", repair.what);
            }
            return Err(RepairError::ReplaceDevice {
                history,
                record: self.layout.repairs(),
            });
        }

        repairs.push(Repair {
            at_s: self.clock.wall().sec,
            what: what.to_owned(),
            done: false,
        });
        let surplus = repairs.len().saturating_sub(KEPT_MAX);
        repairs.drain(..surplus);
        self.save(&repairs)
    }

    /// Records that the current repair is complete.
    pub fn finish(&self) -> Result<(), RepairError> {
        let mut repairs = self.load();
        if let Some(last) = repairs.last_mut() {
            last.done = true;
        }
        self.save(&repairs)
    }

    /// Records a failure whose only repair is a restart of the daemon. Fails like [`Repairs::begin`].
    pub fn count(&self, what: &str) -> Result<(), RepairError> {
        self.begin(what)?;
        self.finish()
    }

    /// Whether a repair now would leave at least one more for later damage.
    #[must_use]
    pub fn has_spare(&self) -> bool {
        self.lately(&self.load()).len() + 1 < REPAIRS_MAX
    }

    /// When the last repair began, by the wall clock.
    #[must_use]
    pub fn last_at_s(&self) -> Option<i64> {
        self.load().last().map(|repair| repair.at_s)
    }

    /// The repairs of the last week.
    fn lately<'r>(&self, repairs: &'r [Repair]) -> Vec<&'r Repair> {
        let since = self.clock.wall().sec.saturating_sub(WINDOW_S);
        repairs.iter().filter(|repair| repair.at_s >= since).collect()
    }

    /// The recorded repairs; none if the record is missing or damaged.
    fn load(&self) -> Vec<Repair> {
        files::read_json(&**self.layout.disk(), &self.layout.repairs()).unwrap_or_default()
    }

    fn save(&self, repairs: &[Repair]) -> Result<(), RepairError> {
        Ok(save_json(self.layout, &self.layout.repairs(), &repairs)?)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use raftstore::disk::{Disk, SimDisk};
    use raftstore::testing::ManualClock;

    use super::*;

    #[test]
    fn the_fourth_repair_in_a_week_is_refused() {
        let disk = SimDisk::new();
        let clock = ManualClock::at_wall(1_800_000_000);
        disk.create_dir_all(Path::new("/store")).unwrap();
        let layout = Layout::new(Arc::new(disk.clone()), Path::new("/store"));
        let repairs = Repairs::new(&layout, &*clock);
        let days = |days: i64| clock.shift_wall(days * 24 * 60 * 60);
        for (count, what) in ["metadata", "journal", "metadata again"].into_iter().enumerate() {
            assert_eq!(repairs.has_spare(), count < 2);
            // The other nodes were away at first.
            repairs.begin(what).unwrap();
            repairs.begin(what).unwrap();
            repairs.finish().unwrap();
            days(1);
        }
        let refused = repairs.begin("journal").unwrap_err().to_string();
        assert!(refused.starts_with("replace this device"), "{refused}");
        assert!(refused.contains("- metadata again"), "{refused}");
        days(5);
        repairs.begin("journal").unwrap();
        disk.power_off();
        assert!(matches!(repairs.begin("journal"), Err(RepairError::Store(_))));
    }

    #[test]
    fn fuzz_the_file() {
        bramble_fuzz::json::<Vec<Repair>>(r#"[{"at_s": 1, "what": "the journal", "done": true}]"#);
    }
}

//! Snapshot schedules: the leader takes snapshots of volumes at regular times, and removes the old ones.

mod fast_clock;
mod ledger;
mod period;
mod plan;
mod records;
mod scheduler;
mod value;

pub use ledger::expiring_snapshots;
pub(super) use ledger::{SnapshotLedger, SnapshotOrigin};
pub(super) use records::ScheduleTable;
pub use records::{INITIAL_SCHEDULE, initial_records, is_initial_schedule_record};
pub use scheduler::SnapshotScheduler;
pub use value::ScheduleChoice;

//! Snapshot schedules: the leader takes snapshots of volumes at regular times, and removes the old ones.
//!
//! A schedule such as `hourly:24,daily:7` says how many snapshots of each *period* to keep. The wall clock of
//! a small machine can be wrong and can jump. So it only names the snapshots and marks the start of a period.
//! Their age is measured in *running time*: the seconds that the cluster has run, by monotonic clocks.
//!
//! All state is in records that the nodes share through the Raft log, so any new leader can continue.
//!
//! Read the files in this order:
//!
//! 1. `period` and `value`: what a schedule is, and how people type it.
//! 2. `records`: which volume has which schedule.
//! 3. `ledger`: the running time, and which snapshots the schedules have taken.
//! 4. `plan`: the rules, as a pure function.
//! 5. `scheduler`: the leader's task that carries the plans out. `fast_clock` speeds it up for tests.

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
pub use value::{ScheduleChoice, ScheduleError};

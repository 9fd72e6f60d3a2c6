//! Tests of chunk replication and of the background work: several nodes in one process, on simulated disks.

mod balancing;
mod cleaning;
mod handoff;
mod merging;
mod model;
mod rates;
mod reading;
mod reclaiming;
mod repairing;
mod support;
mod writing;

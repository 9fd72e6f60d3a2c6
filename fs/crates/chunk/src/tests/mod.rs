//! Tests of chunk replication and of the background work: several nodes in one process, on simulated disks.

mod balancing;
mod cleaning;
mod merging;
mod model;
mod rates;
mod reading;
mod reclaiming;
mod repairing;
mod standing_in;
mod support;
mod writing;

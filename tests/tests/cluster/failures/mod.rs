//! Daemons, devices, links and power fail.

mod blackout;
pub(crate) mod broken_devices;
mod consistency;
mod crashes;
pub(crate) mod damage;
mod failover;
mod guests;
mod links;
mod mounts;
mod no_majority;
mod outages;
pub(crate) mod partial_faults;
mod recovery;
mod repeats;
mod replaced;
mod simulation;
pub(crate) mod successors;

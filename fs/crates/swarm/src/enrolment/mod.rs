//! Brings the machines of the cluster into one Swarm, and keeps Swarm's managers on the cluster's voters.
//!
//! - [`enroll`] has the loop with which `bramble bootstrap` adds this machine: it finds the existing Swarm,
//!   or creates one. A record in the filesystem makes sure that there is one Swarm, whichever machine starts
//!   first.
//! - [`rules`] picks each step of that loop, from what the daemons of all nodes report about their machines.
//! - [`managers`] picks the machine to promote or demote after a node has got or lost its vote.

pub(crate) mod enroll;
pub mod managers;
pub mod rules;
#[cfg(test)]
mod tests;

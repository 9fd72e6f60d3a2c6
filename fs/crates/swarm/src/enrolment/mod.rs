//! Brings the machines of the cluster into one Swarm: finds the existing one or creates it, and adds a machine.
//!
//! [`enroll::Enroll`] adds this machine. Pure functions ([`rules`]) decide its next step from what the daemons of all nodes
//! report about their machines. A [`enroll::SwarmRegister`] in the filesystem makes sure that there is one Swarm, whichever
//! machine starts first.

pub(crate) mod enroll;
pub mod managers;
pub mod rules;
#[cfg(test)]
mod tests;

//! Limits the number of open connections, without letting one machine lock the others out.
//!
//! If a full server refused new callers, anyone could block it with idle connections. So a new caller always
//! gets a slot, and an old connection loses its own: the oldest one of the address that has the most. A
//! machine that keeps connecting thus displaces only itself.
//!
//! `accept.rs` uses this for TLS handshakes and for callers without a certificate, and `frame_callers.rs` for
//! its connections.

use std::collections::HashMap;
use std::net::IpAddr;

/// `T` is a handle with which the user of this type can close a connection.
pub(super) struct ConnectionSlots<T> {
    /// The connections that have a slot, oldest first, each with the caller's address.
    taken: Vec<(IpAddr, T)>,
    slots_max: usize,
    per_address_max: usize,
}

impl<T> ConnectionSlots<T> {
    pub(super) fn new(slots_max: usize, per_address_max: usize) -> Self {
        Self {
            taken: Vec::new(),
            slots_max,
            per_address_max,
        }
    }

    /// Frees the slots of connections that have ended, and gives `connection` a slot. If that exceeds a
    /// limit, returns the connection that has lost its slot, which the caller must close.
    pub(super) fn admit(
        &mut self,
        address: IpAddr,
        connection: T,
        has_ended: impl Fn(&T) -> bool,
    ) -> Option<T> {
        self.taken.retain(|(_, connection)| !has_ended(connection));
        self.taken.push((address, connection));

        let mut counts: HashMap<IpAddr, usize> = HashMap::new();
        for (address, _) in &self.taken {
            *counts.entry(*address).or_default() += 1;
        }
        let most = counts.values().max()?;
        if self.taken.len() <= self.slots_max && *most <= self.per_address_max {
            return None;
        }

        let oldest = self
            .taken
            .iter()
            .position(|(address, _)| counts.get(address) == Some(most))?;
        Some(self.taken.remove(oldest).1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_that_keep_connecting_displace_only_each_other() {
        for (machines, slots_used) in [(1, 9), (12, 64), (63, 64)] {
            let mut slots = ConnectionSlots::new(64, 8);
            slots.admit([192, 0, 2, 200].into(), "joiner", |_| false);
            for machine in (0..machines).cycle().take(300) {
                assert_ne!(
                    slots.admit([192, 0, 2, machine].into(), "other", |_| false),
                    Some("joiner")
                );
            }
            assert_eq!(slots.taken.len(), slots_used);
            assert_eq!(slots.admit([192, 0, 2, 0].into(), "other", |_| true), None);
        }
    }
}

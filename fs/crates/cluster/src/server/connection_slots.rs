//! Shares a limited number of slots among callers that have shown no certificate.

use std::collections::HashMap;
use std::net::IpAddr;

/// The connections that have a slot, oldest first. A new caller always gets a slot. It takes that slot from the
/// address with the most connections, so a machine that keeps connecting displaces only itself.
pub(super) struct ConnectionSlots<T> {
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

    /// Gives `connection` a slot. Returns the connection that has lost its slot, if any.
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

//! Logs what an entry does to files and sessions, at the level `trace`. The simulation checks the rules of leases with it.

use super::{Event, Op, Proposal, Suspension};

/// `events` are those that the entry has caused.
pub(super) fn log_entry(index: u64, proposal: &Proposal, events: &[Event]) {
    if let Op::SetSuspension { session, suspension } = proposal.op {
        let rule = match suspension {
            None => "resumed",
            Some(Suspension::LeasesKept) => "suspended",
            Some(_) => "bypassed",
        };
        tracing::trace!(rule, index, session = session.0);
    }
    for event in events {
        match *event {
            Event::SessionExpired { session } => {
                tracing::trace!(rule = "expired", index, session = session.0)
            }
            // Commands for volumes change whole trees without their leases.
            _ if matches!(proposal.op, Op::Volume(_)) => {}
            Event::Data { ino, by } | Event::Attr { ino, by } | Event::Entry { parent: ino, by, .. } => {
                tracing::trace!(rule = "committed", index, session = by.0, ino);
            }
            _ => {}
        }
    }
}

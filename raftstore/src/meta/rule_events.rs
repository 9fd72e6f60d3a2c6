//! Logs what each applied entry does to files and sessions, at the level `trace`.
//!
//! The simulation reads these log events to check the rules of leases: they tell it which session has
//! committed a change of which inode, and when a session was suspended, bypassed, resumed or ended. The field
//! `rule` names the kind of event. The daemon itself does not use them.
//!
//! The store calls this when it runs an entry, before it writes the result. So a node can log one `index`
//! again, after a crash or on a full device. A suspension is logged as it was proposed, even if its session
//! had ended and the entry changed nothing.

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
            // An operation on volumes changes whole trees without the leases of their inodes, so the rules do
            // not apply to it.
            _ if matches!(proposal.op, Op::Volume(_)) => {}
            Event::Data { ino, by } | Event::Attr { ino, by } | Event::Entry { parent: ino, by, .. } => {
                tracing::trace!(rule = "committed", index, session = by.0, ino);
            }
            _ => {}
        }
    }
}

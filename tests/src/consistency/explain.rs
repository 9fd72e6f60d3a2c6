//! Checks that the model and the faults explain all calls of a round.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::checker::{Event, Verdict};
use super::consequences::{Consequences, Loss};
use super::history::{Act, Call, Object, Outcome, Seconds};
use super::model::{EventKind, Model};

/// Calls that are shown before one that the model cannot explain.
const SHOWN: usize = 40;
/// Errors that are shown.
const ERRORS_SHOWN: usize = 8;
/// Objects whose calls are shown.
const OBJECTS_SHOWN: usize = 5;

/// The result of a round.
#[derive(Debug, Default)]
pub struct Summary {
    /// Describes everything that the model cannot explain. Empty if it explains everything.
    pub unexplained: String,
    /// Number of calls that the model explains.
    pub calls: usize,
    pub faults: usize,
    /// Number of objects with too many possible histories.
    pub undecided: usize,
}

/// Checks each object against the model. `calls` are sorted by their start.
#[must_use]
pub fn explain(calls: &[Call], faults: &Consequences, origin_us: u64) -> Summary {
    let mut summary = Summary::default();
    let mut text = String::new();
    let unexplained = |call: &&Call| {
        // Error 0 is not a failed call: the program has closed its files, and so released its lock.
        matches!(call.outcome, Outcome::Failed(error) if error != 0)
            && !faults.explain_error(call.node, call.end_us)
    };
    for call in calls.iter().filter(unexplained).take(ERRORS_SHOWN) {
        let _ = writeln!(text, "an error without a fault: {}", call.describe(origin_us));
    }
    let mut shown = 0;
    let objects: BTreeSet<Object> = calls.iter().map(|call| call.object).collect();
    for object in objects {
        let own: Vec<Call> = calls
            .iter()
            .filter(|call| call.object == object)
            .cloned()
            .collect();
        let events = events(object, calls, &own, faults);
        let model = Model::new(object, &own, faults);
        match model.check(&events) {
            Verdict::Explained => summary.calls += own.len(),
            Verdict::TooMany => summary.undecided += 1,
            Verdict::Impossible(..) if shown == OBJECTS_SHOWN => {
                let _ = writeln!(text, "{object:?}: nothing explains its calls, either");
            }
            Verdict::Impossible(index, states) => {
                shown += 1;
                describe(&mut text, &events[index], &own, origin_us);
                let _ = writeln!(
                    text,
                    "possible states before it: {:?}",
                    &states[..states.len().min(6)]
                );
            }
        }
    }
    summary.unexplained = text;
    summary
}

/// Returns all events that affect an object: its calls, and possible losses.
fn events(object: Object, all: &[Call], own: &[Call], faults: &Consequences) -> Vec<Event<EventKind>> {
    let mut events: Vec<_> = own.iter().filter_map(|call| event(call, faults)).collect();
    let is_about_names = matches!(object, Object::Names(_) | Object::Replaced(_));
    if is_about_names {
        events.extend(all.iter().filter_map(|call| sync_elsewhere(object, call, faults)));
    }
    for loss in &faults.losses {
        let what = if loss.is_reported {
            EventKind::Expiry(loss.daemon, loss.start_us)
        } else {
            EventKind::Crash(loss.daemon)
        };
        events.push(Event {
            start_us: loss.start_us,
            end_us: loss.end_us,
            is_certain: false,
            what,
        });
        if is_about_names {
            events.extend(covering_syncs(object, all, loss, faults));
        }
    }
    events
}

/// Returns successful fsyncs of other objects on the same daemon. They limit which names `loss` may have
/// taken.
fn covering_syncs(object: Object, all: &[Call], loss: &Loss, faults: &Consequences) -> Vec<Event<EventKind>> {
    let covers = |call: &&Call| {
        call.act == Act::Sync
            && call.outcome == Outcome::Done
            && call.object != object
            && faults.daemon_run(call.node, call.start_us) == loss.daemon
    };
    let (before, after): (Vec<_>, Vec<_>) = all
        .iter()
        .filter(covers)
        .partition(|call| call.end_us <= loss.start_us);
    // The last fsync before the loss is enough. Later ones count only if they should have reported the loss.
    let last = before.into_iter().max_by_key(|call| call.start_us);
    let after = after.into_iter().filter(|_| loss.is_reported);
    let event = |call: &Call| Event {
        start_us: call.start_us,
        end_us: call.end_us,
        is_certain: true,
        what: EventKind::SyncElsewhere(loss.daemon, call.opened_us),
    };
    last.into_iter().chain(after).map(event).collect()
}

/// Returns what an fsync of another object shows about the names of `object`.
fn sync_elsewhere(object: Object, call: &Call, faults: &Consequences) -> Option<Event<EventKind>> {
    if call.object == object {
        return None;
    }
    let is_same_directory = matches!((object, call.object), (Object::Replaced(_), Object::Replaced(_)));
    let daemon = faults.daemon_run(call.node, call.start_us);
    let what = match (call.act, &call.outcome) {
        (Act::Sync, _) if is_same_directory => EventKind::Call(daemon, call.clone()),
        // `Prepare` may include the fsync of a file that is renamed afterwards.
        (Act::Sync | Act::Prepare, Outcome::Failed(error)) if *error != libc::ENOTCONN => {
            EventKind::LossReported(daemon, call.opened_us)
        }
        _ => return None,
    };
    Some(Event {
        start_us: call.start_us,
        end_us: call.end_us,
        is_certain: true,
        what,
    })
}

fn event(call: &Call, faults: &Consequences) -> Option<Event<EventKind>> {
    let daemon = faults.daemon_run(call.node, call.start_us);
    let has_failed = matches!(call.outcome, Outcome::Failed(_));
    let changes_nothing = matches!(
        call.act,
        Act::Prepare | Act::Read | Act::Lookup(_) | Act::List(_) | Act::Guarded
    );
    if has_failed && changes_nothing {
        return None;
    }
    let is_certain = !has_failed || call.act == Act::Sync;
    // What a daemon sent before it was killed may take effect later. A refusal for lack of space is final.
    let is_late = !is_certain
        && call.outcome != Outcome::Failed(libc::ENOSPC)
        && faults
            .losses
            .iter()
            .any(|loss| loss.daemon == daemon && !loss.is_reported);
    Some(Event {
        start_us: call.start_us,
        end_us: if is_late { u64::MAX } else { call.end_us },
        is_certain,
        what: EventKind::Call(daemon, call.clone()),
    })
}

fn describe(text: &mut String, event: &Event<EventKind>, own: &[Call], origin_us: u64) {
    let _ = writeln!(text, "\nnothing explains the last of these calls:");
    let until = own
        .iter()
        .filter(|call| call.act != Act::Prepare && call.end_us <= event.end_us);
    let mut shown: Vec<_> = until.collect();
    shown.sort_by_key(|call| call.end_us);
    for call in &shown[shown.len().saturating_sub(SHOWN)..] {
        let _ = writeln!(text, "{}", call.describe(origin_us));
    }
    let is_own = |call: &Call| own.iter().any(|own| own.object == call.object);
    if !matches!(&event.what, EventKind::Call(_, call) if is_own(call)) {
        // An fsync of another object, which reported no loss.
        let (start, end) = (
            Seconds(event.start_us, origin_us),
            Seconds(event.end_us, origin_us),
        );
        let _ = writeln!(text, "{start} to {end}  {:?}", event.what);
    }
}

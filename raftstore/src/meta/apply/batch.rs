//! Applies a batch: many changes of one node in one log entry.
//!
//! The node has made these changes in memory under leases, and has acknowledged them to its applications. Its
//! leases keep other nodes from making the changes invalid meanwhile. They run in their order, each with the
//! time at which the node made it, and quotas do not refuse them. Each item is atomic, but the batch is not:
//! a refused item is rolled back and listed in the answer, and the next ones still run.
//!
//! The work of a log entry is limited. If an item does not fit, or is done only in part, the batch ends
//! there, because later items may depend on it. The node proposes that item and all later ones again. The
//! first item always starts, and is never passed on as a whole: it is done, done in part, or refused. So each
//! log entry makes progress.
//!
//! An item that did not fit has left no change, so it can run again. Only a truncation and a *flush* (the
//! result of a node's writes to one file) can be done in part. Both set absolute values, so a repeat gives
//! the finished part the same size and bytes again, and then goes further. If the log has a whole proposal
//! twice, the repeat does not get here: `sessions::admit` gives it the stored answer.

use crate::kv::KvError;
use crate::meta::txn::Cost;
use crate::meta::types::*;
use crate::meta::{BATCH_ITEMS_MAX, BatchItem, Event, MetaError, Refusal, Reply, SHARED_FLOCKS_LEVEL, Txn};

use super::attempt;
use super::step::Context;

/// Once the log entry has changed this much, no further item starts. A node does nothing else while it
/// applies an entry.
const BEGIN_COST_MAX: Cost = Cost {
    rows: 32 << 10,
    bytes: 4 << 20,
};

/// Applies the items in order. The answer lists the first item that the node must propose again with
/// [`MetaError::EntryFull`]. The outer error is a failure of this node's key-value engine.
pub(super) fn apply(
    txn: &mut Txn<'_>,
    context: Context,
    items: &[BatchItem],
    events: &mut Vec<Event>,
) -> Result<Result<Reply, MetaError>, KvError> {
    let malformed = |what: &str| MetaError::Malformed(what.into());
    if items.len() > BATCH_ITEMS_MAX {
        return Ok(Err(malformed("a batch has too many items")));
    }
    if context.payload_len > u64::from(CHUNK_BYTES_MAX) {
        return Ok(Err(malformed("the payload is larger than a chunk")));
    }

    let mut refused = Vec::new();
    for (index, BatchItem { time, op }) in (0..).zip(items) {
        if context.has_entry_limits() && index > 0 && txn.cost().exceeds(BEGIN_COST_MAX) {
            refused.push((index, MetaError::EntryFull));
            break;
        }
        let answer = if op.can_be_batched() {
            let context = Context {
                time: *time,
                enforces_limits: false,
                ..context
            };
            attempt(txn, context, op, events)?
        } else {
            Err(malformed("this operation cannot be in a batch"))
        };
        match answer {
            // The item may fit as the first one of the next log entry.
            Err(MetaError::TooCostly) if index > 0 => {
                refused.push((index, MetaError::EntryFull));
                break;
            }
            // The next log entry continues the item.
            Ok(Reply::Partial { .. }) => {
                refused.push((index, MetaError::EntryFull));
                break;
            }
            // The node has granted this lock to an application already, so it must learn of the conflict.
            // Older feature levels do not report it.
            Ok(Reply::Blocked(_)) if context.level >= SHARED_FLOCKS_LEVEL => {
                refused.push((index, Refusal::Busy.into()));
            }
            Err(error) => refused.push((index, error)),
            Ok(_) => {}
        }
    }
    Ok(Ok(Reply::Batch { refused }))
}

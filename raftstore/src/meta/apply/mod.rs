//! `apply`: the function that changes the replicated metadata for one log entry.
//!
//! Every node runs it for each committed entry, and all must reach the same rows and the same answer. An
//! entry goes through these stages:
//!
//! 1. `sessions::admit` refuses it if its session (the proposing node's connection to the cluster) has ended,
//!    or is suspended because that node has gone silent. It also answers a repeat from the stored answers.
//! 2. `dispatch` runs the operation, or each operation of a batch, on a new `Step`. That object collects the
//!    changes of one operation. Each group of operations has its own file.
//! 3. `Step::finish` writes what is derived from these changes: the use of space, the references that keep
//!    chunks alive, and the old versions of the changed rows if a snapshot shows them.
//! 4. `sessions::remember` stores the answer.
//!
//! A node that holds the leases also runs most operations on files *ahead of the log* ([`speculate`]): on its
//! *overlay*, the uncommitted changes in its memory. It acknowledges them, and commits them later in a batch.
//! A refusal would then lose the change, so `batch.rs` turns off quotas and similar limits, and passes work
//! that does not fit on to the next entry. Only an operation that alone exceeds `ENTRY_COST_MAX` is still
//! refused for its size.
//!
//! The files of the operations, by topic:
//!
//! - Files and directories: `namespace`, `rename`, `attributes`, `xattr`, `acl`, `locks`, `reap`.
//! - File data: `data`, `flush`, `extents`, `merge`, `refs`, `reservations`.
//! - *Projects*, the directory trees whose use is counted: `volumes`, `volume_directories`, `quota`,
//!   `projects` and `row_charges`. `adoption` turns a large directory into a project, `dissolution` makes it
//!   a plain one again, and `prune` removes it.
//! - Snapshots, clones and restores: `snapshots`, `saved_rows`, `row_scans`, `cross_project_names`, `copies`,
//!   `tree`, `tree_page`, and `plain_restores` for files outside of volumes.
//! - The cluster: `sessions`, `cluster`, `joins`, `records`, and `temporary` for the node that stands in for
//!   one with a failed device.
//!
//! # Invariants
//! - The only inputs are the state and the entry: no clock, no random number, nothing that is local to a
//!   node.
//! - An operation is atomic. It may fail after it has written rows, because `attempt` then rolls the
//!   transaction back and drops the events.
//! - Nothing asserts or panics, because all nodes would abort together.
//! - The work of an entry is limited, because the node applies nothing else meanwhile. A large operation does
//!   a part, and its proposer or the leader proposes the rest.
//! - A change of any result, even of an error's text, needs a new *feature level*: a number in the state,
//!   which rises once all nodes run a binary with the new rule (`levels.rs`).

mod acl;
mod adoption;
mod attributes;
mod batch;
mod cluster;
mod copies;
mod cross_project_names;
mod data;
mod dissolution;
mod extents;
mod flush;
mod joins;
mod locks;
mod merge;
mod namespace;
mod plain_restores;
mod projects;
mod prune;
mod quota;
mod reap;
mod records;
mod refs;
mod rename;
mod reservations;
mod row_charges;
mod row_scans;
mod saved_rows;
mod sessions;
mod snapshots;
mod step;
mod temporary;
#[cfg(test)]
mod tests;
mod tree;
mod tree_page;
mod volume_directories;
mod volumes;
mod xattr;

use super::txn::Cost;
use super::{Event, MetaError, Op, Proposal, Reply, Txn};
use crate::kv::KvError;
use sessions::Admission;
use step::{Context, Fail, Step, malformed};

/// The most that one log entry may change on each node. Operations that could change more stop earlier or are
/// done in parts. This limit is a safety net for cases that they do not cover.
const ENTRY_COST_MAX: Cost = Cost {
    rows: 128 << 10,
    bytes: 32 << 20,
};

/// Applies one proposal. The result depends only on the proposal and on what `txn` reads.
///
/// The outer error is a failure of this node's engine. The inner result is the answer, which is the same on
/// all nodes. A refused proposal changes only the records of its session. Events are appended to `events`.
pub(crate) fn apply(
    txn: &mut Txn<'_>,
    log_index: u64,
    proposal: &Proposal,
    events: &mut Vec<Event>,
) -> Result<Result<Reply, MetaError>, KvError> {
    match sessions::admit(txn, proposal)? {
        Admission::Admitted => {}
        Admission::Answered(answer) => return Ok(*answer),
    }
    let context = Context::new(txn, log_index, proposal)?;
    let answer = match &proposal.op {
        Op::Batch { items } => batch::apply(txn, context, items, events)?,
        op => attempt(txn, context, op, events)?,
    };
    sessions::remember(txn, proposal, &answer)?;
    Ok(answer)
}

/// As [`apply`], for one operation that is not in the log yet. Does not check the session, and stores no
/// answer. Does not change extents, chunk references, or the counts of used space.
pub(crate) fn speculate(
    txn: &mut Txn<'_>,
    proposal: &Proposal,
    events: &mut Vec<Event>,
) -> Result<Result<Reply, MetaError>, KvError> {
    // A node commits these changes in a batch, so each must be one that a batch can hold. A write is the
    // exception: the node sums up its writes to a file as one `Flush`, which a batch can hold.
    if !proposal.op.can_be_batched() && !matches!(proposal.op, Op::Write { .. }) {
        let what = "this operation cannot run ahead of the log".into();
        return Ok(Err(MetaError::Malformed(what)));
    }
    let context = Context {
        speculative: true,
        // There is no log index yet. It would only name the bytes of a write in its extent, and none is
        // written.
        ..Context::new(txn, 0, proposal)?
    };
    attempt(txn, context, &proposal.op, events)
}

/// Runs an operation, and undoes its changes if it is refused.
fn attempt(
    txn: &mut Txn<'_>,
    context: Context,
    op: &Op,
    events: &mut Vec<Event>,
) -> Result<Result<Reply, MetaError>, KvError> {
    let start = txn.savepoint();
    match run(txn, context, op) {
        // The cost is that of the whole log entry so far, with the earlier items of its batch. Entries from
        // the first release have no limit, and must not get one when they are replayed.
        Ok(_) if context.has_entry_limits() && txn.cost().exceeds(ENTRY_COST_MAX) => {
            txn.rollback(start);
            Ok(Err(MetaError::TooCostly))
        }
        Ok((reply, caused)) => {
            events.extend(caused);
            Ok(Ok(reply))
        }
        Err(Fail::Refused(error)) => {
            txn.rollback(start);
            Ok(Err(error))
        }
        Err(Fail::Kv(error)) => Err(error),
    }
}

fn run(txn: &mut Txn<'_>, context: Context, op: &Op) -> Result<(Reply, Vec<Event>), Fail> {
    let mut step = Step::new(txn, context)?;
    let reply = dispatch(&mut step, op)?;
    Ok((reply, step.finish()?))
}

/// Calls the function of the operation. A batch never gets here: [`apply`] takes it apart, and `batch.rs`
/// refuses an inner one.
fn dispatch(step: &mut Step<'_, '_>, op: &Op) -> Result<Reply, Fail> {
    match op {
        Op::OpenSession { node } => sessions::open(step, *node),
        Op::ExpireSession { session } => sessions::expire(step, *session),
        Op::SetSuspension { session, suspension } => sessions::set_suspension(step, *session, *suspension),
        Op::Create {
            parent,
            name,
            new,
            exclusive,
            ino,
        } => namespace::create(step, *parent, name, new, *exclusive, *ino),
        Op::Link { ino, parent, name } => namespace::link(step, *ino, *parent, name),
        Op::Unlink { parent, name } => namespace::unlink(step, *parent, name),
        Op::Rmdir { parent, name } => namespace::rmdir(step, *parent, name),
        Op::Rename {
            parent,
            name,
            new_parent,
            new_name,
            mode,
        } => rename::rename(step, (*parent, name), (*new_parent, new_name), *mode),
        Op::SetAttr { ino, change } => attributes::set(step, *ino, change),
        Op::Write {
            ino,
            at,
            data,
            kill_suid_sgid,
        } => data::write(step, *ino, *at, *data, *kill_suid_sgid),
        Op::Fallocate {
            ino,
            what,
            offset,
            len,
        } => data::fallocate(step, *ino, *what, *offset, *len),
        Op::CopyRange {
            source,
            source_offset,
            target,
            target_offset,
            len,
        } => data::copy_range(step, (*source, *source_offset), (*target, *target_offset), *len),
        Op::SetXattr {
            ino,
            name,
            value,
            mode,
            kill_sgid,
        } => xattr::set(step, *ino, name, value, *mode, *kill_sgid),
        Op::RemoveXattr { ino, name } => xattr::remove(step, *ino, name),
        Op::Lock { ino, lock } => locks::lock(step, *ino, *lock),
        Op::Unlock {
            ino,
            owner,
            start,
            end,
        } => locks::unlock(step, *ino, *owner, *start, *end),
        Op::Reap { inodes } => reap::reap(step, inodes),
        Op::Merge { ino, runs } => merge::merge(step, *ino, runs),
        Op::InitCluster(info) => cluster::init(step, info),
        Op::AddNode {
            name,
            listen,
            token_hash,
        } => cluster::add_node(step, name, listen, *token_hash),
        Op::UpdateNode(info) => cluster::update_node(step, info),
        Op::RemoveNode { node } => cluster::remove_node(step, *node),
        Op::SetPlacement { group, nodes } => cluster::set_placement(step, *group, nodes),
        Op::AddToken { hash, valid_s } => cluster::add_token(step, hash, *valid_s),
        Op::ExpireToken { hash } => cluster::expire_token(step, hash),
        Op::ReserveInodes { count } => namespace::reserve(step, *count),
        Op::Batch { .. } => Err(malformed("a batch is in a batch")),
        Op::Flush {
            ino,
            cut,
            pieces,
            state,
        } => flush::flush(step, *ino, *cut, pieces, state),
        Op::Volume(op) => volumes::run(step, op),
        Op::SetFeatureLevel { level } => cluster::set_feature_level(step, *level),
        // Only marks a position in the log, after which each node computes a checksum of its state.
        Op::Checkpoint => Ok(Reply::Done),
        Op::MergeFiles { chunk, files } => merge::merge_files(step, *chunk, files),
        Op::Relocate { chunk, extents } => merge::relocate(step, *chunk, extents),
        Op::AddTemporaryNode { original } => temporary::add(step, *original),
        Op::RemoveTemporaryNode { node } => temporary::remove(step, *node),
        Op::Join(op) => joins::run(step, op),
        Op::SetRecord { name, record } => records::set(step, name, record),
    }
}

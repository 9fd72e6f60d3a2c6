//! Sessions: decides whether a node's proposal may be applied, and makes sure that it is applied only once.
//!
//! A session is a node's connection to the cluster. A node that misses the outcome of a proposal, as when the
//! leader fails, proposes it again, so the log can contain it twice. Each proposal therefore has a number in
//! its session, and `apply` stores its answer. A repeat gets that answer, and changes nothing. The answer is
//! in the same transaction as the change, so no crash or Raft snapshot keeps one without the other. Each
//! proposal also says below which number the node has received all answers (`ack_low_watermark`), and those
//! are deleted. A later repeat of such a number is refused, so it cannot pass as new. Nothing here puts the
//! numbers in order: a node that needs an order must wait for the earlier answer.
//!
//! The cluster's own proposals (`SessionId::SYSTEM`) are exempt from all of this. They have no session in
//! which to count, so their operations must be harmless if they are applied twice.
//!
//! The leader suspends or ends the session of a silent node through the log, before it gives that node's
//! leases to others. [`admit`] refuses the session's later proposals. So a change that was delayed in the
//! network cannot overwrite the work of the next holder.
//!
//! # Invariants
//! - A session has at most [`ANSWERS_MAX`] stored answers, and none below its `ack_low_watermark`.
//! - A refusal by `admit` is not stored, so a resumed session can propose the same number again.
//! - A node has at most one session. Its id is the index of the log entry that opened it, and so is never
//!   reused.

use std::ops::{Bound, Range};

use crate::kv::KvError;
use crate::meta::types::*;
use crate::meta::{
    Event, LISTED_ANSWERS_LEVEL, MetaError, Proposal, Refusal, Reply, Txn, keys, tables, value,
};

use super::step::{Fail, Step};

/// Most answers that are stored for a session. They belong to its proposals from `ack_low_watermark` on.
pub(crate) const ANSWERS_MAX: u64 = 16_384;

/// The answer to a proposal, as stored for repeats.
type StoredAnswer = Result<Reply, MetaError>;

/// Whether to apply a proposal.
pub(super) enum Admission {
    Admitted,
    /// The proposal is refused, or a repeat. This is its answer.
    Answered(Box<StoredAnswer>),
}

/// Checks a proposal against its session. If it is admitted, this raises the session's `ack_low_watermark`,
/// and its `chunk_low_watermark` (see [`check_chunk`]).
pub(super) fn admit(txn: &mut Txn<'_>, proposal: &Proposal) -> Result<Admission, KvError> {
    if proposal.session == SessionId::SYSTEM {
        return Ok(Admission::Admitted);
    }

    let refuse = |error| Ok(Admission::Answered(Box::new(Err(error))));
    let Some(mut session) = tables::session(txn, proposal.session)? else {
        return refuse(MetaError::SessionExpired(proposal.session));
    };

    // Proposals can reach the log out of order, so the watermarks only rise.
    let ack_low_watermark = session.ack_low_watermark.max(proposal.ack_low_watermark);
    // Numbers begin at 1. A proposal cannot confirm its own answer. And the number must lie in the window of
    // `ANSWERS_MAX` numbers from the watermark on, which limits the stored answers.
    if proposal.seq == 0
        || proposal.ack_low_watermark > proposal.seq
        || proposal.seq - ack_low_watermark.min(proposal.seq) >= ANSWERS_MAX
    {
        return refuse(MetaError::Malformed("the sequence number is out of range".into()));
    }
    // A late repeat whose answer is deleted. The node has that answer, or no longer waits for it.
    if proposal.seq < session.ack_low_watermark {
        return refuse(MetaError::Stale);
    }

    // A repeat gets its first answer even while the session is suspended, because the change has happened.
    if let Some(coded) = txn.get(&keys::answer(proposal.session, proposal.seq))? {
        // `None` if the answer has an old format. The daemon that proposed it ran an older binary and has
        // ended, so nobody waits for it. The repeat must only not be applied again.
        let answer = value::decode_answer(&coded)?;
        return Ok(Admission::Answered(Box::new(
            answer.unwrap_or(Err(MetaError::Stale)),
        )));
    }

    if tables::suspension(txn, proposal.session)?.is_some() {
        return refuse(MetaError::SessionSuspended);
    }

    let chunk_low_watermark = session.chunk_low_watermark.max(proposal.chunk_low_watermark);
    if (ack_low_watermark, chunk_low_watermark) != (session.ack_low_watermark, session.chunk_low_watermark) {
        for seq in answered_below(txn, &session, ack_low_watermark)? {
            txn.delete(keys::answer(session.id, seq).into());
        }
        session.ack_low_watermark = ack_low_watermark;
        session.chunk_low_watermark = chunk_low_watermark;
        txn.put(keys::session(session.id).into(), value::encode(&session)?);
    }
    Ok(Admission::Admitted)
}

/// The sequence numbers below `ack_low_watermark` that may have a stored answer.
fn answered_below(txn: &Txn<'_>, session: &Session, ack_low_watermark: u64) -> Result<Range<u64>, KvError> {
    let start = session.ack_low_watermark;
    // `admit` has let no proposal from this number on in.
    let window_end = start.saturating_add(ANSWERS_MAX);
    // The usual case needs no scan. Before `LISTED_ANSWERS_LEVEL`, it was the only one, and a replay of old
    // entries must delete the same keys.
    if ack_low_watermark <= window_end || tables::feature_level(txn)? < LISTED_ANSWERS_LEVEL {
        return Ok(start..ack_low_watermark.min(window_end));
    }

    // The watermark has jumped past the whole window. A restarted daemon that continues a session does that,
    // so that late proposals of its predecessor are refused. To delete a key that does not exist would still
    // leave a tombstone in the engine, so the range ends with the last answer that exists.
    let range = (
        Bound::Included(keys::answer(session.id, start)),
        Bound::Excluded(keys::answer(session.id, window_end)),
    );
    let end = match txn.scan(range, true).next() {
        Some(last) => tables::number("an answer", &last?.0, keys::answers(session.id).len())? + 1,
        None => start,
    };
    Ok(start..end)
}

/// Stores the answer for repeats of the proposal.
pub(super) fn remember(txn: &mut Txn<'_>, proposal: &Proposal, answer: &StoredAnswer) -> Result<(), KvError> {
    // The proposal may have ended its own session.
    if proposal.session != SessionId::SYSTEM && tables::session(txn, proposal.session)?.is_some() {
        txn.put(
            keys::answer(proposal.session, proposal.seq).into(),
            value::encode_answer(answer)?,
        );
    }
    Ok(())
}

/// Refuses a reference to a chunk whose bytes may be deleted already.
///
/// A node stores a chunk first, and proposes the reference afterwards. Nodes keep a chunk without references
/// only until its session ends, or raises its `chunk_low_watermark` above it.
pub(super) fn check_chunk(txn: &Txn<'_>, id: ChunkId) -> Result<(), Fail> {
    let writer = SessionId(id.session);
    let session = tables::session(txn, writer)?.ok_or(MetaError::SessionExpired(writer))?;
    if id.seq < session.chunk_low_watermark {
        return Err(MetaError::Malformed(format!("chunk {id} was given up by its writer")).into());
    }
    Ok(())
}

/// Opens a session for a node, and ends its earlier one.
pub(super) fn open(step: &mut Step<'_, '_>, node: NodeId) -> Result<Reply, Fail> {
    tables::node(step.txn, node)?.ok_or(Refusal::NotFound)?;
    step.expire_sessions_of(node)?;
    let id = SessionId(step.context.log_index);
    let session = Session {
        id,
        node,
        ack_low_watermark: 1,
        chunk_low_watermark: 0,
    };
    step.txn.put(keys::session(id).into(), value::encode(&session)?);
    Ok(Reply::Session(id))
}

/// Ends a session. If it has ended already, this releases more of its locks. The first release had no limit
/// on the work of an entry, and so left none.
pub(super) fn expire(step: &mut Step<'_, '_>, session: SessionId) -> Result<Reply, Fail> {
    if tables::session(step.txn, session)?.is_some() {
        step.expire_session(session)?;
    } else if step.context.has_entry_limits() {
        // The session had more locks than the log entry that expired it could release.
        step.release_locks(session)?;
    }
    Ok(Reply::Done)
}

/// Suspends a session unless it has ended, or resumes it (`None`).
pub(super) fn set_suspension(
    step: &mut Step<'_, '_>,
    session: SessionId,
    suspension: Option<Suspension>,
) -> Result<Reply, Fail> {
    let key = keys::suspension(session).into();
    match suspension {
        Some(_) if tables::session(step.txn, session)?.is_none() => {}
        Some(suspension) => step.txn.put(key, value::encode(&suspension)?),
        None => step.txn.delete(key),
    }
    Ok(Reply::Done)
}

impl Step<'_, '_> {
    /// Releases as many of a session's locks as one log entry may. The leader finds the rest with
    /// [`crate::meta::Reader::expired_lock_holder`], and proposes the end of the session again.
    fn release_locks(&mut self, session: SessionId) -> Result<(), Fail> {
        for ino in tables::locked_inodes(self.txn, session, self.budget)? {
            if !self.has_budget() {
                break;
            }
            self.drop_locks(ino, Some(session))?;
        }
        Ok(())
    }

    /// Ends a session. Its proposals are refused from now on, even if some of its locks are released later.
    fn expire_session(&mut self, session: SessionId) -> Result<(), Fail> {
        self.release_locks(session)?;
        self.delete_all(&keys::answers(session))?;
        self.txn.delete(keys::session(session).into());
        // The check is needed: each deletion counts for the rows that a log entry may change, also that of a
        // missing row. Binaries from before suspensions delete nothing here, and all nodes must reach that
        // limit at the same point.
        if tables::suspension(self.txn, session)?.is_some() {
            self.txn.delete(keys::suspension(session).into());
        }
        self.events.push(Event::SessionExpired { session });
        Ok(())
    }

    /// Gives the session of one node to another, unless that has one of its own. A node whose device has
    /// failed comes back under a new id, and keeps its locks this way (`temporary.rs`).
    pub(super) fn move_session(&mut self, from: NodeId, to: NodeId) -> Result<(), Fail> {
        let sessions = tables::sessions(self.txn)?;
        if sessions.iter().any(|session| session.node == to) {
            return Ok(());
        }
        for session in sessions.into_iter().filter(|session| session.node == from) {
            let moved = Session { node: to, ..session };
            self.txn
                .put(keys::session(moved.id).into(), value::encode(&moved)?);
        }
        Ok(())
    }

    pub(super) fn expire_sessions_of(&mut self, node: NodeId) -> Result<(), Fail> {
        for session in tables::sessions(self.txn)? {
            if session.node == node {
                self.expire_session(session.id)?;
            }
        }
        Ok(())
    }
}

//! The bytes of Raft's requests and answers, as every release sends them. A cluster of two releases needs them to stay.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId as _;
use openraft::{EntryPayload, Membership};
use raftstore::TypeConfig;
use raftstore::clock::Timestamp;
use raftstore::meta::{Op, Proposal, SessionId};
use raftstore::raft::{Entry, LogId, Member, Vote};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::raft_wire::{WireAppendAnswer, WireVoteRequest};
use super::wire::{decode, encode};

fn vote() -> Vote {
    Vote::new_committed(7, 2)
}

fn log_id(index: u64) -> LogId {
    LogId::new(Vote::new(6, 3).leader_id.to_committed(), index)
}

#[track_caller]
fn check<T: Serialize + DeserializeOwned>(message: T, recorded: &str) {
    let bytes = encode(&message).unwrap();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, recorded);
    assert_eq!(encode(&decode::<T>(&bytes).unwrap()).unwrap(), bytes);
}

#[test]
fn appends() {
    let member = |id| {
        let (name, listen) = (format!("n{id}"), "a:1".into());
        (id, Member { name, listen })
    };
    let voters = vec![BTreeSet::from([1]), BTreeSet::from([1, 2])];
    let membership = Membership::new(voters, BTreeMap::from([1, 2, 3].map(member))).unwrap();
    let proposal = Proposal {
        session: SessionId(11),
        seq: 12,
        ack_low_watermark: 13,
        chunk_low_watermark: 14,
        time: Timestamp::default(),
        op: Op::ReserveInodes { count: 15 },
        payload: Bytes::from_static(b"data"),
    };
    let request = |payload| AppendEntriesRequest::<TypeConfig> {
        vote: vote(),
        prev_log_id: Some(log_id(300)),
        entries: vec![Entry {
            log_id: log_id(301),
            payload,
        }],
        leader_commit: Some(log_id(9)),
    };
    check(request(EntryPayload::Blank), "070102010106ac020106ad0200010609");
    check(
        request(EntryPayload::Normal(proposal)),
        "070102010106ac020106ad02010b0c0d0e0000180f0464617461010609",
    );
    check(
        request(EntryPayload::Membership(membership)),
        "070102010106ac020106ad02020201010201020301026e3103613a3102026e3203613a3103026e3303613a31010609",
    );
}

#[test]
fn answers_to_appends() {
    let single = check::<WireAppendAnswer>;
    single(WireAppendAnswer::Success, "00");
    single(WireAppendAnswer::PartialSuccess(Some(log_id(9))), "01010609");
    single(WireAppendAnswer::Conflict, "02");
    single(WireAppendAnswer::HigherVote(vote()), "0307010201");

    let streamed = check::<StreamAppendResult<TypeConfig>>;
    streamed(Ok(None), "0000");
    streamed(Ok(Some(log_id(9))), "00010609");
    streamed(Err(StreamAppendError::Conflict(log_id(9))), "01000609");
    streamed(Err(StreamAppendError::HigherVote(vote())), "010107010201");
}

#[test]
fn a_single_answer_keeps_its_meaning() {
    let mut request = AppendEntriesRequest {
        vote: vote(),
        prev_log_id: Some(log_id(9)),
        entries: Vec::new(),
        leader_commit: None,
    };
    let conflict = AppendError::Conflict {
        log_id: log_id(9),
        hint: None,
    };
    for result in [
        Ok(Some(log_id(9))),
        Err(conflict),
        Err(AppendError::HigherVote(vote())),
    ] {
        assert_eq!(
            WireAppendAnswer::from(result.clone()).into_result(&request),
            Ok(result)
        );
    }
    request.prev_log_id = None;
    assert!(WireAppendAnswer::Conflict.into_result(&request).is_err());
}

fn vote_request(leadership_transfer_from: Option<Vote>) -> WireVoteRequest {
    WireVoteRequest::from(VoteRequest {
        vote: Vote::new(8, 3),
        last_log_id: Some(log_id(9)),
        leadership_transfer_from,
    })
}

#[test]
fn a_transfer_ends_only_the_lease_of_the_leader_that_hands_over() {
    let ended = |from, own| vote_request(from).into_request(own).leadership_transfer_from;
    assert_eq!(ended(Some(vote()), vote()), Some(vote()));
    assert_eq!(ended(None, vote()), None);
    for term in [6, 8] {
        assert_eq!(ended(Some(vote()), Vote::new_committed(term, 1)), None);
    }
}

#[test]
fn votes() {
    check(vote_request(None), "0801030001060900");
    check(vote_request(Some(vote())), "0801030001060901");
    check(
        VoteResponse::<TypeConfig>::new(vote(), Some(log_id(9)), true),
        "0701020101010609",
    );
}

#[test]
fn transfers_of_leadership() {
    check(
        TransferLeaderRequest::<TypeConfig>::new(vote(), 3, Some(log_id(9))),
        "0701020103010609",
    );
    let answer = check::<TransferLeaderResponse<TypeConfig>>;
    answer(Ok(()), "00");
    let (expected, actual) = (vote(), Vote::new(8, 3));
    answer(
        Err(TransferLeaderError::VoteChanged { expected, actual }),
        "01000701020108010300",
    );
    let (expected, actual) = (Some(log_id(9)), None);
    answer(
        Err(TransferLeaderError::LogNotFlushed { expected, actual }),
        "010101060900",
    );
}

#[test]
fn snapshots() {
    check(vote(), "07010201");
    check(SnapshotResponse::<TypeConfig>::new(vote()), "07010201");
}

//! The messages of a lease connection, and their conversion to and from protobuf.
//!
//! A lease permits a node to cache an inode (shared) or to change it in memory (exclusive) without asking
//! anyone. Its [`LeaseKey`] usually names one inode. It can also name a range of inodes with consecutive
//! numbers, a project (a directory tree with a quota), or the right to move a directory.
//!
//! Each node, as a *holder* of leases, has one gRPC stream to the leader, which grants and recalls them. The
//! holder begins with a hello that lists the leases which it has, because a new leader does not know them.
//! The leader answers with a welcome, or ends the stream with an error. Then the holder sends these messages:
//!
//! - `Acquire` requests leases. The leader recalls conflicting ones, and then grants the request.
//! - `TryRange` requests a shared lease of a range. The leader grants it only if that needs no recall, and
//!   otherwise does not answer.
//! - `Release` gives leases up, or reduces them to shared ones.
//! - `Claim` reports inodes that the holder has just created. No other node knows them, so it has their
//!   exclusive leases without a grant.
//!
//! On the wire, each message of the holder is a `Said`, and each message of the leader an `Order`.
//!
//! Leases do not travel through the Raft log, but the changes under them do. So messages carry a log index: a
//! release says up to where the log has the holder's changes, and a grant says up to where the next holder
//! must apply the log first.
//!
//! Each direction of the stream keeps its order, but the two directions can cross (see `grants_seen`). A
//! broken stream frees no lease. The holder opens a new one, and its hello tells the leader again what it
//! has.
//!
//! This file has no rules: see `lease_client.rs` for the holder, and `leader/lease_manager.rs` for the
//! leader. Decoding fails with [`WireError::Malformed`] for an empty message or an invalid mode.

use bramble_backend::lease::{KeptLease, Lease, LeaseKey, LeaseMode, ToLeader};
use bramble_proto::lease_request::Said as WireSaid;
use bramble_proto::lease_response::Order as WireOrder;
use bramble_proto::{
    Lease as WireLease, LeaseAcquire, LeaseClaim, LeaseGranted, LeaseHello, LeaseMode as WireMode,
    LeaseRecalled, LeaseRelease, LeaseRequest, LeaseResponse, LeaseTryRange, LeaseWelcome,
};
use raftstore::meta::SessionId;

use super::wire::WireError;

/// A starting daemon puts this in place of the log index of its hello. It only reports the leases of its
/// session, and cannot act on grants or recalls yet. An ordinary hello never has this index, because its node
/// has applied the log entry that opened its session.
pub const REPORT_ONLY: u64 = 0;

/// A message from a lease holder to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FromHolder {
    /// The log index that the holder's node has applied. It covers all changes made under leases that the
    /// holder has released.
    pub log_index: u64,
    pub message: LeaseMessage,
}

/// What a lease holder sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseMessage {
    /// The first message, possibly in several parts.
    Hello {
        session: SessionId,
        /// Some of the leases that the session holds.
        held: Vec<Lease>,
        /// Whether this is the last part.
        last: bool,
    },
    /// Any later message.
    Message {
        message: ToLeader,
        /// How many grants the holder had received when it sent this. A release can cross a new grant of the
        /// same lease, and with this number the leader keeps that grant. Only a release carries the number on
        /// the wire, so other messages are decoded with 0.
        grants_seen: u64,
    },
}

/// A message from the leader to a lease holder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToHolder {
    /// The leader has accepted the hello.
    Welcome {
        /// The term in which the leader leads.
        term: u64,
    },
    /// The leader has granted a request.
    Granted {
        /// The id of the request.
        id: u64,
        /// A log index that covers all changes of earlier holders.
        log_index: u64,
    },
    /// Other nodes need these leases. Each comes with the mode that the holder may keep, or `None`.
    Recalled(Vec<KeptLease>),
    /// The holder has reported or claimed these leases, but other sessions hold them. That is a defect.
    Refused(Vec<LeaseKey>),
}

/// Encodes a key with the mode that its holder keeps after a release or a recall: `None` if it keeps nothing.
/// Despite its name, the field `ino` carries any kind of key.
fn encode_kept((key, mode): KeptLease) -> WireLease {
    let mode = match mode {
        None => WireMode::None,
        Some(LeaseMode::Shared) => WireMode::Shared,
        Some(LeaseMode::Exclusive) => WireMode::Exclusive,
    };
    WireLease {
        ino: key.number(),
        mode: mode.into(),
    }
}

fn decode_kept(lease: &WireLease) -> Result<KeptLease, WireError> {
    let mode = match WireMode::try_from(lease.mode) {
        Ok(WireMode::None) => None,
        Ok(WireMode::Shared) => Some(LeaseMode::Shared),
        Ok(WireMode::Exclusive) => Some(LeaseMode::Exclusive),
        Err(error) => return Err(WireError::Malformed(error.to_string())),
    };
    Ok((LeaseKey::from_number(lease.ino), mode))
}

fn decode_all_kept(leases: &[WireLease]) -> Result<Vec<KeptLease>, WireError> {
    leases.iter().map(decode_kept).collect()
}

/// Decodes leases that are held or requested, so each must have a mode.
fn decode_leases(leases: &[WireLease]) -> Result<Vec<Lease>, WireError> {
    let lease = |lease| match decode_kept(lease)? {
        (key, Some(mode)) => Ok(Lease { key, mode }),
        (_, None) => Err(WireError::Malformed("a lease without a mode".into())),
    };
    leases.iter().map(lease).collect()
}

fn encode_leases(leases: Vec<Lease>) -> Vec<WireLease> {
    let pairs = leases.into_iter().map(|lease| (lease.key, Some(lease.mode)));
    pairs.map(encode_kept).collect()
}

impl From<FromHolder> for LeaseRequest {
    fn from(from: FromHolder) -> Self {
        let said = match from.message {
            LeaseMessage::Hello { session, held, last } => WireSaid::Hello(LeaseHello {
                session: session.0,
                held: encode_leases(held),
                last,
            }),
            LeaseMessage::Message { message, grants_seen } => match message {
                ToLeader::Acquire { id, leases } => WireSaid::Acquire(LeaseAcquire {
                    id,
                    leases: encode_leases(leases),
                }),
                ToLeader::TryRange { id, range } => WireSaid::TryRange(LeaseTryRange {
                    id,
                    range: range.number(),
                }),
                ToLeader::Release { leases } => WireSaid::Release(LeaseRelease {
                    kept: leases.into_iter().map(encode_kept).collect(),
                    grants_seen,
                }),
                ToLeader::Claim { inodes } => WireSaid::Claim(LeaseClaim { inodes }),
            },
        };
        Self {
            log_index: from.log_index,
            said: Some(said),
        }
    }
}

impl TryFrom<LeaseRequest> for FromHolder {
    type Error = WireError;

    fn try_from(request: LeaseRequest) -> Result<Self, WireError> {
        let said = request
            .said
            .ok_or_else(|| WireError::Malformed("an empty message about leases".into()))?;

        let message = |message, grants_seen| LeaseMessage::Message { message, grants_seen };
        let said = match said {
            WireSaid::Hello(hello) => LeaseMessage::Hello {
                session: SessionId(hello.session),
                held: decode_leases(&hello.held)?,
                last: hello.last,
            },
            WireSaid::Acquire(LeaseAcquire { id, leases }) => {
                let leases = decode_leases(&leases)?;
                message(ToLeader::Acquire { id, leases }, 0)
            }
            WireSaid::TryRange(LeaseTryRange { id, range }) => {
                let range = LeaseKey::from_number(range);
                message(ToLeader::TryRange { id, range }, 0)
            }
            WireSaid::Release(LeaseRelease { kept, grants_seen }) => {
                let leases = decode_all_kept(&kept)?;
                message(ToLeader::Release { leases }, grants_seen)
            }
            WireSaid::Claim(LeaseClaim { inodes }) => message(ToLeader::Claim { inodes }, 0),
        };
        Ok(Self {
            log_index: request.log_index,
            message: said,
        })
    }
}

impl From<ToHolder> for LeaseResponse {
    fn from(order: ToHolder) -> Self {
        let order = match order {
            ToHolder::Welcome { term } => WireOrder::Welcome(LeaseWelcome { term }),
            ToHolder::Granted { id, log_index } => WireOrder::Granted(LeaseGranted { id, log_index }),
            ToHolder::Recalled(leases) => WireOrder::Recalled(LeaseRecalled {
                kept: leases.into_iter().map(encode_kept).collect(),
            }),
            // A refusal is only a list of numbers, so it reuses the message of a claim, with keys in
            // `inodes`.
            ToHolder::Refused(keys) => WireOrder::Refused(LeaseClaim {
                inodes: keys.into_iter().map(LeaseKey::number).collect(),
            }),
        };
        Self { order: Some(order) }
    }
}

impl TryFrom<LeaseResponse> for ToHolder {
    type Error = WireError;

    fn try_from(response: LeaseResponse) -> Result<Self, WireError> {
        let order = response
            .order
            .ok_or_else(|| WireError::Malformed("an empty order about leases".into()))?;
        Ok(match order {
            WireOrder::Welcome(LeaseWelcome { term }) => Self::Welcome { term },
            WireOrder::Granted(LeaseGranted { id, log_index }) => Self::Granted { id, log_index },
            WireOrder::Recalled(LeaseRecalled { kept }) => Self::Recalled(decode_all_kept(&kept)?),
            WireOrder::Refused(LeaseClaim { inodes }) => {
                Self::Refused(inodes.into_iter().map(LeaseKey::from_number).collect())
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use rand::rngs::StdRng;
    use rand::{Rng, RngExt, SeedableRng};

    fn said(message: ToLeader, grants_seen: u64) -> FromHolder {
        FromHolder {
            log_index: 77,
            message: LeaseMessage::Message { message, grants_seen },
        }
    }

    #[test]
    fn messages_survive_the_wire() {
        let (shared, exclusive) = (LeaseMode::Shared, LeaseMode::Exclusive);
        let leases = vec![Lease::of_inode(1, shared), Lease::of_inode(2, exclusive)];
        let (file, project) = (LeaseKey::of_inode(1), LeaseKey::of_project(2));
        let kept = vec![
            (file.range(), None),
            (project, Some(shared)),
            (file, Some(exclusive)),
        ];
        let hello = LeaseMessage::Hello {
            session: SessionId(9),
            held: leases.clone(),
            last: true,
        };
        let requests = [
            FromHolder {
                log_index: 5,
                message: hello,
            },
            said(ToLeader::Acquire { id: 4, leases }, 0),
            said(
                ToLeader::TryRange {
                    id: 5,
                    range: file.range(),
                },
                0,
            ),
            said(ToLeader::Release { leases: kept.clone() }, 6),
            said(ToLeader::Claim { inodes: vec![1, 2] }, 0),
        ];
        for request in requests {
            let wire = LeaseRequest::from(request.clone()).encode_to_vec();
            let back = LeaseRequest::decode(&wire[..]).unwrap();
            assert_eq!(FromHolder::try_from(back).unwrap(), request);
        }
        let orders = [
            ToHolder::Welcome { term: 8 },
            ToHolder::Granted { id: 1, log_index: 2 },
            ToHolder::Recalled(kept),
            ToHolder::Refused(vec![file]),
        ];
        for order in orders {
            let wire = LeaseResponse::from(order.clone()).encode_to_vec();
            let back = LeaseResponse::decode(&wire[..]).unwrap();
            assert_eq!(ToHolder::try_from(back).unwrap(), order);
        }
    }

    #[test]
    fn garbage_is_survived() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..10_000 {
            let mut bytes = vec![0; rng.random_range(0..40)];
            rng.fill_bytes(&mut bytes);
            let _ = LeaseRequest::decode(&bytes[..]).map(FromHolder::try_from);
            let _ = LeaseResponse::decode(&bytes[..]).map(ToHolder::try_from);
        }
        let lease = WireLease { ino: 1, mode: 77 };
        assert!(decode_kept(&lease).is_err() && decode_leases(&[WireLease::default()]).is_err());
        assert!(FromHolder::try_from(LeaseRequest::default()).is_err());
    }
}

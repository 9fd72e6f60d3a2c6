//! Fuzzes the decoders of what other machines send: messages, certificates, and requests for certificates. No
//! input may cause a panic.

use bramble_data_dir::tls::{self, Authority, KeyRequest};
use bramble_fuzz::{postcard, protobuf, run};
use bramble_proto as proto;
use openraft::raft;
use raftstore::TypeConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::client::lease_wire::{FromHolder, ToHolder};
use crate::client::raft_wire::{WireAppendAnswer, WireVoteRequest};
use crate::client::wire::WireError;
use crate::leader::leadership::Decided;

/// prost generates all these decoders. The messages that are left out have no other kinds of fields than
/// these.
#[test]
fn grpc() {
    protobuf(|request: proto::LeaseRequest| FromHolder::try_from(request).is_ok());
    protobuf(|response: proto::LeaseResponse| ToHolder::try_from(response).is_ok());
    protobuf::<proto::JoinRequest>(|_| true);
    protobuf::<proto::JoinResponse>(|_| true);
    protobuf::<proto::KeepAliveRequest>(|_| true);
    protobuf::<proto::KeepAliveResponse>(|_| true);
    protobuf::<proto::PutChunkRequest>(|_| true);
    protobuf::<proto::HasChunksRequest>(|_| true);
    protobuf::<proto::SnapshotFrame>(|_| true);
    protobuf::<proto::VolumeRequest>(|_| true);
}

#[test]
fn raft_and_errors() {
    postcard::<raft::AppendEntriesRequest<TypeConfig>>(&[]);
    postcard::<WireAppendAnswer>(&[]);
    postcard::<raft::StreamAppendResult<TypeConfig>>(&[]);
    postcard::<WireVoteRequest>(&[]);
    postcard::<raft::VoteResponse<TypeConfig>>(&[]);
    postcard::<raft::TransferLeaderRequest<TypeConfig>>(&[]);
    postcard::<raft::TransferLeaderResponse<TypeConfig>>(&[]);
    postcard::<raft::SnapshotResponse<TypeConfig>>(&[]);
    postcard::<WireError>(&[]);
    postcard::<Result<Decided, WireError>>(&[]);
}

#[test]
fn certificates() {
    let authority = Authority::create("test").unwrap();
    let request = KeyRequest::create("pi-1").unwrap().request_pem;
    let signed = authority.sign(&request, "pi-1", 1).unwrap();
    let signed = CertificateDer::from_pem_slice(signed.as_bytes()).unwrap();
    run("certificates", &[signed.to_vec()], &|der| {
        tls::name_of(der).is_some()
    });
    run("requests for certificates", &[request.into()], &|pem| {
        str::from_utf8(pem).is_ok_and(|pem| authority.sign(pem, "pi-1", 1).is_ok())
    });
}

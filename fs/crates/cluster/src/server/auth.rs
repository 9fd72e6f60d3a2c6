//! Finds out which node is calling, and refuses callers that are not members.
//!
//! The cluster's authority signs a certificate with the node's id for each node, and TLS has checked that
//! signature before a request gets here. But a removed node still has its certificate. So each call is also
//! checked against this node's list of removed ids, even on a connection that was open before the removal. A
//! stream, such as that of log entries or of leases, is one call, and is checked only when it opens.
//!
//! The list may be out of date. It never contains a member, because ids are never reused, and an id that this
//! node does not know yet is admitted: its node may have just joined. A removed node passes until this node
//! has applied the removal, and the node has left Raft's membership. It cannot commit under its session (its
//! registration for changing files) meanwhile, because the removal has ended that.
//!
//! [`MemberAuth`] is an interceptor in front of the services for Raft, metadata and chunks. The cluster
//! service and the server for log entries and batches (`frame_callers.rs`) call it themselves.

use std::collections::HashMap;
use std::sync::Arc;

use bramble_data_dir::tls;
use parking_lot::Mutex;
use raftstore::meta::NodeId;
use rustls::pki_types::CertificateDer;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::client::directory::Directory;
use crate::client::wire::WireError;

/// Parsed certificates to remember. At this number, the cache is emptied.
const KNOWN_MAX: usize = 64;

/// Identifies callers by their certificates. TLS has already checked that the cluster's authority signed
/// them.
#[derive(Clone)]
pub struct MemberAuth {
    directory: Arc<Directory>,
    /// The node id in each certificate, so that a certificate is not parsed again for each request.
    known: Arc<Mutex<HashMap<Vec<u8>, NodeId>>>,
}

/// The calling node. Added to each request that was admitted.
#[derive(Debug, Clone, Copy)]
pub struct CallingNode(pub NodeId);

impl MemberAuth {
    /// Admits the members in `directory`.
    #[must_use]
    pub fn new(directory: Arc<Directory>) -> Self {
        Self {
            directory,
            known: Arc::default(),
        }
    }

    /// Returns the calling node.
    ///
    /// # Errors
    /// [`WireError::NotMember`] without a node's certificate, [`WireError::Removed`] for a node that was
    /// removed.
    pub fn caller<T>(&self, request: &Request<T>) -> Result<NodeId, WireError> {
        self.member_of(&request.peer_certs().ok_or(WireError::NotMember)?)
    }

    /// As [`MemberAuth::caller`], for the certificates of a connection.
    pub(super) fn member_of(&self, certificates: &[CertificateDer<'_>]) -> Result<NodeId, WireError> {
        let certificate = certificates.first().ok_or(WireError::NotMember)?;
        let node = self.node_of(certificate.as_ref()).ok_or(WireError::NotMember)?;
        if self.directory.was_removed(node) {
            return Err(WireError::Removed);
        }
        Ok(node)
    }

    /// Returns the id and the name in the caller's certificate, without the check for a removal. A node that
    /// repeats a rejoin needs this, because its first request may have removed its old id.
    #[must_use]
    pub fn identity<T>(request: &Request<T>) -> Option<(NodeId, String)> {
        let certificates = request.peer_certs()?;
        let certificate = certificates.first()?.as_ref();
        tls::node_of(certificate).zip(tls::name_of(certificate))
    }

    fn node_of(&self, certificate: &[u8]) -> Option<NodeId> {
        let mut known = self.known.lock();
        if let Some(node) = known.get(certificate) {
            return Some(*node);
        }

        let node = tls::node_of(certificate)?;
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(certificate.to_vec(), node);
        Some(node)
    }
}

impl Interceptor for MemberAuth {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let caller = self.caller(&request)?;
        request.extensions_mut().insert(CallingNode(caller));
        Ok(request)
    }
}

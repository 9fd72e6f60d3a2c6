//! Admits only nodes of this cluster that have not been removed.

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

/// Parsed certificates to remember.
const KNOWN_MAX: usize = 64;

/// Identifies callers by their certificates. TLS has already checked that the cluster's authority signed
/// them.
#[derive(Clone)]
pub struct MemberAuth {
    directory: Arc<Directory>,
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
        self.holder(&request.peer_certs().ok_or(WireError::NotMember)?)
    }

    /// As [`MemberAuth::caller`], for the certificates of a connection.
    pub(super) fn holder(&self, certificates: &[CertificateDer<'_>]) -> Result<NodeId, WireError> {
        let certificate = certificates.first().ok_or(WireError::NotMember)?;
        let node = self.node_of(certificate.as_ref()).ok_or(WireError::NotMember)?;
        if self.directory.was_removed(node) {
            return Err(WireError::Removed);
        }
        Ok(node)
    }

    /// Returns the id and the name in the caller's certificate if it is a node's, removed or not.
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

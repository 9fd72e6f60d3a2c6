//! Gives a node a certificate of a new authority. The administrator carries the authority from node to node in a file, because a
//! thief who has the old key can forge any connection between nodes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bramble_base::human::parse;
use bramble_data_dir::layout::{Store, StoreError};
use bramble_data_dir::memory_dir::MemoryDir;
use bramble_data_dir::tls::{Authority, Credentials, TlsError};
use bramble_data_dir::token::{hash_secret, hex};
use raftstore::disk::RealDisk;
use raftstore::meta::NodeId;
use serde::{Deserialize, Serialize};

use crate::process::instance_locks;

#[derive(Debug, thiserror::Error)]
pub enum RekeyError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("the file is damaged, or `bramble rekey --to FILE` has not written it: copy it again")]
    Damaged,
    #[error("the file belongs to another cluster than this store")]
    OtherCluster,
    #[error(
        "the file does not name this node ({name}, id {id}) as a member: delete its store, and add the machine again"
    )]
    NoMember { name: String, id: NodeId },
    #[error(
        "the daemon runs, or its mount waits for the next daemon: run `systemctl stop bramble` on all nodes first"
    )]
    Running,
}

/// The JSON that `bramble rekey --to FILE` writes.
#[derive(Serialize, Deserialize)]
pub struct RekeyFile {
    cluster_id: String,
    /// Their names, by id.
    members: BTreeMap<NodeId, String>,
    authority: Authority,
    /// A damaged authority can still sign, but no other node would accept the certificate.
    authority_sha256: String,
}

impl RekeyFile {
    pub fn create(cluster_id: &str, members: BTreeMap<NodeId, String>) -> Result<Self, TlsError> {
        let authority = Authority::create(cluster_id)?;
        Ok(Self {
            cluster_id: cluster_id.to_owned(),
            members,
            authority_sha256: sha256(&authority),
            authority,
        })
    }

    pub fn parse(bytes: &[u8]) -> Result<Self, RekeyError> {
        // The error of the parser could quote the key.
        let file = serde_json::from_slice::<Self>(&parse::edited_file(bytes)).ok();
        file.filter(|file| file.authority_sha256 == sha256(&file.authority))
            .ok_or(RekeyError::Damaged)
    }

    /// Replaces the credentials in the store at `path`. The node keeps its id. Returns its name.
    pub fn install(&self, path: &Path) -> Result<String, RekeyError> {
        let memory = MemoryDir::of(path);
        // Only root can open the locks, and only root can have a mount.
        let locks = instance_locks::open(&memory).ok();
        let is_kept = locks
            .as_ref()
            .is_some_and(|locks| instance_locks::lock_store(locks, &memory).is_err());
        if is_kept || memory.is_in_use() {
            return Err(RekeyError::Running);
        }
        let store = Store::open(Arc::new(RealDisk), path)?;
        let (name, id) = (store.config.name.clone(), store.identity.node_id);
        if store.identity.cluster_id != self.cluster_id {
            return Err(RekeyError::OtherCluster);
        }
        if !self.members.contains_key(&id) {
            return Err(RekeyError::NoMember { name, id });
        }
        let credentials = Credentials::issue(&self.authority, &name, id)?;
        let copies = memory.copies().root();
        // A temporary node would start with the old authority.
        if copies.exists() {
            memory.remove().map_err(|error| StoreError::io(copies, error))?;
        }
        credentials.save(&store.layout)?;
        Ok(name)
    }
}

fn sha256(authority: &Authority) -> String {
    hex(&hash_secret(&format!(
        "{}{}",
        authority.certificate_pem, authority.key_pem
    )))
}

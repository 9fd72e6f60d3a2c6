//! Replaces the cluster's certificate authority, for `bramble rekey`.
//!
//! Every store has the authority's key, so a thief of one device can pose as any node. The nodes cannot
//! exchange a new key over their own connections, because the thief could forge those. So the administrator
//! carries it in a file:
//!
//! 1. [`RekeyFile::create`] makes a new authority, and lists the present members.
//! 2. With the daemons stopped, [`RekeyFile::install`] issues a new certificate on each node, and replaces
//!    the old credentials in its store.
//!
//! The file is installed only if it is intact, belongs to this cluster, and lists this node.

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
    /// The names of the nodes that may install the file, by id.
    members: BTreeMap<NodeId, String>,
    authority: Authority,
    /// Detects a damaged copy of the file. A damaged authority may still sign a certificate, but no other
    /// node would accept that.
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
        // The parser's error is dropped, because it could quote the key.
        let file = serde_json::from_slice::<Self>(&parse::edited_file(bytes)).ok();
        file.filter(|file| file.authority_sha256 == sha256(&file.authority))
            .ok_or(RekeyError::Damaged)
    }

    /// Replaces the credentials in the store at `path`. The node keeps its id. Returns its name.
    pub fn install(&self, path: &Path) -> Result<String, RekeyError> {
        let memory = MemoryDir::of(path);
        // The lock shows a daemon, and also a mount that waits for the next one. Only root can open the
        // locks, but only root can have a mount.
        let locks = instance_locks::open(&memory).ok();
        let is_kept = locks
            .as_ref()
            .is_some_and(|locks| instance_locks::lock_store(locks, &memory).is_err());
        if is_kept || memory.is_in_use() {
            return Err(RekeyError::Running);
        }

        let store = Store::open(Arc::new(RealDisk), path)?;
        let name = store.config.name.clone();
        let id = store.identity.node_id;
        if store.identity.cluster_id != self.cluster_id {
            return Err(RekeyError::OtherCluster);
        }
        if !self.members.contains_key(&id) {
            return Err(RekeyError::NoMember { name, id });
        }

        let credentials = Credentials::issue(&self.authority, &name, id)?;
        let copies = memory.copies().root();

        // Remove the copies of the old credentials in `/run/bramble`. After a failure of the device, a
        // temporary node would start with them.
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

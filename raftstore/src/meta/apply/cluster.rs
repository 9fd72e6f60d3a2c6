//! Applies the operations on the cluster's own records: nodes, placement groups, join tokens and the feature
//! level.
//!
//! These rows only say what the cluster should look like. Background tasks then make Raft's membership and
//! the copies of the chunks match them. A *placement group* lists the nodes that store a share of the chunks.
//! The *feature level* says which rules of `apply` all nodes support (`levels.rs`).
//!
//! A node's id is never reused, and its name is unique. A machine joins with a *token*, a secret that works
//! once. Under a known name, it replaces the earlier node, which loses its session. `apply` then refuses the
//! proposals of that session. Before the leader proposes a replacement, it checks that the other voters have
//! a majority, and that the old node's leases have run out. If an operation is refused halfway, `apply` rolls
//! all its changes back, so a refused join keeps its token.

use crate::meta::history::{NEEDLESS_ROWS_SCAN, RESERVATIONS_SCAN, RowScanKind};
use crate::meta::keys::{self, Counter};
use crate::meta::levels::*;
use crate::meta::types::*;
use crate::meta::{Event, MetaError, NO_PROJECT, Refusal, Reply, tables, value};

use super::namespace::FIRST_INO;
use super::step::{Fail, Step, malformed};
use super::{row_charges, volume_directories, volumes};

/// Longest name or address of a node, bytes.
const NODE_TEXT_BYTES_MAX: usize = 255;
/// Most join tokens that are valid at the same time.
const TOKENS_MAX: usize = 1024;
/// Most nodes of a cluster.
const NODES_MAX: usize = 1024;

/// Creates the cluster's record and the root directory.
pub(super) fn init(step: &mut Step<'_, '_>, info: &ClusterInfo) -> Result<Reply, Fail> {
    if tables::cluster(step.txn)?.is_some() {
        return Err(Refusal::Exists.into());
    }

    step.txn.put(keys::cluster().into(), value::encode(info)?);
    let time = step.time();
    step.add_inode(Inode {
        ino: ROOT_INO,
        kind: FileKind::Directory,
        mode: 0o755,
        uid: 0,
        gid: 0,
        nlink: 2,
        rdev: 0,
        size: 0,
        allocated_bytes: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        parent: ROOT_INO,
        target: bytes::Bytes::new(),
        next_cookie: FIRST_COOKIE,
        has_xattrs: false,
        data_version: 0,
        contents_time: time,
        project: NO_PROJECT,
    });
    Ok(Reply::Done)
}

fn check_node_text(name: &str, listen: &str) -> Result<(), Fail> {
    if name.is_empty() || listen.is_empty() || name.len().max(listen.len()) > NODE_TEXT_BYTES_MAX {
        return Err(malformed("a node's name or address is empty or too long"));
    }
    Ok(())
}

/// Uses up the token, if there is one, and adds a node. It replaces a node with the same name.
pub(super) fn add_node(
    step: &mut Step<'_, '_>,
    name: &str,
    listen: &str,
    token_hash: Option<[u8; 32]>,
) -> Result<Reply, Fail> {
    check_node_text(name, listen)?;
    if let Some(hash) = token_hash {
        tables::token(step.txn, &hash)?.ok_or(MetaError::BadToken)?;
        step.txn.delete(keys::token(&hash).into());
    }

    let nodes = tables::nodes(step.txn)?;
    for old in nodes.iter().filter(|node| node.name == name) {
        step.retire_node(old.id)?;
    }

    if nodes.len() >= NODES_MAX {
        return Err(Refusal::NoSpace.into());
    }
    step.register_node(name.into(), listen.into()).map(Reply::Node)
}

pub(super) fn update_node(step: &mut Step<'_, '_>, info: &NodeInfo) -> Result<Reply, Fail> {
    check_node_text(&info.name, &info.listen)?;
    tables::node(step.txn, info.id)?.ok_or(Refusal::NotFound)?;
    if tables::nodes(step.txn)?
        .iter()
        .any(|node| node.id != info.id && node.name == info.name)
    {
        return Err(Refusal::Exists.into());
    }
    step.txn.put(keys::node(info.id).into(), value::encode(info)?);
    step.events.push(Event::Nodes);
    Ok(Reply::Done)
}

pub(super) fn remove_node(step: &mut Step<'_, '_>, node: NodeId) -> Result<Reply, Fail> {
    if tables::node(step.txn, node)?.is_some() {
        step.retire_node(node)?;
    }
    Ok(Reply::Done)
}

pub(super) fn set_placement(step: &mut Step<'_, '_>, group: u32, nodes: &[NodeId]) -> Result<Reply, Fail> {
    if group >= PLACEMENT_GROUPS {
        return Err(malformed("there is no such placement group"));
    }
    for (at, node) in nodes.iter().enumerate() {
        if nodes[..at].contains(node) {
            return Err(malformed("a placement group has a node twice"));
        }
        tables::node(step.txn, *node)?.ok_or(Refusal::NotFound)?;
    }
    step.put_placement(group, nodes)?;
    Ok(Reply::Done)
}

pub(super) fn add_token(step: &mut Step<'_, '_>, hash: &[u8; 32], valid_s: u64) -> Result<Reply, Fail> {
    if tables::tokens(step.txn)?.len() >= TOKENS_MAX {
        return Err(Refusal::NoSpace.into());
    }
    step.txn.put(keys::token(hash).into(), value::encode(&valid_s)?);
    Ok(Reply::Done)
}

pub(super) fn expire_token(step: &mut Step<'_, '_>, hash: &[u8; 32]) -> Result<Reply, Fail> {
    step.txn.delete(keys::token(hash).into());
    Ok(Reply::Done)
}

/// Raises the feature level. For each level that the cluster passes, this also converts the existing rows to
/// that level's rules, or begins the background work that does so.
///
/// The leader proposes only a level that every node supports, and `apply` does not check that. The level
/// never falls, and it changes in the same log entry as the rows. So each conversion begins exactly once,
/// even if the operation is repeated.
pub(super) fn set_feature_level(step: &mut Step<'_, '_>, level: u32) -> Result<Reply, Fail> {
    let old = tables::feature_level(step.txn)?;
    if old < ENTRY_LIMITS_LEVEL && level >= ENTRY_LIMITS_LEVEL {
        // From now on, the extended attributes and symlink targets of new inodes count for their volume or
        // quota.
        let next = tables::counter(step.txn, Counter::NextIno)?.unwrap_or(FIRST_INO);
        let key = keys::counter(Counter::FirstCharged);
        step.txn.put(key.into(), value::encode(&next)?);
        volumes::hide_directories(step)?;
    }

    if old < CHARGED_ROWS_LEVEL && level >= CHARGED_ROWS_LEVEL {
        row_charges::recount_all(step)?;
    }

    if old < KEPT_DIRECTORIES_LEVEL && level >= KEPT_DIRECTORIES_LEVEL {
        volume_directories::keep_adopted(step)?;
    }

    if old < SAVED_ROWS_LEVEL && level >= SAVED_ROWS_LEVEL {
        super::cross_project_names::begin_search(step)?;
    }

    if old < CROSS_PROJECT_NAMES_LEVEL && level >= CROSS_PROJECT_NAMES_LEVEL {
        super::cross_project_names::replace_marks(step)?;
    }

    if old < SURVIVING_FILES_LEVEL && level >= SURVIVING_FILES_LEVEL {
        super::prune::lift_limits(step)?;
    }

    if old < MINIMAL_HISTORY_LEVEL && level >= MINIMAL_HISTORY_LEVEL {
        step.begin_upgrade_scan(NEEDLESS_ROWS_SCAN, RowScanKind::NeedlessRows)?;
    }

    if old < RESERVATIONS_LEVEL && level >= RESERVATIONS_LEVEL {
        step.begin_upgrade_scan(RESERVATIONS_SCAN, RowScanKind::Reservations)?;
    }

    if old < UNDO_LEVEL && level >= UNDO_LEVEL {
        super::cross_project_names::begin_marking(step)?;
    }

    if level > old {
        let key = keys::counter(Counter::FeatureLevel);
        step.txn.put(key.into(), value::encode(&u64::from(level))?);
    }
    Ok(Reply::Done)
}

impl Step<'_, '_> {
    /// Adds a node under a new id.
    pub(super) fn register_node(&mut self, name: String, listen: String) -> Result<NodeInfo, Fail> {
        check_node_text(&name, &listen)?;
        let id = self.take_numbers(Counter::NextNode, 1, 1)?;
        let node = NodeInfo {
            id,
            name,
            listen,
            leaving: false,
        };
        self.txn.put(keys::node(id).into(), value::encode(&node)?);
        self.events.push(Event::Nodes);
        Ok(node)
    }

    fn put_placement(&mut self, group: u32, nodes: &[NodeId]) -> Result<(), Fail> {
        if tables::placement(self.txn, group)? == nodes {
            return Ok(());
        }

        match nodes {
            [] => self.txn.delete(keys::placement(group).into()),
            _ => self
                .txn
                .put(keys::placement(group).into(), value::encode(&nodes)?),
        }

        if !self.events.contains(&Event::Placement) {
            self.events.push(Event::Placement);
        }
        Ok(())
    }

    /// Removes a node, its session, the records of its containers' use of volumes (holds), and its places in
    /// placement groups.
    pub(super) fn retire_node(&mut self, node: NodeId) -> Result<(), Fail> {
        self.expire_sessions_of(node)?;
        self.release_holds(node)?;
        for group in 0..PLACEMENT_GROUPS {
            let mut nodes = tables::placement(self.txn, group)?;
            nodes.retain(|member| *member != node);
            self.put_placement(group, &nodes)?;
        }
        self.txn.delete(keys::node(node).into());
        self.events.push(Event::Nodes);
        Ok(())
    }
}

//! Distinguishes two callers with a removed id: a node that repeats its rejoin, and an old store whose node
//! another machine has replaced.
//!
//! A node that has lost its journal *rejoins*: the leader removes its id, and gives it a new one under the
//! same name. If that answer is lost, the node asks again with its old certificate. A replaced store that
//! comes back looks the same: it shows the certificate of a removed id, and the name of a present node. But
//! if the leader let it rejoin, it would evict its successor.
//!
//! So the leader keeps the replicated record `rejoins` (`cluster/join.rs` calls this module):
//!
//! - Before it gives out a new id in a rejoin, it records the caller's old id under the node's name.
//! - Before a machine with a join token takes a name, it erases the entry of that name.
//!
//! A removed id may rejoin only if the record has it, and the leader has not heard from the present node of
//! that name. During an unfinished upgrade, the record is not used, because no machine can join then.
//!
//! The leader writes the record before it changes the nodes, so its death between the two steps is harmless.
//! After the first step of a rejoin, the caller's id is still registered, and needs no record. In a join, the
//! entry is gone before the new machine has an id, so the replaced store can never evict it. The leader
//! commits one join or rejoin at a time.

use std::collections::BTreeMap;

use raftstore::meta::{MetaStore, NodeId, NodeInfo, RecordCopy, record_names};

use crate::client::wire::WireError;
use crate::leader::leadership::Leadership;

/// By a node's name: the id from which it has rejoined.
type FormerIds = BTreeMap<String, NodeId>;

/// The leader's access to the record `rejoins`.
pub(super) struct RejoinRecord<'a> {
    pub(super) leadership: &'a Leadership,
    pub(super) meta: &'a MetaStore,
}

impl RejoinRecord<'_> {
    /// Whether `successor` can be the result of a rejoin whose answer has not reached the node `caller`.
    pub(super) fn is_unanswered(&self, caller: NodeId, successor: &NodeInfo) -> Result<bool, WireError> {
        // A keep-alive shows that the successor has started. A session would not, because the successor can
        // inherit one from a temporary node.
        let has_started = self.leadership.liveness().last_keep_alive(successor.id).is_some();
        Ok(!has_started
            && self
                .read()?
                .is_none_or(|ids| ids.value.get(&successor.name) == Some(&caller)))
    }

    /// Records that the node `name` rejoins from the id `from`. `None` means that another machine takes the name.
    pub(super) async fn set(&self, name: &str, from: Option<NodeId>) -> Result<(), WireError> {
        // Nothing is to be done without a record, or if it says this already.
        let Some(mut ids) = self.read()?.filter(|ids| ids.value.get(name) != from.as_ref()) else {
            return Ok(());
        };

        let nodes = self.meta.reader().nodes()?;
        // Drop the old entry of this name, and the entries of nodes that are gone.
        ids.value
            .retain(|known, _| known != name && nodes.iter().any(|node| node.name == *known));
        ids.value.extend(from.map(|id| (name.to_owned(), id)));
        let Some(change) = ids.change()? else {
            return Ok(());
        };

        // The write fails if the record has changed since it was read, for example through an interrupted
        // earlier request. The caller then repeats its request.
        let answer = self
            .leadership
            .try_propose_system(change.into_op(ids.name))
            .await?;
        answer
            .map(drop)
            .map_err(|error| WireError::NotNow(error.to_string()))
    }

    /// Returns the record, or `None` while the cluster is below the minimum feature level, in an unfinished
    /// upgrade. No machine can join then, so no store can be replaced. And a rejoin must work without the
    /// record, because the upgrade may be waiting for that very node.
    fn read(&self) -> Result<Option<RecordCopy<FormerIds>>, WireError> {
        let reader = self.meta.reader();
        if reader.is_below_minimum_level()? {
            return Ok(None);
        }
        Ok(Some(reader.record_copy(record_names::REJOINS)?))
    }
}

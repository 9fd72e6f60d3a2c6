//! Tells a node that repeats its rejoin from a store that another machine has replaced.
//!
//! Both show the certificate of a removed id, and the name of a present node. So the leader records the old id before it
//! gives out a new one, and erases that entry before a machine with a token takes the name.

use std::collections::BTreeMap;

use raftstore::meta::{MetaStore, NodeId, NodeInfo, RecordCopy, record_names};

use crate::client::wire::WireError;
use crate::leader::leadership::Leadership;

/// By a node's name: the id from which it has rejoined.
type FormerIds = BTreeMap<String, NodeId>;

pub(super) struct RejoinRecord<'a> {
    pub(super) leadership: &'a Leadership,
    pub(super) meta: &'a MetaStore,
}

impl RejoinRecord<'_> {
    /// Whether `successor` can be the result of a rejoin whose answer has not reached the node `caller`.
    pub(super) fn is_unanswered(&self, caller: NodeId, successor: &NodeInfo) -> Result<bool, WireError> {
        // A session proves no start, because a temporary node can hand one over.
        let has_started = self.leadership.liveness().last_keep_alive(successor.id).is_some();
        Ok(!has_started
            && self
                .read()?
                .is_none_or(|ids| ids.value.get(&successor.name) == Some(&caller)))
    }

    /// Records that the node `name` rejoins from the id `from`. `None` means that another machine takes the name.
    pub(super) async fn set(&self, name: &str, from: Option<NodeId>) -> Result<(), WireError> {
        let Some(mut ids) = self.read()?.filter(|ids| ids.value.get(name) != from.as_ref()) else {
            return Ok(());
        };
        let nodes = self.meta.reader().nodes()?;
        ids.value
            .retain(|known, _| known != name && nodes.iter().any(|node| node.name == *known));
        ids.value.extend(from.map(|id| (name.to_owned(), id)));
        let Some(change) = ids.change()? else {
            return Ok(());
        };
        // The write of an interrupted request can have come first. The caller then repeats its request.
        let answer = self.leadership.answer_to_system(change.into_op(ids.name)).await?;
        answer
            .map(drop)
            .map_err(|error| WireError::NotNow(error.to_string()))
    }

    /// `None` below the minimum level, where no machine can take a name, and where the migration may wait for a rejoin.
    fn read(&self) -> Result<Option<RecordCopy<FormerIds>>, WireError> {
        let reader = self.meta.reader();
        if reader.is_below_minimum_level()? {
            return Ok(None);
        }
        Ok(Some(reader.record_copy(record_names::REJOINS)?))
    }
}

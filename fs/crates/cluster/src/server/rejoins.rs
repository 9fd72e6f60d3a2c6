//! Tells a node that repeats its rejoin from a store that another machine has replaced.
//!
//! Both show the certificate of a removed id, and the name of a present node. So the leader records the old id before it
//! gives out a new one, and erases that entry before a machine with a token takes the name.

use std::collections::BTreeMap;

use raftstore::meta::{MetaStore, NodeId, NodeInfo, Op, RECORDED_REJOINS_LEVEL, SharedRecord};

use crate::client::wire::WireError;
use crate::leader::leadership::Leadership;

/// By a node's name: the id from which it has rejoined.
type FormerIds = BTreeMap<String, NodeId>;

const RECORD: &str = "rejoins";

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
                .is_none_or(|(ids, _)| ids.get(&successor.name) == Some(&caller)))
    }

    /// Records that the node `name` rejoins from the id `from`. `None` means that another machine takes the name.
    pub(super) async fn set(&self, name: &str, from: Option<NodeId>) -> Result<(), WireError> {
        let Some((mut ids, version)) = self.read()?.filter(|(ids, _)| ids.get(name) != from.as_ref()) else {
            return Ok(());
        };
        let nodes = self.meta.reader().nodes()?;
        ids.retain(|known, _| known != name && nodes.iter().any(|node| node.name == *known));
        ids.extend(from.map(|id| (name.to_owned(), id)));
        let value = serde_json::to_vec(&ids).map_err(malformed)?.into();
        let (name, version) = (RECORD.into(), version + 1);
        let op = Op::SetRecord {
            name,
            record: SharedRecord { version, value },
        };
        // The write of an interrupted request can have come first. The caller then repeats its request.
        let answer = self.leadership.answer_to_system(op).await?;
        answer
            .map(drop)
            .map_err(|error| WireError::NotNow(error.to_string()))
    }

    /// Returns the entries and their version. `None` while an older node can lead.
    fn read(&self) -> Result<Option<(FormerIds, u64)>, WireError> {
        let reader = self.meta.reader();
        if reader.feature_level()? < RECORDED_REJOINS_LEVEL {
            return Ok(None);
        }
        let SharedRecord { version, value } = reader.shared_record(RECORD)?;
        let ids = match version {
            0 => FormerIds::new(),
            _ => serde_json::from_slice(&value).map_err(malformed)?,
        };
        Ok(Some((ids, version)))
    }
}

fn malformed(error: serde_json::Error) -> WireError {
    WireError::Malformed(format!("{RECORD}: {error}"))
}

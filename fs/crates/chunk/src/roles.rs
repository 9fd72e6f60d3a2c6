//! Which nodes keep no file data: the *witnesses*, which vote in Raft, and the *workers*, which do not. Both
//! have the metadata and the Raft log. They get chunks of file data only for a while, in place of a node that
//! is full or away.
//!
//! The setting is one record of the replicated state, with a node's name on each line. It holds names and not
//! ids, because a node gets a new id when it joins again, or continues on a spare device.

use std::collections::BTreeSet;

use raftstore::kv::KvError;
use raftstore::meta::record_names::NODES_WITHOUT_DATA;
use raftstore::meta::{NodeId, Op, Reader, SharedRecord};

/// A cluster that has nodes without data needs this many nodes with data. The leader checks that before it
/// changes the setting. This file does not.
pub const DATA_NODES_MIN: usize = 2;

/// The names in the setting. They may include those of removed nodes.
pub fn names_without_data(reader: &Reader) -> Result<BTreeSet<String>, KvError> {
    Ok(names_in(&reader.shared_record(NODES_WITHOUT_DATA)?))
}

fn names_in(record: &SharedRecord) -> BTreeSet<String> {
    String::from_utf8_lossy(&record.value)
        .lines()
        .map(str::to_owned)
        .collect()
}

/// The ids of the present nodes that keep no data.
pub fn nodes_without_data(reader: &Reader) -> Result<BTreeSet<NodeId>, KvError> {
    let names = names_without_data(reader)?;
    if names.is_empty() {
        return Ok(BTreeSet::new());
    }
    let nodes = reader.nodes()?.into_iter();
    Ok(nodes
        .filter(|node| names.contains(&node.name))
        .map(|node| node.id)
        .collect())
}

/// The op (a change for the Raft log) that sets whether the node `name` keeps data. The op carries the
/// record's next version, and the state machine refuses it if another writer has stored that version first.
/// So of two concurrent changes, neither can silently undo the other. `None` if the setting says so already.
pub fn set_keeps_data(reader: &Reader, name: &str, keeps_data: bool) -> Result<Option<Op>, KvError> {
    let record = reader.shared_record(NODES_WITHOUT_DATA)?;
    let mut names = names_in(&record);
    let keeps_data_now = !names.contains(name);
    if keeps_data_now == keeps_data {
        return Ok(None);
    }

    // The new record also loses the names of removed nodes.
    let nodes = reader.nodes()?;
    names.retain(|known| known != name && nodes.iter().any(|node| node.name == *known));
    if !keeps_data {
        names.insert(name.to_owned());
    }

    let value = names.into_iter().collect::<Vec<_>>().join("\n");
    Ok(Some(record.successor(value).into_op(NODES_WITHOUT_DATA)))
}

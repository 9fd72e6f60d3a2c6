//! Nodes without data. They keep the metadata and the journal, but are in no replica set.
//!
//! The setting goes by name, because a rejoin or a spare card changes a node's id.

use std::collections::BTreeSet;

use raftstore::kv::KvError;
use raftstore::meta::record_names::NODES_WITHOUT_DATA;
use raftstore::meta::{NodeId, Op, Reader, SharedRecord};

/// A cluster that has nodes without data needs this many others.
pub const DATA_NODES_MIN: usize = 2;

/// May include the names of removed nodes.
pub fn names_without_data(reader: &Reader) -> Result<BTreeSet<String>, KvError> {
    Ok(names_in(&reader.shared_record(NODES_WITHOUT_DATA)?))
}

fn names_in(record: &SharedRecord) -> BTreeSet<String> {
    String::from_utf8_lossy(&record.value)
        .lines()
        .map(str::to_owned)
        .collect()
}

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

/// The operation that gives the node `name` this setting. `None` if it has it already.
pub fn set_keeps_data(reader: &Reader, name: &str, keeps_data: bool) -> Result<Option<Op>, KvError> {
    let record = reader.shared_record(NODES_WITHOUT_DATA)?;
    let mut names = names_in(&record);
    if names.contains(name) != keeps_data {
        return Ok(None);
    }
    let nodes = reader.nodes()?;
    names.retain(|known| known != name && nodes.iter().any(|node| node.name == *known));
    names.extend((!keeps_data).then(|| name.to_owned()));
    let value = Vec::from_iter(names).join("\n");
    Ok(Some(record.successor(value).into_op(NODES_WITHOUT_DATA)))
}

//! Addresses of other nodes that an administrator has set in this node's store.
//!
//! Nodes find each other by the addresses in the replicated metadata, which only a leader can change. If all
//! nodes have new addresses, for example in a new network, they cannot elect a leader. So an administrator
//! can set addresses in each store, with `bramble node address`.
//!
//! Such an override names the address that it replaces, and applies only while the replicated metadata still
//! has that one. So once a leader has recorded a new address, an old override cannot hide it.

use std::collections::BTreeMap;

use raftstore::meta::NodeId;
use raftstore::raft::Member;
use serde::{Deserialize, Serialize};

use super::files;
use super::layout::Layout;

/// The address of another node, as an administrator has set it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAddress {
    /// The node's name.
    pub name: String,
    /// Its new address.
    pub listen: String,
    /// The address that this one replaces.
    pub instead_of: String,
}

/// The addresses in the store; none if the file is missing or damaged.
#[must_use]
pub fn load(layout: &Layout) -> Vec<SetAddress> {
    let bytes = files::read(&**layout.disk(), &layout.addresses()).ok();
    let set = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    set.unwrap_or_default()
}

/// `members` with those addresses of `set` that still apply.
#[must_use]
pub fn apply(set: &[SetAddress], members: &BTreeMap<NodeId, Member>) -> BTreeMap<NodeId, Member> {
    let mut members = members.clone();
    for member in members.values_mut() {
        let replaces = |set: &&SetAddress| set.name == member.name && set.instead_of == member.listen;
        if let Some(set) = set.iter().find(replaces) {
            member.listen = set.listen.clone();
        }
    }
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_counts_until_the_replicated_one_changes() {
        let member = |listen: &str| {
            let (name, listen) = ("pi-2".to_owned(), listen.to_owned());
            BTreeMap::from([(2, Member { name, listen })])
        };
        let set = [SetAddress {
            name: "pi-2".into(),
            listen: "192.0.2.22:7400".into(),
            instead_of: "192.0.2.2:7400".into(),
        }];
        assert_eq!(apply(&set, &member("192.0.2.2:7400")), member("192.0.2.22:7400"));
        for later in ["192.0.2.22:7400", "192.0.2.99:7400"] {
            assert_eq!(apply(&set, &member(later)), member(later));
        }
    }
}

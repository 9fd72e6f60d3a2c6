//! The leader's checks and forecasts for the changes that move file data: a join, a removal, and `--data`,
//! which sets whether a node keeps chunks (pieces of file data) at all.
//!
//! Each check builds a [`ClusterPlan`] of the present nodes with their free space, derives the plan after the
//! change, and compares the two. The handlers in `cluster.rs` and `join.rs` call these checks before they
//! commit anything. Methods that end in `_as_leader` run only on the leader. The rules are:
//!
//! - `--data none` needs two other nodes that keep data and run.
//! - A removal must leave two nodes with data, running or not. It may leave one if that is the only node
//!   left, or if it is forced.
//! - A change must not leave more data without space for its copies than before. A shortage that exists
//!   already refuses nothing. This is not checked for a removal that is forced, whose node is dead, or whose
//!   copying has begun.
//! - A joining node needs space for its own share of the data.
//!
//! If a device with data has not reported its size, the space is unknown, and the checks of space pass.

use bramble_base::human::human_bytes;
use bramble_chunk::roles::{self, DATA_NODES_MIN};
use bramble_proto::{ForecastRequest, ForecastResponse, NodeChange, SetNodeDataRequest, SetNodeDataResponse};
use raftstore::meta::NodeInfo;

use super::{ClusterService, find_node};
use crate::client::wire::WireError;
use crate::forecast::{ClusterPlan, PlannedNode};

impl ClusterService {
    /// The cluster as it is now. Nodes that are being removed are left out, except the one named `subject`.
    fn plan(&self, subject: &str) -> Result<ClusterPlan, WireError> {
        Ok(ClusterPlan::present(
            &self.meta.reader(),
            self.leadership.liveness(),
            subject,
        )?)
    }

    /// Decides whether the joining node `name` will keep data. `wish` is its option `--data`. Without that,
    /// it has the setting of the node that it replaces, and a node with a new name keeps data.
    ///
    /// # Errors
    /// If it wishes to keep no data, but the cluster needs it to.
    pub(super) fn decide_keeps_data(&self, name: &str, wish: Option<bool>) -> Result<bool, WireError> {
        let now = self.plan(name)?;
        let inherited = now.node(name).is_none_or(|old| old.keeps_data);
        if inherited && wish == Some(false) {
            self.check_may_keep_no_data(&now, name)?;
        }
        Ok(wish.unwrap_or(inherited))
    }

    /// Refuses a joining node whose device, with `free_bytes` for chunks, is too small for its share of the
    /// data.
    pub(super) fn check_newcomer(
        &self,
        name: &str,
        keeps_data: bool,
        free_bytes: u64,
    ) -> Result<(), WireError> {
        match self
            .plan(name)?
            .newcomer_shortfall_bytes(newcomer(name, keeps_data, free_bytes))
        {
            0 => Ok(()),
            lacking_bytes => Err(WireError::Refused(format!(
                "{name} cannot join: its device has room for {}, and its share of the data would be {}: use a larger device, \
                 free space on this one, or delete files first. Beside two nodes with data, it can join with --data none",
                human_bytes(free_bytes),
                human_bytes(free_bytes + lacking_bytes)
            ))),
        }
    }

    /// Checks that the cluster can do without the node `name` as a keeper of data.
    fn check_may_keep_no_data(&self, now: &ClusterPlan, name: &str) -> Result<(), WireError> {
        // This fails in a cluster whose upgrade is unfinished. `None` only leaves the names of the old nodes
        // out of the error.
        crate::minimum_level::check(&self.meta.reader(), None)?;

        let rest = now.without(name);
        if rest.data_nodes().filter(|node| node.is_live).count() < DATA_NODES_MIN {
            return Err(WireError::Refused(format!(
                "{name} must keep data: --data none needs two other nodes that keep data and run. Add or start them first"
            )));
        }
        check_free_space(now, &rest)
            .map_err(|why| WireError::Refused(format!("{name} must keep data: {why}")))
    }

    /// Checks that the remaining nodes can keep the data without `node`. A removal checks twice, the second
    /// time under `change_lock`. `force` is the option of `bramble node rm`.
    pub(super) fn check_removal(&self, node: &NodeInfo, force: bool) -> Result<(), WireError> {
        let now = self.plan(&node.name)?;
        let rest = now.without(&node.name);
        let refused = |why: String| WireError::Refused(format!("node {} was not removed: {why}", node.name));
        let Some(removed) = now.node(&node.name).filter(|node| node.keeps_data) else {
            return Ok(());
        };

        if rest.lacks_data_nodes() && (!force || rest.data_nodes().count() == 0) {
            return Err(refused(
                "two nodes must keep data. First add a node, or use `bramble node set NODE --data all`. A new machine that \
                 joins with the name of a dead one replaces it"
                    .into(),
            ));
        }

        // A refusal would save no space if the node is dead: after an hour of silence, the leader gives its
        // chunks to the others even if it stays a member. A node that is marked as leaving has passed this
        // check. Its chunks are being copied already, and the plan would count them twice.
        if force || !removed.is_live || node.leaving {
            return Ok(());
        }
        check_free_space(&now, &rest).map_err(|why| refused(why.to_string()))
    }

    /// Describes for the administrator what the requested change would do. Changes nothing.
    pub(super) async fn forecast_as_leader(
        &self,
        request: &ForecastRequest,
    ) -> Result<ForecastResponse, WireError> {
        let nodes = self.catch_up().await?;
        let name = match request.change() {
            NodeChange::Join => &request.node,
            NodeChange::Remove | NodeChange::SetData => &find_node(&nodes, &request.node)?.name,
        };

        let now = self.plan(name)?;
        let after = match (request.change(), now.node(name).cloned()) {
            (NodeChange::Join, _) => now.with(newcomer(
                name,
                self.decide_keeps_data(name, request.keeps_data)?,
                request.free_bytes,
            )),
            (NodeChange::SetData, Some(node)) => now.with(PlannedNode {
                keeps_data: request.keeps_data(),
                ..node
            }),
            _ => now.without(name),
        };

        // With three nodes, each has a copy of everything, so a small third device limits the whole cluster.
        // That node is better off as a witness, which votes but keeps no data. `small_third` finds it: its
        // device is less than half as large as each of the other two.
        let is_small = after.small_third().is_some_and(|small| small.name == *name);
        Ok(ForecastResponse {
            message: now.forecast(&after),
            proposes_witness: is_small && self.check_may_keep_no_data(&now, name).is_ok(),
        })
    }

    /// Checks and commits `bramble node set` with `--data`. The chunks move later, in the background.
    pub(super) async fn set_data_as_leader(
        &self,
        request: &SetNodeDataRequest,
    ) -> Result<SetNodeDataResponse, WireError> {
        let _changing = self.change_lock.lock().await;
        let nodes = self.catch_up_and_check_ready().await?;
        let name = &find_node(&nodes, &request.node)?.name;
        let now = self.plan(name)?;

        let message = match now
            .node(name)
            .filter(|node| node.keeps_data != request.keeps_data)
        {
            None => {
                return Ok(SetNodeDataResponse {
                    message: format!("nothing has changed for node {name}"),
                });
            }
            Some(node) if request.keeps_data => {
                let after = now.with(PlannedNode {
                    keeps_data: true,
                    ..node.clone()
                });
                check_free_space(&now, &after)
                    .map_err(|why| WireError::Refused(format!("{name} cannot keep data: {why}")))?;
                format!("node {name} keeps data, and copies its share of the chunks")
            }
            Some(_) => {
                self.check_may_keep_no_data(&now, name)?;
                format!("node {name} keeps no data. It drops each chunk once the other nodes have it")
            }
        };

        self.record_keeps_data(name, request.keeps_data).await?;
        Ok(SetNodeDataResponse { message })
    }

    /// Commits whether the node `name` keeps data, unless the replicated state says so already. The setting
    /// belongs to the name, because a rejoin or a replacement changes the id.
    pub(super) async fn record_keeps_data(&self, name: &str, keeps_data: bool) -> Result<(), WireError> {
        if let Some(op) = roles::set_keeps_data(&self.meta.reader(), name, keeps_data)? {
            let answer = self.leadership.try_propose_system(op).await?;
            answer.map_err(|error| WireError::NotNow(error.to_string()))?;
            tracing::info!(name, keeps_data, "the role of a node has changed");
        }
        Ok(())
    }
}

/// A joining node as part of a plan. In a request, a `free_bytes` of 0 means that the space is unknown. A
/// device without any space reports 1.
fn newcomer(name: &str, keeps_data: bool, free_bytes: u64) -> PlannedNode {
    PlannedNode {
        name: name.to_owned(),
        keeps_data,
        is_live: true,
        chunk_space_bytes: (free_bytes > 0).then_some(free_bytes),
    }
}

/// After a change, some data would find no space for all its copies.
#[derive(Debug, thiserror::Error)]
#[error(
    "the devices would lack space for {} of the data. First delete that much, or add a node",
    human_bytes(self.missing_bytes)
)]
struct SpaceShortage {
    missing_bytes: u64,
}

/// Refuses a change that leaves more data without free space than before.
fn check_free_space(now: &ClusterPlan, after: &ClusterPlan) -> Result<(), SpaceShortage> {
    if after.missing_bytes() <= now.missing_bytes() {
        return Ok(());
    }
    Err(SpaceShortage {
        missing_bytes: after.missing_bytes(),
    })
}

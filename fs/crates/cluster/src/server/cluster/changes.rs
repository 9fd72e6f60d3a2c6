//! Forecasts and checks the changes that move data: joins, removals, and the setting `--data`.

use bramble_base::human::human_bytes;
use bramble_chunk::roles::{self, DATA_NODES_MIN};
use bramble_proto::{ForecastRequest, ForecastResponse, NodeChange, SetNodeDataRequest, SetNodeDataResponse};
use raftstore::meta::NodeInfo;

use super::{ClusterService, find_node};
use crate::client::wire::WireError;
use crate::forecast::{ClusterPlan, PlannedNode};

impl ClusterService {
    fn plan(&self, subject: &str) -> Result<ClusterPlan, WireError> {
        Ok(ClusterPlan::present(
            &self.meta.reader(),
            self.leadership.liveness(),
            subject,
        )?)
    }

    /// Whether a joining node keeps data. Without a wish, it has the setting of the node that it replaces.
    pub(super) fn joins_with_data(&self, name: &str, wish: Option<bool>) -> Result<bool, WireError> {
        let now = self.plan(name)?;
        let inherited = now.node(name).is_none_or(|old| old.keeps_data);
        if inherited && wish == Some(false) {
            self.check_gives_data_up(&now, name)?;
        }
        Ok(wish.unwrap_or(inherited))
    }

    pub(super) fn check_newcomer(
        &self,
        name: &str,
        keeps_data: bool,
        free_bytes: u64,
    ) -> Result<(), WireError> {
        match self
            .plan(name)?
            .lacking_bytes(newcomer(name, keeps_data, free_bytes))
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

    fn check_gives_data_up(&self, now: &ClusterPlan, name: &str) -> Result<(), WireError> {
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
        // A dead node's chunks move anyway, and those of a leaving one are counted twice by now.
        if force || !removed.is_live || node.leaving {
            return Ok(());
        }
        check_free_space(&now, &rest).map_err(refused)
    }

    pub(super) async fn forecast_here(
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
                self.joins_with_data(name, request.keeps_data)?,
                request.free_bytes,
            )),
            (NodeChange::SetData, Some(node)) => now.with(PlannedNode {
                keeps_data: request.keeps_data(),
                ..node
            }),
            _ => now.without(name),
        };
        let is_small = after.small_third().is_some_and(|small| small.name == *name);
        Ok(ForecastResponse {
            message: now.forecast(&after),
            proposes_witness: is_small && self.check_gives_data_up(&now, name).is_ok(),
        })
    }

    pub(super) async fn set_data_here(
        &self,
        request: &SetNodeDataRequest,
    ) -> Result<SetNodeDataResponse, WireError> {
        let _naming = self.naming.lock().await;
        let nodes = self.observed_nodes().await?;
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
                self.check_gives_data_up(&now, name)?;
                format!("node {name} keeps no data. It drops each chunk once the other nodes have it")
            }
        };
        self.record_keeps_data(name, request.keeps_data).await?;
        Ok(SetNodeDataResponse { message })
    }

    pub(super) async fn record_keeps_data(&self, name: &str, keeps_data: bool) -> Result<(), WireError> {
        if let Some(op) = roles::set_keeps_data(&self.meta.reader(), name, keeps_data)? {
            let answer = self.leadership.answer_to_system(op).await?;
            answer.map_err(|error| WireError::NotNow(error.to_string()))?;
            tracing::info!(name, keeps_data, "the role of a node has changed");
        }
        Ok(())
    }
}

/// `free_bytes` is 0 if the node has not reported it.
fn newcomer(name: &str, keeps_data: bool, free_bytes: u64) -> PlannedNode {
    PlannedNode {
        name: name.to_owned(),
        keeps_data,
        is_live: true,
        free_bytes: Some(free_bytes).filter(|bytes| *bytes > 0),
    }
}

/// Refuses a change that leaves more data without free space than before.
fn check_free_space(now: &ClusterPlan, after: &ClusterPlan) -> Result<(), String> {
    if after.missing_bytes() <= now.missing_bytes() {
        return Ok(());
    }
    Err(format!(
        "the devices would lack space for {} of the data. First delete that much, or add a node",
        human_bytes(after.missing_bytes())
    ))
}

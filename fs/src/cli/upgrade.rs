//! `bramble upgrade`: starts the installed binary on all nodes, one after the other.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bramble_cluster::client::calls::CallError;
use bramble_cluster::client::peers::{Lane, Peers};
use bramble_cluster::minimum_level::UPDATE_STEPS;
use bramble_proto::{StartNewProgramRequest, StartNewProgramResponse};
use bramble_status::Status;
use raftstore::meta::LEVEL_MIN;

use crate::bootstrap::settle::{ClusterProgress, cluster_progress};
use crate::command::runtime::Runtime;
use crate::command::{CommandResult, admin};
use crate::command::{Explain as _, all_nodes};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A node answers a request within this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// A new daemon must answer within this time. It may have to read much from a slow device.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the cluster may need until it is complete.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(600);
/// How many checks in a row must find the cluster complete.
const COMPLETE_CHECKS_MIN: u32 = 4;

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Member {
    name: String,
    listen: String,
}

pub(super) fn upgrade(store: &Path) -> CommandResult {
    let runtime = Runtime::new()?;
    let peers = all_nodes::connect(store)?;
    check_minimum_level(store)?;
    let complete = |limit| runtime.block_on(wait_complete(store, limit));
    let status = complete(CHECK_INTERVAL * COMPLETE_CHECKS_MIN * 2)
        .explain("an upgrade needs a cluster without problems")?;
    let mut started = 0;
    for member in order(&status) {
        let name = &member.name;
        let begun = runtime
            .block_on(start_new_binary(&peers, &member))
            .map_err(|why| anyhow!("{name}: {why}. {started} nodes run a new program now"))?;
        let Some(version) = begun else {
            println!("{name} already runs the installed program");
            continue;
        };
        started += 1;
        println!("{name} runs the new program ({version}); its programs had to wait for a moment");
        complete(COMPLETE_TIMEOUT).map_err(|why| anyhow!(
                "the cluster is not complete since {name} runs the new program: {why}. No other node was changed. {}",
                way_back(name)
            ))?;
    }
    match started {
        0 => println!("nothing was changed: install the new package on each machine first"),
        _ => println!("done: the cluster is complete"),
    }
    Ok(())
}

/// Below the minimum level, the first new daemon would wait for the others, and its applications would hang.
fn check_minimum_level(store: &Path) -> Result<()> {
    let status = admin::parsed_status(store)?;
    let why = match status.cluster.feature_level {
        Some(LEVEL_MIN..) => return Ok(()),
        Some(_) => format!("the cluster has a feature level below {LEVEL_MIN}"),
        // The next check refuses such a cluster.
        None if !status.cluster.quorum => return Ok(()),
        None => format!(
            "the daemon of version {} does not tell its feature level",
            status.version
        ),
    };
    bail!(
        "{why}. Nothing was changed. Only a cluster of the previous release can be updated node by node. For an older \
         one, stop the programs that use its files, and run `sync` on the mount point of each node. Then {UPDATE_STEPS}"
    )
}

fn way_back(name: &str) -> String {
    format!(
        "`journalctl -u bramble` on {name} says more. To go back, install the old package there, and run `systemctl \
         restart bramble`"
    )
}

/// All nodes: the leader next to last, because its end makes the others elect another one, and this node last.
fn order(status: &Status) -> Vec<Member> {
    let mut nodes: Vec<_> = status.cluster.nodes.iter().collect();
    let leads = |name: &String| status.cluster.leader.as_ref() == Some(name);
    nodes.sort_by_key(|node| (node.id == status.node.id, leads(&node.name), node.id));
    let member = |node: &bramble_status::MemberStatus| Member {
        name: node.name.clone(),
        listen: node.listen.clone(),
    };
    nodes.into_iter().map(member).collect()
}

/// Waits until nothing is left to do in the cluster.
async fn wait_complete(store: &Path, limit: Duration) -> Result<Status> {
    let mut checks = 0;
    let mut why = String::from("it does not answer");
    let waiting = async {
        loop {
            match admin::status_within(store).await {
                Ok(status) => match cluster_progress(&status) {
                    ClusterProgress::Clean if checks >= COMPLETE_CHECKS_MIN => return status,
                    ClusterProgress::Clean => checks += 1,
                    other => (checks, why) = (0, describe(other)),
                },
                Err(error) => (checks, why) = (0, error.to_string()),
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    let waited = tokio::time::timeout(limit, waiting).await;
    waited.map_err(|_| anyhow!(why))
}

fn describe(progress: ClusterProgress) -> String {
    match progress {
        ClusterProgress::Clean => "it was complete only for a moment".into(),
        ClusterProgress::Busy(why) | ClusterProgress::Warning(why, _) => why,
        ClusterProgress::Unreachable(names) => format!("{} cannot be reached", names.join(", ")),
    }
}

/// Makes a node start the installed binary, and waits until that answers. Returns its version, or `None` if it ran
/// already.
async fn start_new_binary(peers: &Peers, member: &Member) -> Result<Option<String>> {
    if !ask(peers, member).await?.starts {
        return Ok(None);
    }
    let starting = async {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            // The old daemon says that it ends, and the new one that it is the installed binary.
            match ask(peers, member).await {
                Ok(answer) if !answer.starts => return answer.version,
                _ => peers.renew(&member.listen, Lane::Urgent),
            }
        }
    };
    let started = tokio::time::timeout(START_TIMEOUT, starting).await;
    started.map(Some).map_err(|_| {
        anyhow!(
            "the new program does not answer. No other node was changed. {}",
            way_back(&member.name)
        )
    })
}

/// Asks a node to start the installed binary.
async fn ask(peers: &Peers, member: &Member) -> Result<StartNewProgramResponse, CallError> {
    peers
        .call(&member.listen, ANSWER_TIMEOUT, StartNewProgramRequest {})
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use bramble_status::MemberStatus;

    #[test]
    fn the_leader_comes_late_and_this_node_last() {
        let node = |id: u64| MemberStatus {
            id,
            name: format!("pi-{id}"),
            ..MemberStatus::default()
        };
        let mut status = Status::default();
        status.node.id = 2;
        status.cluster.leader = Some("pi-1".into());
        status.cluster.nodes = (1..=4).map(node).collect();
        let names: Vec<_> = order(&status).into_iter().map(|member| member.name).collect();
        assert_eq!(names, ["pi-3", "pi-4", "pi-1", "pi-2"]);
    }
}

//! `bramble upgrade`: makes all nodes run the newly installed binary, one after the other.
//!
//! The administrator has installed the new package on each machine, while the old daemons still run. The
//! command asks each daemon in turn to restart into the installed binary. The new daemon continues the mount,
//! so applications only notice a pause.
//!
//! A restart takes a node's vote and its copies away for a moment, and a new binary can be faulty. So:
//!
//! - Only one node restarts at a time.
//! - The cluster must be *complete* before the first restart and after each one: all nodes answer, and the
//!   cluster has no warning and no work left to do.
//! - The command stops at the first node that does not come back well, and says how to go back.
//!
//! The command keeps no state. A node that runs the installed binary already says so, and is skipped. So the
//! administrator can repeat the command.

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
const START_TIMEOUT: Duration = Duration::from_mins(5);
/// How long the cluster may need after a node's restart until it is complete again.
const COMPLETE_TIMEOUT: Duration = Duration::from_mins(10);
/// A check that finds the cluster complete counts only if so many directly before it have found the same.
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
    // Before the first restart, the limit leaves just enough time for the checks: the command does not wait
    // for a problem to go away.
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

/// Fails unless the cluster's feature level is at least the minimum level of this binary, the oldest that it
/// can work beside. In an older cluster, the first new daemon would mount nothing until the others are
/// updated too, and its applications would hang.
fn check_minimum_level(store: &Path) -> Result<()> {
    let status = admin::parsed_status(store)?;
    let why = match status.cluster.feature_level {
        Some(LEVEL_MIN..) => return Ok(()),
        Some(_) => format!("the cluster has a feature level below {LEVEL_MIN}"),
        // The level is unknown without a majority. The check for a complete cluster refuses that, with a
        // better message.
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

/// The advice for a node whose new daemon does not work.
fn way_back(name: &str) -> String {
    format!(
        "`journalctl -u bramble` on {name} says more. To go back, install the old package there, and run `systemctl \
         restart bramble`"
    )
}

/// All nodes in the order of their restarts. The leader comes late, because its restart causes an election.
/// This node comes last, because the command watches the cluster through its daemon.
fn order(status: &Status) -> Vec<Member> {
    let mut nodes: Vec<_> = status.cluster.nodes.iter().collect();
    let leads = |name: &String| status.cluster.leader.as_ref() == Some(name);
    // `false` sorts before `true`.
    nodes.sort_by_key(|node| (node.id == status.node.id, leads(&node.name), node.id));
    let member = |node: &bramble_status::MemberStatus| Member {
        name: node.name.clone(),
        listen: node.listen.clone(),
    };
    nodes.into_iter().map(member).collect()
}

/// Waits until the cluster is complete in several checks in a row. After `limit`, fails with the last reason
/// why it was not.
async fn wait_complete(store: &Path, limit: Duration) -> Result<Status> {
    let mut checks = 0;
    let mut why = String::from("it does not answer");
    let waiting = async {
        loop {
            match admin::status_within(store).await {
                Ok(status) => match cluster_progress(&status) {
                    ClusterProgress::Clean if checks >= COMPLETE_CHECKS_MIN => return status,
                    ClusterProgress::Clean => checks += 1,
                    other => {
                        checks = 0;
                        why = describe(other);
                    }
                },
                Err(error) => {
                    checks = 0;
                    why = error.to_string();
                }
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
            // The same request serves as the probe. The old daemon answers `starts` until it has ended. The
            // new one does not, because it is the installed binary. Each attempt gets a new connection,
            // because one to the old daemon may hang.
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

/// Asks a node to start the installed binary. `starts` in the answer is false if the node runs it already.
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

//! Waits until the cluster has absorbed a new node, and prints the progress.
//!
//! A node is healthy long before the cluster is as safe as it will be: the node still has to receive its
//! chunks (pieces of file data), and the leader may have to change who votes. `bramble bootstrap` should
//! report success only after that. So `wait` polls the local daemon's status each second, and
//! `cluster_progress` reduces each status to one verdict. `bramble upgrade` uses that verdict, too.
//!
//! One status proves little, because the work comes in steps with pauses between them. So a verdict ends the
//! wait only after it has stayed the same for several checks. Work in progress never ends it.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use bramble_cluster::leader::membership::voters_wanted;
use bramble_status::Status;

use crate::command::admin;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How many checks in a row must find nothing to do. A new node gets its chunks in several steps, and seems
/// complete between them.
const CLEAN_CHECKS_MIN: u32 = 5;
/// How many checks in a row must find a node unreachable before the command gives up waiting for it. The node
/// may just be starting.
const UNREACHABLE_CHECKS_MIN: u32 = 15;
/// How many checks in a row must find only a warning. Some warnings stay until the daemon restarts.
const WARNING_CHECKS_MIN: u32 = 30;
/// Limit for `wait_for_votes`. If a node gets its vote later, the daemons correct its machine's role in
/// Swarm.
const VOTE_CHECKS_MAX: u32 = 30;

/// What the cluster still has to do.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClusterProgress {
    /// Nothing.
    Clean,
    /// It is still working. Describes on what.
    Busy(String),
    /// No known work, but the status has this warning, which may pass. Also has the names of unreachable
    /// nodes.
    Warning(String, Vec<String>),
    /// Nothing, except that these nodes cannot be reached.
    Unreachable(Vec<String>),
}

/// Judges one status. The first unfinished thing decides: the quorum, this node's join, its chunks, the
/// chunks of the other nodes, and then the votes.
pub(crate) fn cluster_progress(status: &Status) -> ClusterProgress {
    let cluster = &status.cluster;
    if let Some(why) = &cluster.waiting_for {
        return ClusterProgress::Busy(format!("no quorum: {why}"));
    }
    let Some(own) = cluster.nodes.iter().find(|node| node.id == status.node.id) else {
        return ClusterProgress::Busy("this node does not know the other nodes yet".into());
    };
    if own.role == "joining" {
        return ClusterProgress::Busy("this node is joining the cluster".into());
    }

    let copying = || {
        cluster
            .nodes
            .iter()
            .filter(|node| node.reachable && !node.chunks_complete)
    };
    if status.chunks.pending > 0 || copying().any(|node| node.id == status.node.id) {
        return ClusterProgress::Busy(match status.chunks.pending {
            0 => "copying: looking for missing chunks".into(),
            _ => format!("copying: {}", status.chunks.progress()),
        });
    }

    let others: Vec<String> = copying()
        .filter(|node| node.id != status.node.id)
        .map(|node| match node.chunks_missing {
            0 => node.name.clone(),
            missing => format!("{} ({missing} missing)", node.name),
        })
        .collect();
    if !others.is_empty() {
        return ClusterProgress::Busy(format!("copying to {}", others.join(", ")));
    }

    let silent: Vec<String> = cluster
        .nodes
        .iter()
        .filter(|node| !node.reachable)
        .map(|node| node.name.clone())
        .collect();
    if let Some(wanted) = awaited_voters(status) {
        return ClusterProgress::Busy(format!("{} nodes vote, and {wanted} should", status.raft.voters));
    }
    if let Some(warning) = status.warnings.first() {
        return ClusterProgress::Warning(warning.clone(), silent);
    }
    if silent.is_empty() {
        ClusterProgress::Clean
    } else {
        ClusterProgress::Unreachable(silent)
    }
}

/// The number of voters that the cluster should have, if it has another number now. `None` while a node is
/// unreachable, because the change may then never come.
fn awaited_voters(status: &Status) -> Option<u64> {
    let nodes = &status.cluster.nodes;
    let data_nodes = nodes.iter().filter(|node| !node.without_data).count();
    let wanted = voters_wanted(nodes.len(), data_nodes) as u64;
    (nodes.iter().all(|node| node.reachable) && status.raft.voters != wanted).then_some(wanted)
}

/// Waits for a limited time until the right number of nodes vote. A new node gets its vote a moment after it
/// has become healthy.
pub(super) fn wait_for_votes(store: &Path) -> Result<()> {
    for _ in 0..VOTE_CHECKS_MAX {
        if awaited_voters(&admin::parsed_status(store)?).is_none() {
            break;
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
    Ok(())
}

/// Waits while the cluster is working, without a time limit. Returns the names of nodes that cannot be reached.
pub(super) fn wait(store: &Path, say: &dyn Fn(&str)) -> Result<Vec<String>> {
    let mut last_message = String::new();
    let mut equal_checks = 0;
    let mut last = None;
    let mut chunks = 0;

    let silent = loop {
        let status = admin::parsed_status(store)?;
        let progress = cluster_progress(&status);
        equal_checks = if last.as_ref() == Some(&progress) {
            equal_checks + 1
        } else {
            0
        };

        match &progress {
            ClusterProgress::Busy(what) | ClusterProgress::Warning(what, _) if *what != last_message => {
                say(what);
                last_message.clone_from(what);
            }
            ClusterProgress::Busy(_) => {}
            ClusterProgress::Warning(_, silent) if equal_checks >= WARNING_CHECKS_MIN => {
                break silent.clone();
            }
            ClusterProgress::Clean if equal_checks >= CLEAN_CHECKS_MIN => break Vec::new(),
            ClusterProgress::Unreachable(silent) if equal_checks >= UNREACHABLE_CHECKS_MIN => {
                break silent.clone();
            }
            ClusterProgress::Clean | ClusterProgress::Warning(..) | ClusterProgress::Unreachable(_) => {}
        }

        last = Some(progress);
        chunks = status.chunks.count;
        std::thread::sleep(CHECK_INTERVAL);
    };

    say(&format!("this node has all its chunks: {chunks}"));
    Ok(silent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bramble_status::MemberStatus;

    fn status() -> Status {
        let node = |id: u64| MemberStatus {
            id,
            name: format!("pi-{id}"),
            role: "voter".into(),
            reachable: true,
            chunks_complete: true,
            ..MemberStatus::default()
        };
        let mut status = Status::default();
        status.node.id = 3;
        status.cluster.nodes = (1..=3).map(node).collect();
        status.raft.voters = 3;
        status
    }

    fn busy(change: fn(&mut Status)) -> String {
        let mut status = status();
        change(&mut status);
        match cluster_progress(&status) {
            ClusterProgress::Busy(what) => what,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_cluster_is_clean_when_nothing_is_left_to_do() {
        assert_eq!(cluster_progress(&status()), ClusterProgress::Clean);
        assert!(busy(|s| s.cluster.waiting_for = Some("alone".into())).contains("alone"));
        assert!(busy(|s| s.cluster.nodes[2].role = "joining".into()).contains("is joining"));
        assert!(busy(|s| s.cluster.nodes.clear()).contains("does not know"));
        assert!(busy(|s| s.raft.voters = 2).contains("3 should"));
    }

    #[test]
    fn a_warning_is_no_work_in_progress() {
        let mut status = status();
        status.warnings.push("the metadata was rebuilt".into());
        let warning = ClusterProgress::Warning("the metadata was rebuilt".into(), Vec::new());
        assert_eq!(cluster_progress(&status), warning);
    }

    #[test]
    fn it_says_what_is_copied_where() {
        let here = busy(|s| {
            s.cluster.nodes[2].chunks_complete = false;
            (s.chunks.count, s.chunks.pending) = (7, 5);
        });
        assert_eq!(here, "copying: 58 % done, 5 chunks left");
        let with_rate = busy(|s| {
            (s.chunks.count, s.chunks.pending) = (7, 5);
            (s.chunks.repair_bytes_per_s, s.chunks.repair_left_s) = (3 << 20, Some(121));
        });
        assert_eq!(with_rate, "copying: 58 % done, 3.0 MiB/s, about 2 minutes left");
        let there = busy(|s| {
            s.cluster.nodes[0].chunks_complete = false;
            s.cluster.nodes[0].chunks_missing = 4;
        });
        assert_eq!(there, "copying to pi-1 (4 missing)");
    }

    #[test]
    fn a_node_that_is_away_is_named() {
        let mut status = status();
        status.cluster.nodes[1].reachable = false;
        status.cluster.nodes[1].chunks_complete = false;
        assert_eq!(
            cluster_progress(&status),
            ClusterProgress::Unreachable(vec!["pi-2".into()])
        );
    }
}

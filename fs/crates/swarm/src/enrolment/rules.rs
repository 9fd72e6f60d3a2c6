//! Decides the next step that brings this machine into the cluster's Swarm. This file does no I/O: the loop
//! in `enroll.rs` calls [`next_step`], carries the step out, and calls it again.
//!
//! The inputs are the state of the local Docker, the id of the Swarm that is recorded in the filesystem, and
//! a report from the daemon of each node. The cluster's Swarm is the recorded one. Without a record, it is
//! the only one that a machine of the cluster manages, and the next step records it.
//!
//! Invariants:
//!
//! - A Swarm is created only if none is recorded, and each node reports that its machine is in none. A
//!   machine that does not answer may have created one.
//! - No step takes a machine out of a foreign Swarm. The command refuses, and the administrator decides.
//! - A machine is removed from the Swarm only if it has this machine's host name, so that this one replaces
//!   it, and if it is down. For a manager, a majority of the other managers must be reachable too.

use std::collections::BTreeSet;

use crate::docker::{JoinTokens, OwnSwarm, SwarmNode, SwarmState};
use crate::enrolment::managers::{MANAGERS_MAX, MANAGERS_MIN};

/// What the daemon of one node reports about Swarm on its machine. This node's own report is among them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSwarmReport {
    /// The node's name in the cluster.
    pub node: String,
    /// Whether the node is a voter of the cluster.
    pub votes: bool,
    /// The report, or why there is none.
    pub report: Result<SwarmReport, NoReport>,
}

/// Why a node's daemon has given no report. The text comes from the connection to it, whose types of errors
/// this crate does not know.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NoReport(pub String);

/// A machine's state in Swarm, and what the machine knows about the Swarm.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SwarmReport {
    /// Whether Docker is installed and answers.
    pub has_docker: bool,
    pub state: SwarmState,
    /// What is wrong; empty if nothing is.
    pub trouble: String,
    /// The id of the Swarm, if the machine manages it.
    pub swarm_id: Option<String>,
    /// IP:PORT of the Swarm's managers.
    pub managers: Vec<String>,
    /// All nodes; only a manager knows them.
    pub nodes: Vec<SwarmNode>,
    /// The join tokens; only a manager knows them.
    pub tokens: Option<JoinTokens>,
}

impl SwarmReport {
    /// Whether the machine is certainly in no Swarm.
    fn is_out(&self) -> bool {
        self.state == SwarmState::Inactive && self.trouble.is_empty()
    }
}

/// The result: this machine is in the cluster's Swarm, which has so many managers and nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Enrolled {
    pub swarm_id: String,
    /// Whether this machine is a manager.
    pub is_manager: bool,
    pub managers: usize,
    pub nodes: usize,
}

/// The next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnrollStep {
    /// Nothing is left to do.
    Done(Enrolled),
    /// Record that this is the cluster's Swarm.
    Record(String),
    /// Create a Swarm.
    Make,
    /// Ask the node `via` to remove a dead machine that has this machine's name.
    Remove {
        /// A node whose machine manages the Swarm.
        via: String,
        /// The dead machine.
        dead: SwarmNode,
    },
    Join {
        /// As a manager, or else as a worker.
        as_manager: bool,
        /// IP:PORT of the managers.
        managers: Vec<String>,
        token: String,
    },
    /// Check again in a moment; why.
    Wait(String),
    /// Give up. The text says why, and what to do.
    Refuse(String),
}

/// Returns the next step for the node `name`. It depends on what Docker reports here, on the recorded Swarm,
/// and on the reports of all nodes.
#[must_use]
pub fn next_step(
    name: &str,
    own: &OwnSwarm,
    recorded: Option<&str>,
    views: &[NodeSwarmReport],
) -> EnrollStep {
    let managed: BTreeSet<&str> = answered(views)
        .filter_map(|(_, report)| report.swarm_id.as_deref())
        .chain(own.swarm_id.as_deref())
        .collect();
    let wanted = match recorded {
        Some(id) => Some(id),
        None if managed.len() > 1 => return EnrollStep::Refuse(two_swarms(views)),
        None => managed.first().copied(),
    };

    match own.state {
        SwarmState::Locked => EnrollStep::Refuse(
            "Swarm on this machine is locked: run `docker swarm unlock` here, then repeat this command"
                .into(),
        ),
        SwarmState::Pending => EnrollStep::Wait("this machine is joining the Swarm".into()),
        SwarmState::Error => EnrollStep::Wait(format!("Swarm on this machine has failed: {}", own.error)),
        SwarmState::Active => step_inside(own, wanted, recorded.is_some(), views),
        SwarmState::Inactive => match wanted {
            Some(id) => step_outside(name, own, id, recorded.is_some(), views),
            None => step_without_swarm(views),
        },
    }
}

/// The reports of the nodes that have answered, each with the node's name.
fn answered(views: &[NodeSwarmReport]) -> impl Iterator<Item = (&str, &SwarmReport)> {
    views
        .iter()
        .filter_map(|view| Some((view.node.as_str(), view.report.as_ref().ok()?)))
}

/// The managers of this Swarm that can list its nodes.
fn managers_of<'a>(
    views: &'a [NodeSwarmReport],
    id: &'a str,
) -> impl Iterator<Item = (&'a str, &'a SwarmReport)> {
    answered(views)
        .filter(move |(_, report)| report.swarm_id.as_deref() == Some(id) && !report.nodes.is_empty())
}

fn two_swarms(views: &[NodeSwarmReport]) -> String {
    let of = answered(views)
        .filter_map(|(node, report)| Some(format!("{node} is in {}", report.swarm_id.as_ref()?)));
    format!(
        "the cluster's machines are in different Swarms ({}): decide which one stays, run `docker swarm leave --force` on \
         the machines of the other, then repeat this command",
        of.collect::<Vec<_>>().join(", ")
    )
}

fn refuse_other_swarm(wanted: &str) -> EnrollStep {
    EnrollStep::Refuse(format!(
        "this machine is in a Swarm that is not the cluster's ({wanted}): if nothing of it is needed any more, run `docker \
         swarm leave --force` here, then repeat this command"
    ))
}

/// Explains why no manager can be asked.
fn no_manager(views: &[NodeSwarmReport], id: &str) -> EnrollStep {
    let problems = views.iter().filter_map(|view| match &view.report {
        Err(why) => Some(format!("{}: {why}", view.node)),
        Ok(report) if !report.trouble.is_empty() => Some(format!("{}: {}", view.node, report.trouble)),
        Ok(_) => None,
    });
    let problems: Vec<String> = problems.collect();
    let problems = if problems.is_empty() {
        "none of the cluster's machines manages it".to_owned()
    } else {
        problems.join("; ")
    };
    EnrollStep::Wait(format!(
        "the cluster's Swarm ({id}) has no manager that can be asked: {problems}. If most of its managers are gone for good, \
         run `docker swarm init --force-new-cluster --advertise-addr ADDRESS` on one that is left, with that machine's own \
         address; if all are, remove .bramble/swarm.json from the filesystem; then repeat this command"
    ))
}

/// The step for a machine that is in a Swarm. `wanted` is the id of the cluster's Swarm, if that is known.
fn step_inside(
    own: &OwnSwarm,
    wanted: Option<&str>,
    is_recorded: bool,
    views: &[NodeSwarmReport],
) -> EnrollStep {
    let Some(wanted) = wanted else {
        return EnrollStep::Wait("this machine is in a Swarm, and none of its managers can be asked".into());
    };
    if own.swarm_id.as_deref().is_some_and(|id| id != wanted) {
        return refuse_other_swarm(wanted);
    }

    // A worker does not know the id of its Swarm. So a manager of the cluster's Swarm must list this machine.
    let Some((via, report)) = managers_of(views, wanted).next() else {
        return no_manager(views, wanted);
    };
    if !report.nodes.iter().any(|node| node.id == own.node_id) {
        return refuse_other_swarm(wanted);
    }

    if !is_recorded {
        return EnrollStep::Record(wanted.to_owned());
    }
    let dead = namesakes(own, report).find(|node| is_gone(node));
    if let Some(dead) = dead {
        return remove(via, report, dead);
    }

    EnrollStep::Done(Enrolled {
        swarm_id: wanted.to_owned(),
        is_manager: own.swarm_id.is_some(),
        managers: report.nodes.iter().filter(|node| node.is_manager).count(),
        nodes: report.nodes.len(),
    })
}

/// The step for a machine that is in no Swarm, while the cluster has the Swarm `wanted`.
fn step_outside(
    name: &str,
    own: &OwnSwarm,
    wanted: &str,
    is_recorded: bool,
    views: &[NodeSwarmReport],
) -> EnrollStep {
    let Some((via, report)) = managers_of(views, wanted).next() else {
        return no_manager(views, wanted);
    };
    if !is_recorded {
        return EnrollStep::Record(wanted.to_owned());
    }

    // A machine with the same host name is the one that this machine replaces. It is removed before this one
    // joins, so that Swarm never counts more dead managers than necessary.
    if let Some(living) = namesakes(own, report).find(|node| !is_gone(node)) {
        return EnrollStep::Wait(format!(
            "the Swarm still takes another machine named {} (at {}) for running: if it is the one that this machine \
             replaces, Swarm gives it up within a minute; else give this machine another host name",
            living.hostname, living.address
        ));
    }
    if let Some(dead) = namesakes(own, report).next() {
        return remove(via, report, dead);
    }

    let Some(tokens) = &report.tokens else {
        return EnrollStep::Wait(format!("{via} gives no join token: {}", report.trouble));
    };
    let managers = report.nodes.iter().filter(|node| node.is_manager).count();
    let as_manager = joins_as_manager(name, managers, views);
    EnrollStep::Join {
        as_manager,
        managers: report.managers.clone(),
        token: if as_manager {
            &tokens.manager
        } else {
            &tokens.worker
        }
        .clone(),
    }
}

/// Whether the node `name` should join as a manager of a Swarm that has `managers` now. A voter does, up to a
/// limit. Another node does only if the managers, with the voters that can still become one, are too few.
fn joins_as_manager(name: &str, managers: usize, views: &[NodeSwarmReport]) -> bool {
    let voters = || views.iter().filter(|view| view.votes);
    if voters().any(|view| view.node == name) {
        return managers < MANAGERS_MAX;
    }
    let reports = voters().filter_map(|view| view.report.as_ref().ok());
    let coming = reports.filter(|report| report.has_docker && report.swarm_id.is_none());
    managers + coming.count() < MANAGERS_MIN
}

/// The step while no Swarm is known: create one, but only if each machine is certainly in none.
fn step_without_swarm(views: &[NodeSwarmReport]) -> EnrollStep {
    for view in views {
        match &view.report {
            Ok(report) if report.is_out() => {}
            Ok(report) if report.state == SwarmState::Active && report.swarm_id.is_none() => {
                return EnrollStep::Refuse(format!(
                    "{} works in a Swarm that none of the cluster's machines manages: make it a manager (`docker node \
                     promote`), or let it leave, then repeat this command",
                    view.node
                ));
            }
            // The machine may be in a Swarm, so a second one must not be created.
            Ok(report) => {
                return EnrollStep::Wait(format!(
                    "whether {} is in a Swarm is not known: {}",
                    view.node, report.trouble
                ));
            }
            Err(why) => {
                return EnrollStep::Wait(format!(
                    "whether {} is in a Swarm is not known, because the node does not answer: {why}. Start it, or remove it from \
                     the cluster with `bramble node rm {0}`",
                    view.node
                ));
            }
        }
    }
    EnrollStep::Make
}

/// Other nodes with this machine's host name.
fn namesakes<'a>(own: &'a OwnSwarm, report: &'a SwarmReport) -> impl Iterator<Item = &'a SwarmNode> {
    report
        .nodes
        .iter()
        .filter(|node| node.hostname == own.hostname && node.id != own.node_id)
}

fn remove(via: &str, report: &SwarmReport, dead: &SwarmNode) -> EnrollStep {
    match may_remove(&report.nodes, dead) {
        Ok(()) => EnrollStep::Remove {
            via: via.to_owned(),
            dead: dead.clone(),
        },
        Err(why) => EnrollStep::Refuse(why.to_string()),
    }
}

/// Whether Swarm lists the machine as down, and the other managers do not reach it as a manager either.
fn is_gone(node: &SwarmNode) -> bool {
    node.is_down && !(node.is_manager && node.is_reachable)
}

/// Why a machine stays in the Swarm. The texts are for the administrator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemovalRefusal {
    #[error("{hostname} ({id}) was not removed from the Swarm: it is running at {address}")]
    Running {
        hostname: String,
        id: String,
        address: String,
    },
    /// The numbers count the other managers.
    #[error(
        "{hostname} ({id}) was not removed from the Swarm: without it {reachable} of {managers} managers would be \
         reachable and {needed} are needed, so the Swarm would stop. Bring the other managers back first"
    )]
    TooFewManagers {
        hostname: String,
        id: String,
        reachable: usize,
        managers: usize,
        needed: usize,
    },
}

/// Checks that the Swarm of `nodes` can do without `node`: it is down, and a majority of the other managers
/// is reachable.
pub fn may_remove(nodes: &[SwarmNode], node: &SwarmNode) -> Result<(), RemovalRefusal> {
    if !is_gone(node) {
        return Err(RemovalRefusal::Running {
            hostname: node.hostname.clone(),
            id: node.id.clone(),
            address: node.address.clone(),
        });
    }
    if !node.is_manager {
        return Ok(());
    }

    let others: Vec<&SwarmNode> = nodes
        .iter()
        .filter(|other| other.is_manager && other.id != node.id)
        .collect();
    let reachable = others
        .iter()
        .filter(|other| other.is_reachable && !other.is_down)
        .count();
    let needed = others.len() / 2 + 1;
    if reachable < needed {
        return Err(RemovalRefusal::TooFewManagers {
            hostname: node.hostname.clone(),
            id: node.id.clone(),
            reachable,
            managers: others.len(),
            needed,
        });
    }
    Ok(())
}

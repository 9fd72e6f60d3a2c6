//! The short output of `status`: one word, what is wrong, what to do about it, and a line for each node.

use std::cmp::Reverse;
use std::fmt::Write as _;

use crate::human::{human_bytes, human_time};
use crate::status::device_space::{NEARLY_FULL_PERCENT, URGENTLY_FULL_PERCENT, used_percent};
use crate::status::document::{MemberStatus, Status};
use crate::status::outlook::FaultTolerance;

/// With fewer nodes, none may fail.
const NODES_MIN: usize = 3;

/// How soon an administrator has to do something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// Nothing needs to be done.
    Ok,
    /// The filesystem works, but a node needs attention.
    Look,
    /// Files cannot be used, or soon cannot.
    Act,
}

impl Urgency {
    /// The first word of `status`.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Look => "LOOK",
            Self::Act => "ACT",
        }
    }

    /// The exit status of `bramble status`.
    #[must_use]
    pub fn exit_status(self) -> u8 {
        self as u8
    }
}

/// Something that an administrator should know.
struct Finding {
    urgency: Urgency,
    /// Whole sentences.
    what: String,
    /// What to do; may be empty.
    advice: String,
}

impl Finding {
    fn new(urgency: Urgency, what: impl Into<String>, advice: impl Into<String>) -> Self {
        let sentence = |text: String| match text.chars().last() {
            None | Some('.' | '?' | '!') => text,
            Some(_) => text + ".",
        };
        Self {
            urgency,
            what: sentence(what.into()),
            advice: sentence(advice.into()),
        }
    }
}

impl Status {
    /// The urgency of the most urgent finding.
    #[must_use]
    pub fn urgency(&self) -> Urgency {
        let findings = self.findings();
        findings.first().map_or(Urgency::Ok, |finding| finding.urgency)
    }

    /// The word for the urgency, and all findings, the most urgent first.
    #[must_use]
    pub fn headline(&self) -> String {
        let findings = self.findings();
        let urgency = findings.first().map_or(Urgency::Ok, |finding| finding.urgency);
        let word = urgency.word();
        let indent = " ".repeat(word.len() + 1);
        let mut text = format!("{word}:");
        if let Some(first) = findings.first() {
            let _ = write!(text, " {}", first.what);
        }
        if let Some(state) = self.state() {
            let _ = write!(text, " {state}");
        }
        text.push('\n');
        for (i, finding) in findings.iter().enumerate() {
            let what = if i == 0 { "" } else { finding.what.as_str() };
            let line = [what, &finding.advice].join(" ");
            if !line.trim().is_empty() {
                let _ = writeln!(text, "{indent} {}", line.trim());
            }
        }
        text
    }

    /// The headline and a line for each node.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut text = self.headline();
        text.push('\n');
        let rows: Vec<_> = self.cluster.nodes.iter().map(row).collect();
        let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
        let (name, state) = (width(0).unwrap_or(0), width(1).unwrap_or(0));
        for row in &rows {
            let line = format!("{:<name$}   {:<state$}   {}", row[0], row[1], row[2]);
            let _ = writeln!(text, "{}", line.trim_end());
        }
        text
    }

    /// What works, and how many nodes may fail. `None` without a quorum or a mount, because the first finding
    /// then says enough.
    fn state(&self) -> Option<String> {
        let cluster = &self.cluster;
        if cluster.waiting_for.is_some() || !self.node.mounted {
            return None;
        }
        let files = if self.warnings.is_empty() && self.volume_warnings.is_empty() && self.chunks.damaged == 0
        {
            "All files are"
        } else {
            "The filesystem is"
        };
        let voters = || cluster.nodes.iter().filter(|node| node.votes());
        let roomy = voters().filter(|node| node.reachable && !node.full && !node.lacks_space);
        let usable = if roomy.count() > voters().count() / 2 {
            "available and writable"
        } else {
            "available, but there is no space for new data"
        };
        let away = cluster.nodes.iter().any(|node| !node.reachable);
        let tolerance = match cluster.fault_tolerance() {
            FaultTolerance::MayFail(1) if away => "One more node may fail.".to_owned(),
            FaultTolerance::MayFail(1) => "Any one node may fail.".to_owned(),
            FaultTolerance::MayFail(nodes) => format!("Any {nodes} nodes may fail."),
            FaultTolerance::None(_) if away => "NO other node may fail now.".to_owned(),
            FaultTolerance::None(_) => "NO node may fail now.".to_owned(),
        };
        Some(format!("{files} {usable}. {tolerance}"))
    }

    fn findings(&self) -> Vec<Finding> {
        let mut findings: Vec<_> = self.no_quorum().into_iter().collect();
        let has_quorum = findings.is_empty();
        if !self.cluster.rivals.is_empty() {
            findings.push(Finding::new(
                Urgency::Act,
                format!("A second cluster runs on {}. Both take writes, and neither sees those of the other", self.cluster.rivals.join(" and ")),
                "Keep one cluster. On the other nodes, stop the daemon, save new files with `bramble export`, delete the store, \
                 and join again. Until then, this node refuses the virtual address",
            ));
        }
        if has_quorum && !self.node.mounted {
            findings.push(Finding::new(
                Urgency::Act,
                "The filesystem is not mounted on this node",
                "`journalctl -u bramble` says why",
            ));
        }
        for node in &self.cluster.nodes {
            // Without a quorum, the first finding names the missing nodes.
            if has_quorum {
                findings.extend(away(node));
                findings.extend(self.changing(node));
            }
            findings.extend(full(node));
        }
        if has_quorum && self.cluster.nodes.len() < NODES_MIN {
            let what = match self.cluster.nodes.len() {
                1 => "The cluster has only one node".to_owned(),
                nodes => format!("The cluster has only {nodes} nodes"),
            };
            let advice = "With three nodes, one may fail: `bramble token` prints a token for another one";
            findings.push(Finding::new(Urgency::Look, what, advice));
        }
        let stopped = self.journal.poisoned.is_some();
        let warned = if stopped { Urgency::Act } else { Urgency::Look };
        let warnings = self.warnings.iter().map(|warning| (warned, warning.clone()));
        let defects = self.defects().into_iter().map(|defect| (Urgency::Look, defect));
        findings.extend(
            warnings
                .chain(defects)
                .map(|(urgency, what)| Finding::new(urgency, what, "")),
        );
        findings.extend(
            self.volume_warnings
                .iter()
                .map(|what| Finding::new(Urgency::Look, what, "")),
        );
        findings.sort_by_key(|finding| Reverse(finding.urgency));
        findings
    }

    fn no_quorum(&self) -> Option<Finding> {
        let why = self.cluster.waiting_for.as_ref()?;
        let voters = || self.cluster.nodes.iter().filter(|node| node.votes());
        let away: Vec<_> = voters().filter(|node| !node.reachable).collect();
        let (all, needed) = (voters().count(), voters().count() / 2 + 1);
        let here = all - away.len();
        if here >= needed || all == 0 {
            let what = format!("The files cannot be used now: {why}");
            let advice =
                "After a start or a failure, this lasts some seconds. `journalctl -u bramble` says more";
            return Some(Finding::new(Urgency::Act, what, advice));
        }
        let answer = if here == 1 { "answers" } else { "answer" };
        let names: Vec<_> = away.iter().map(|node| node.name.as_str()).collect();
        Some(Finding::new(
            Urgency::Act,
            format!(
                "Only {here} of {all} nodes {answer}, and {needed} are needed. Programs that use the files wait until then"
            ),
            format!(
                "Are {} powered and connected? Only if they are lost for good: `bramble recover --help`",
                names.join(" and ")
            ),
        ))
    }

    /// A node that is being added, filled, drained or removed.
    fn changing(&self, node: &MemberStatus) -> Option<Finding> {
        let name = &node.name;
        if !node.reachable {
            return None;
        }
        let (what, advice) = if node.leaving {
            (
                format!("{name} is leaving the cluster"),
                format!(
                    "Repeat `bramble node rm {name}` once no node is copying, or cancel it with `bramble node keep {name}`"
                ),
            )
        } else if node.role == "joining" || (!node.votes() && self.raft.voters < NODES_MIN as u64) {
            (
                format!("{name} is joining the cluster"),
                "Wait until it has joined".into(),
            )
        } else if !node.chunks_complete && !node.full {
            let progress = match node.chunks_missing {
                _ if node.id == self.node.id && self.chunks.pending > 0 => {
                    format!(": {}", self.chunks.progress())
                }
                0 => String::new(),
                missing => format!(": {missing} chunks are left"),
            };
            (
                format!("{name} is copying its data{progress}"),
                "Wait until it has finished".into(),
            )
        } else if node.draining {
            (
                format!("{name} is drained for a shutdown"),
                "After the work, run `bramble drain --undo` there".into(),
            )
        } else {
            return None;
        };
        Some(Finding::new(Urgency::Look, what, advice))
    }
}

fn away(node: &MemberStatus) -> Option<Finding> {
    let name = &node.name;
    if node.lacks_device {
        let what = format!(
            "The device of {name} has failed. Programs there go on with the files of the other nodes"
        );
        let advice = format!(
            "Plug it in again. To replace it, run `bramble bootstrap` there with another device and the name {name}"
        );
        return Some(Finding::new(Urgency::Look, what, advice));
    }
    let what = match node.silent_ms {
        Some(silent_ms) => format!("{name} has been away for {}", human_time(silent_ms / 1000)),
        None => format!("{name} is away"),
    };
    let advice = format!(
        "Is it powered and connected? To replace it, run `bramble bootstrap` on a blank machine with the name {name}"
    );
    (!node.reachable).then(|| Finding::new(Urgency::Look, what, advice))
}

fn full(node: &MemberStatus) -> Option<Finding> {
    let lacks_space = node.full || node.lacks_space;
    let percent = used_percent(node).unwrap_or(0);
    let urgency = if lacks_space || percent >= URGENTLY_FULL_PERCENT {
        Urgency::Act
    } else {
        Urgency::Look
    };
    let free = human_bytes(node.available_bytes);
    let what = format!(
        "The device of {} is {percent} % full, with {free} left",
        node.name
    );
    let advice = "Delete files in the cluster, or what other programs keep on that device";
    (lacks_space || percent >= NEARLY_FULL_PERCENT).then(|| Finding::new(urgency, what, advice))
}

/// Name, state, and either the use of the device or how long the node has been away.
fn row(node: &MemberStatus) -> [String; 3] {
    if !node.reachable {
        let seen = node.silent_ms.map_or_else(String::new, |silent_ms| {
            format!("last seen {} ago", human_time(silent_ms / 1000))
        });
        let state = if node.lacks_device { "NO DEVICE" } else { "AWAY" };
        return [node.name.clone(), state.into(), seen];
    }
    let mut state = "up".to_owned();
    for (is_so, word) in [
        (node.role == "leader", "leads"),
        (node.role == "joining", "joining"),
        (node.full || node.lacks_space, "NO SPACE"),
        (!node.chunks_complete && !node.full, "copying"),
        (node.leaving, "leaving"),
        (node.draining, "drained"),
    ] {
        if is_so {
            let _ = write!(state, ", {word}");
        }
    }
    let used = used_percent(node).map_or_else(String::new, |percent| {
        format!("{percent:>2} % of {} used", human_bytes(node.capacity_bytes))
    });
    [node.name.clone(), state, used]
}

#[cfg(test)]
mod tests;

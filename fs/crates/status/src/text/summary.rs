//! The short output of `status`: one word for the urgency, what is wrong, what to do about it, and a line for
//! each node. The page shows the same state of each node.

use std::fmt::Write as _;

use bramble_base::human::{human_bytes, human_millis, human_table, human_time};

use crate::device_space::used_percent;
use crate::document::{MemberStatus, Status, Urgency};

impl Status {
    /// The word for the urgency, and all findings, the most urgent first.
    #[must_use]
    pub fn headline(&self) -> String {
        let findings = self.findings();
        let urgency = Urgency::of(&findings);
        let word = urgency.word();
        let indent = " ".repeat(word.len() + 1);

        let mut text = format!("{word}:");
        if let Some(first) = findings.first() {
            let _ = write!(text, " {}", first.text);
        }
        if let Some(state) = self.state() {
            let _ = write!(text, " {state}");
        }
        text.push('\n');

        // The first line has the text of the first finding, so only its advice is left.
        for (i, finding) in findings.iter().enumerate() {
            let what = if i == 0 { "" } else { finding.text.as_str() };
            let line = [what, &finding.advice].join(" ");
            if !line.trim().is_empty() {
                let _ = writeln!(text, "{indent} {}", line.trim());
            }
        }
        for finding in self.acknowledged_findings() {
            let _ = writeln!(text, "{indent} Acknowledged: {}", finding.text);
        }
        text
    }

    /// The headline and a line for each node.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut text = self.headline();
        text.push('\n');
        let mut rows = vec![["NODE", "STATE", "DEVICE", "SYNC", ""].map(String::from)];
        rows.extend(self.cluster.nodes.iter().map(summary_row));
        text.push_str(&human_table(&rows, "   "));

        let mut hosts = self.cluster.host_lines();
        hosts.extend(self.cluster.image_lines());
        if !hosts.is_empty() {
            let _ = writeln!(text, "\n{}", hosts.join("\n"));
        }
        if let Some(hint) = self.witness_hint() {
            let _ = writeln!(text, "\n{hint}");
        }
        if self.backups.repository.is_some() {
            let _ = write!(text, "\n{}", self.backup_lines());
        }
        text
    }
}

fn summary_row(node: &MemberStatus) -> [String; 5] {
    let [name, state, device] = node_row(node);
    let sync = node.sync_us().map(human_millis).unwrap_or_default();
    let presence = node.report.as_ref().and_then(|report| report.presence.as_ref());
    let uptime = presence.map(|presence| format!("up for {}", human_time(presence.up_s)));
    [name, state, device, sync, uptime.unwrap_or_default()]
}

/// Name, state, and either the use of the device or how long the node has been away.
pub(crate) fn node_row(node: &MemberStatus) -> [String; 3] {
    if !node.reachable {
        let seen = node.silent_ms.map_or_else(String::new, |silent_ms| {
            format!("last seen {} ago", human_time(silent_ms / 1000))
        });
        let state = if node.lacks_device { "NO DEVICE" } else { "AWAY" };
        return [node.name.clone(), state.into(), seen];
    }

    let mut state = "up".to_owned();
    if let Some(role) = node.role_without_data() {
        let _ = write!(state, ", {role}");
    }
    for (is_so, word) in [
        (node.role == "leader", "leads"),
        (node.role == "joining", "joining"),
        (
            node.full || node.lacks_space || node.is_full_without_data(),
            "NO SPACE",
        ),
        (
            (!node.chunks_complete || node.awaits_chunks) && !node.full,
            "copying",
        ),
        (node.leaving, "leaving"),
        (node.draining, "drained"),
    ] {
        if is_so {
            let _ = write!(state, ", {word}");
        }
    }
    if node.handoff_copies > 0 {
        let _ = write!(state, ", keeps {} chunks for others", node.handoff_copies);
    }

    let used = used_percent(node).map_or_else(String::new, |percent| {
        format!("{percent:>2} % of {} used", human_bytes(node.capacity_bytes))
    });
    [node.name.clone(), state, used]
}

#[cfg(test)]
mod tests;

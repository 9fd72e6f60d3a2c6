//! Judges the status. Every view shows these findings, and judges nothing itself.
//!
//! A finding is a present problem with an urgency, a text and advice (`finding.rs`). `kinds.rs` lists all
//! kinds. The other files each have the rules and thresholds of one topic, and `Status::all_findings` calls
//! them.
//!
//! - Findings depend on nothing but the [`Status`], and have no memory. How long one has lasted is the
//!   concern of `alerts/`.
//! - One cause should have one finding. So a rule stays silent if another one reports the cause.
//! - Findings of equal urgency keep the order of the calls below, which puts causes before their effects. The
//!   first one becomes the headline.

mod acknowledgement;
mod address;
mod backups;
mod cluster;
mod devices;
pub(crate) mod fail_slow;
mod failures;
mod finding;
#[cfg(test)]
mod generated;
mod kinds;
mod machines;
mod nodes;
mod services;
#[cfg(test)]
mod sites_tests;
mod swarm;
#[cfg(test)]
mod tests;
mod volumes;

use std::cmp::Reverse;

pub use self::acknowledgement::Acknowledgement;
pub(crate) use self::devices::scrub_warning;
pub use self::finding::Finding;
pub use self::kinds::FindingKind;
use super::document::{Status, Urgency};

impl Status {
    /// All findings, also the acknowledged ones. The most urgent come first.
    pub(crate) fn all_findings(&self) -> Vec<Finding> {
        let mut findings: Vec<_> = cluster::no_quorum(self).into_iter().collect();
        // Without a quorum, the first finding reports the missing nodes, and explains missing mounts.
        let has_quorum = findings.is_empty();
        findings.extend(cluster::split_cluster(self));
        if has_quorum {
            findings.extend(cluster::unreachable_data(self));
            findings.extend(nodes::not_mounted_here(self));
        }

        for node in &self.cluster.nodes {
            if has_quorum {
                findings.extend(nodes::away(self, node).or_else(|| nodes::changing(self, node)));
                findings.extend(nodes::reported(self, node));
            }
            findings.extend(failures::unstable(self, node));
            findings.extend(failures::filesystem_errors(node));
            findings.extend(devices::in_memory(node));
            findings.extend(devices::full(self, node));
            findings.extend(devices::slower_than_others(self, node));
            findings.extend(devices::aging(node));
        }

        // A device that is urgently full already explains why applications cannot write.
        if !findings
            .iter()
            .any(|finding| (finding.kind, finding.urgency) == (FindingKind::DeviceFull, Urgency::Act))
        {
            findings.extend(cluster::no_space(self));
        }

        findings.extend(self.machine_findings());
        if has_quorum {
            findings.extend(fail_slow::all(self));
            findings.extend(swarm::all(&self.cluster));
            findings.extend(services::all(&self.cluster));
            findings.extend(address::all(&self.cluster));
            findings.extend(cluster::one_data_node(self).or_else(|| cluster::too_small(self)));
            findings.extend(
                self.cluster
                    .nodes
                    .iter()
                    .filter_map(|node| nodes::handoff_node(self, node)),
            );
        }

        findings.extend(failures::blackouts(self));
        findings.extend(nodes::own_warnings(self));
        findings.extend(cluster::other_versions(self));
        findings.extend(devices::unrepaired(
            &self.node.name,
            "this node",
            self.chunks.damaged,
        ));
        findings.extend(self.volumes.iter().filter_map(volumes::full));
        findings.extend(volumes::snapshot_shortage(&self.snapshot_shortage));
        findings.extend(self.alerts.targets.iter().filter_map(cluster::failing_target));
        findings.extend(backups::all(self));

        findings.sort_by_key(|finding| Reverse(finding.urgency));
        findings
    }

    /// Recent incidents that cause an alert and a metric, but no finding in `status`: they are over, and
    /// `status` lists only the problems that they have left behind.
    pub fn notices(&self) -> impl Iterator<Item = Finding> {
        self.cluster.nodes.iter().filter_map(failures::fenced)
    }

    /// The advice to make a node with a small device a witness, while that device still has free space. It is
    /// no finding, because all data has three copies until then.
    pub(crate) fn witness_hint(&self) -> Option<String> {
        let small = self.cluster.proposed_witness()?;
        devices::full(self, small)
            .is_none()
            .then(|| small.witness_advice())
    }

    /// The urgency of the most urgent finding.
    #[must_use]
    pub fn urgency(&self) -> Urgency {
        Urgency::of(&self.findings())
    }
}

impl Urgency {
    /// Takes the result of [`Status::findings`].
    pub(crate) fn of(findings: &[Finding]) -> Self {
        findings.first().map_or(Self::Ok, |finding| finding.urgency)
    }
}

//! Remembers the last day of each node's device, so that the page can still draw it when the node does not
//! answer.
//!
//! Each status updates the memory. Nothing is stored, so a restart of this daemon forgets the samples.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::document::{DeviceSample, MemberStatus};

/// The samples in the last answer of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastSeen {
    /// Time since that answer.
    pub age_s: u64,
    pub samples: Vec<DeviceSample>,
}

/// By the id of each member: the monotonic time of its last answer, and its samples.
#[derive(Default)]
pub(crate) struct SampleMemory(BTreeMap<u64, (u64, Vec<DeviceSample>)>);

impl SampleMemory {
    /// Remembers the nodes that have answered, and sets `last_seen` of the others.
    pub(crate) fn update(&mut self, nodes: &mut [MemberStatus], now_s: u64) {
        self.0.retain(|id, _| nodes.iter().any(|node| node.id == *id));
        for node in nodes {
            if let Some(report) = &node.report {
                self.0.insert(node.id, (now_s, report.wear.samples.clone()));
            } else if let Some((at_s, samples)) = self.0.get(&node.id) {
                node.last_seen = Some(LastSeen {
                    age_s: now_s.saturating_sub(*at_s),
                    samples: samples.clone(),
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{report_of, switch_off, three};

    #[test]
    fn samples_stay_until_their_node_is_removed() {
        let (mut memory, mut status) = (SampleMemory::default(), three());
        let samples = vec![DeviceSample::default()];
        report_of(&mut status, 2).wear.samples.clone_from(&samples);
        memory.update(&mut status.cluster.nodes, 100);
        switch_off(&mut status, 2);
        memory.update(&mut status.cluster.nodes, 160);
        assert_eq!(
            status.cluster.nodes[2].last_seen,
            Some(LastSeen { age_s: 60, samples })
        );
        memory.update(&mut status.cluster.nodes[..2], 170);
        assert_eq!(memory.0.len(), 2);
    }
}

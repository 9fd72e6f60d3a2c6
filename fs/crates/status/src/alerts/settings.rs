//! The administrator's settings for alerts. They are one JSON record of the replicated state, so all nodes
//! have the same.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::rules::{AlertRule, URGENT_DELAY_S_MAX};
use super::target::{AlertTarget, WebAddress};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AlertSettings {
    /// By their numbers, which are never reused.
    pub(super) targets: BTreeMap<u64, AlertTarget>,
    /// The highest number that a target has ever had.
    pub(super) last_number: u64,
    /// Gets a regular sign of life, so that a service outside of the cluster notices when all nodes are down.
    pub(super) heartbeat: Option<WebAddress>,
    /// Delays that differ from the rules, by the name of the finding.
    pub(super) delays_s: BTreeMap<String, u64>,
}

impl AlertSettings {
    /// For how long a finding must last before its alert.
    pub(super) fn delay_s(&self, rule: &AlertRule) -> u64 {
        self.delays_s
            .get(rule.kind.name())
            .copied()
            .unwrap_or(rule.delay_s)
    }

    /// The same for a finding with the urgency ACT. The default is shorter then, but a delay that the
    /// administrator has chosen stays.
    pub(super) fn urgent_delay_s(&self, rule: &AlertRule) -> u64 {
        let chosen_s = self.delays_s.get(rule.kind.name()).copied();
        chosen_s.unwrap_or(rule.delay_s.min(URGENT_DELAY_S_MAX))
    }

    /// The number of the known target with the same address. That target may have another mail account or
    /// password.
    pub(super) fn number_of(&self, target: &AlertTarget) -> Option<u64> {
        let mut targets = self.targets.iter();
        targets.find_map(|(number, known)| (known.to_string() == target.to_string()).then_some(*number))
    }
}

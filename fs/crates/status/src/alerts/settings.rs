//! The administrator's settings for alerts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::rules::{AlertRule, URGENT_DELAY_S_MAX};
use super::target::{AlertTarget, WebAddress};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AlertSettings {
    /// By their numbers, which are never reused.
    pub(super) targets: BTreeMap<u64, AlertTarget>,
    pub(super) last_number: u64,
    pub(super) heartbeat: Option<WebAddress>,
    /// Delays that differ from the rules, by the name of the finding.
    pub(super) delays_s: BTreeMap<String, u64>,
}

impl AlertSettings {
    pub(super) fn delay_s(&self, rule: &AlertRule) -> u64 {
        self.delays_s
            .get(rule.kind.name())
            .copied()
            .unwrap_or(rule.delay_s)
    }

    pub(super) fn urgent_delay_s(&self, rule: &AlertRule) -> u64 {
        let chosen_s = self.delays_s.get(rule.kind.name()).copied();
        chosen_s.unwrap_or(rule.delay_s.min(URGENT_DELAY_S_MAX))
    }

    /// The number of the same address. It can have another mail account or password there.
    pub(super) fn number_of(&self, target: &AlertTarget) -> Option<u64> {
        let mut targets = self.targets.iter();
        targets.find_map(|(number, known)| (known.to_string() == target.to_string()).then_some(*number))
    }
}

//! Findings that the administrator knows. They do not count for the urgency.

use serde::{Deserialize, Serialize};

use super::finding::Finding;
use crate::document::Status;

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Acknowledgement {
    pub name: String,
    pub subject: String,
    fingerprint: u32,
    extent_max: u64,
    /// A job ends again after each run, so this lasts as long as its service.
    pub(crate) is_for_job: bool,
}

impl Acknowledgement {
    pub(crate) fn of(finding: &Finding) -> Self {
        Self {
            name: finding.kind.name().into(),
            subject: finding.common_subject().into(),
            fingerprint: finding.fingerprint,
            extent_max: finding.extent.saturating_add(finding.extent_margin),
            is_for_job: finding.may_be_intended(),
        }
    }

    pub(crate) fn is_about(&self, finding: &Finding) -> bool {
        self.name == finding.kind.name()
            && self.subject == finding.common_subject()
            && self.fingerprint == finding.fingerprint
    }

    pub(crate) fn covers(&self, finding: &Finding) -> bool {
        self.is_about(finding) && finding.can_be_acknowledged() && finding.extent <= self.extent_max
    }
}

impl Status {
    /// The findings that are not acknowledged, the most urgent first.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        let all = self.all_findings().into_iter();
        all.filter(|finding| !self.is_acknowledged(finding)).collect()
    }

    #[must_use]
    pub fn acknowledged_findings(&self) -> Vec<Finding> {
        let all = self.all_findings().into_iter();
        all.filter(|finding| self.is_acknowledged(finding)).collect()
    }

    pub(crate) fn is_acknowledged(&self, finding: &Finding) -> bool {
        self.alerts
            .acknowledgements
            .iter()
            .any(|known| known.covers(finding))
    }
}

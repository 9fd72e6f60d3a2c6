//! Acknowledgements: findings that the administrator knows, and has accepted with `bramble alert ack`.
//!
//! An acknowledged finding is still shown, but causes no alert and does not count for the urgency. An
//! acknowledgement must not hide a new or a worse problem. So it covers a finding only while the kind, the
//! subject and the fingerprint are the same, the extent has not grown beyond a margin, and the finding has
//! not become urgent. `finding.rs` explains these fields. The leader removes an acknowledgement whose finding
//! is over or worse (`alerts/tracker.rs`).

use serde::{Deserialize, Serialize};

use super::finding::Finding;
use crate::document::Status;

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Acknowledgement {
    /// The name of the finding's kind.
    pub name: String,
    pub subject: String,
    fingerprint: u32,
    /// The finding counts again when its extent exceeds this.
    extent_max: u64,
    /// Whether the finding is about a service that may be a job. A job ends again after each run, so its
    /// acknowledgement lasts as long as the service.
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

    /// Whether this is the same problem, even if it has become worse.
    pub(crate) fn is_about(&self, finding: &Finding) -> bool {
        self.name == finding.kind.name()
            && self.subject == finding.common_subject()
            && self.fingerprint == finding.fingerprint
    }

    /// Whether this is the same problem, and it has not become worse.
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

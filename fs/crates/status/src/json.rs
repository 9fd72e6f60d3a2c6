//! The output of `status --json`: the status together with its judgement, so that a script need not repeat
//! the rules.

use serde::Serialize;

use super::document::{Status, Urgency};
use super::findings::Finding;

/// One JSON object: the derived fields, followed by those of the status.
#[derive(Serialize)]
struct JudgedStatus<'a> {
    urgency: Urgency,
    findings: Vec<Finding>,
    acknowledged_findings: Vec<Finding>,
    nodes_may_fail: usize,
    unprotected_parts: Vec<String>,
    #[serde(flatten)]
    status: &'a Status,
}

impl Status {
    pub fn to_json(&self) -> serde_json::Result<String> {
        let findings = self.findings();
        serde_json::to_string_pretty(&JudgedStatus {
            urgency: Urgency::of(&findings),
            findings,
            acknowledged_findings: self.acknowledged_findings(),
            nodes_may_fail: self.cluster.nodes_may_fail(),
            unprotected_parts: self.cluster.unprotected_parts(),
            status: self,
        })
    }
}

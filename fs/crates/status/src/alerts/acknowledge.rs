//! `bramble alert ack`: adds, removes and lists acknowledgements.
//!
//! With an acknowledgement, the administrator says that he knows a finding. It then causes no alert, and does
//! not count for the urgency (`findings/acknowledgement.rs`). This module only edits the list and words the
//! answer. `commands.rs` commits the list.

use std::fmt::Write as _;

use bramble_base::human::parse;

use super::commands::{AlertError, typed_rule};
use crate::document::Status;
use crate::findings::Acknowledgement;

/// Even with the longest names, so many acknowledgements fit into the one replicated record that holds them.
pub(super) const ACKNOWLEDGEMENTS_MAX: usize = 500;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AckAction {
    Acknowledge,
    Undo,
}

/// Applies `action` to the present findings of the kind `name`, and returns the text for the administrator.
/// Without a `subject`, it applies to all of them. After an error, `known` may be partly changed, and must be
/// discarded.
pub(super) fn change(
    known: &mut Vec<Acknowledgement>,
    status: &Status,
    name: &str,
    subject: Option<&str>,
    action: AckAction,
) -> Result<String, AlertError> {
    let kind = typed_rule(name)?.kind;
    let mut findings = status.all_findings();
    findings.retain(|finding| finding.kind == kind);
    if let Some(subject) = subject.map(parse::bare) {
        findings.retain(|finding| finding.subject.eq_ignore_ascii_case(subject));

        // Case is ignored unless the subject matches exactly, because the names of two volumes can differ
        // only in case.
        if findings.iter().any(|finding| finding.subject == subject) {
            findings.retain(|finding| finding.subject == subject);
        }
    }
    if findings.is_empty() {
        return Err(AlertError::AbsentFinding);
    }

    let mut text = String::new();
    for finding in &findings {
        known.retain(|known| !known.is_about(finding));
        if action == AckAction::Undo {
            let _ = writeln!(text, "Not acknowledged: {}", finding.text);
        } else if !finding.can_be_acknowledged() {
            return Err(AlertError::Urgent(finding.text.clone()));
        } else if known.len() >= ACKNOWLEDGEMENTS_MAX {
            return Err(AlertError::TooManyAcknowledgements);
        } else {
            known.push(Acknowledgement::of(finding));
            let _ = writeln!(text, "Acknowledged: {}", finding.text);
        }
    }

    if action == AckAction::Acknowledge {
        let are_jobs = findings
            .iter()
            .all(|finding| Acknowledgement::of(finding).is_for_job);
        if are_jobs {
            text += "This lasts as long as the service. It counts again if the service ends in another way.";
        } else {
            text += "A finding counts again if it gets worse, or if it ends and returns.";
        }
    }
    Ok(text.trim_end().into())
}

/// Each finding that can be acknowledged, with the command for that, because `status` does not show the names
/// of findings.
pub(super) fn list(status: &Status) -> String {
    let findings = status.all_findings();
    let lines = findings
        .iter()
        .filter(|finding| finding.can_be_acknowledged())
        .map(|finding| {
            let undo = if status.is_acknowledged(finding) {
                "--undo "
            } else {
                ""
            };
            let subject = match finding.subject.as_str() {
                "" => String::new(),
                words if words.contains(' ') => format!(" '{words}'"),
                word => format!(" {word}"),
            };
            format!(
                "{}\n    bramble alert ack {undo}{}{subject}",
                finding.text,
                finding.kind.name()
            )
        });
    lines
        .reduce(|text, line| format!("{text}\n{line}"))
        .unwrap_or_else(|| "No finding can be acknowledged now.".into())
}

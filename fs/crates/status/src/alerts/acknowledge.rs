//! `bramble alert ack`: adds, removes and lists acknowledgements.

use std::fmt::Write as _;

use bramble_base::human::parse;

use super::commands::{AlertError, typed_rule};
use crate::document::Status;
use crate::findings::Acknowledgement;

/// With the longest names, these fill less than a shared record.
pub(super) const ACKNOWLEDGEMENTS_MAX: usize = 500;

/// Without a subject, this applies to all present findings of that name.
pub(super) fn change(
    known: &mut Vec<Acknowledgement>,
    status: &Status,
    name: &str,
    subject: Option<&str>,
    undo: bool,
) -> Result<String, AlertError> {
    let (kind, mut findings) = (typed_rule(name)?.kind, status.all_findings());
    findings.retain(|finding| finding.kind == kind);
    if let Some(subject) = subject.map(parse::bare) {
        findings.retain(|finding| finding.subject.eq_ignore_ascii_case(subject));
        // The names of two volumes can differ only in case.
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
        if undo {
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
    if !undo
        && findings
            .iter()
            .all(|finding| Acknowledgement::of(finding).is_for_job)
    {
        text += "This lasts as long as the service. It counts again if the service ends in another way.";
    } else if !undo {
        text += "A finding counts again if it gets worse, or if it ends and returns.";
    }
    Ok(text.trim_end().into())
}

/// Each finding with its command, because `status` does not show the names.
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

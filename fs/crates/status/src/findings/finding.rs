//! A finding: a present problem that the administrator should know, with its urgency, its text and advice.
//!
//! A rule begins with `Finding::new`, which has the urgency LOOK, and adds what applies with the other
//! methods. Beside the words, a finding has two kinds of hidden fields:
//!
//! - A *public text*, if the full text can contain paths, secrets or the names of applications. The page and
//!   the alerts show that one. An alert keeps the advice and the command, unless these have a path too.
//! - A *fingerprint* and an *extent*, for acknowledgements (`acknowledgement.rs`). The fingerprint tells
//!   apart problems of the same kind and subject. The extent is a number that grows when the problem gets
//!   worse, such as the percentage of a device in use.

use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::FindingKind;
use crate::document::Urgency;

/// Stands in for an advice and a command that only root may see.
const GENERAL_ADVICE: (&str, &str) = ("The command says more.", "bramble status");

/// Several findings can have the same kind and subject.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Finding {
    #[serde(rename = "name")]
    pub kind: FindingKind,
    /// The name of a node, a volume, a service or an address for alerts. Empty for the cluster as a whole.
    pub subject: String,
    pub urgency: Urgency,
    /// Whole sentences. Only root may see them: all others get [`Finding::public_text`].
    pub text: String,
    /// What to do; may be empty.
    pub advice: String,
    /// The command to run next.
    pub command: String,
    #[serde(skip)]
    public_text: Option<String>,
    #[serde(skip)]
    has_path_in_advice: bool,
    #[serde(skip)]
    pub(super) fingerprint: u32,
    #[serde(skip)]
    pub(super) extent: u64,
    #[serde(skip)]
    pub(super) extent_margin: u64,
    #[serde(skip)]
    may_be_intended: bool,
}

impl Finding {
    pub(super) fn new(kind: FindingKind, subject: &str, text: impl Into<String>) -> Self {
        Self {
            kind,
            subject: subject.to_owned(),
            urgency: Urgency::Look,
            text: sentence(text.into()),
            advice: String::new(),
            command: "bramble status".into(),
            public_text: None,
            has_path_in_advice: false,
            fingerprint: 0,
            extent: 0,
            extent_margin: 0,
            may_be_intended: false,
        }
    }

    pub(super) fn urgent(self) -> Self {
        self.urgent_if(true)
    }

    pub(super) fn urgent_if(mut self, is_urgent: bool) -> Self {
        if is_urgent {
            self.urgency = Urgency::Act;
        }
        self
    }

    /// Marks a state that may be an outage or may be intended, such as a service that has ended and may be a
    /// job. Only the administrator knows, so he can acknowledge it at any urgency.
    pub(super) fn unless_intended(mut self) -> Self {
        self.may_be_intended = true;
        self
    }

    pub(crate) fn can_be_acknowledged(&self) -> bool {
        self.urgency < Urgency::Act || self.may_be_intended
    }

    pub(super) fn may_be_intended(&self) -> bool {
        self.may_be_intended
    }

    pub(super) fn advise(mut self, advice: impl Into<String>) -> Self {
        self.advice = sentence(advice.into());
        self
    }

    /// Sets the command that the administrator should run next.
    pub(super) fn run(mut self, command: impl Into<String>) -> Self {
        self.command = command.into();
        self
    }

    /// Says how bad the problem is. An acknowledgement ends when `extent` has grown by more than `margin`.
    pub(super) fn extent(mut self, extent: u64, margin: u64) -> Self {
        self.extent = extent;
        self.extent_margin = margin;
        self
    }

    /// Sets the fingerprint: an acknowledgement covers only the finding with this `detail`. It must be the
    /// same on all nodes.
    pub(super) fn about(mut self, detail: &str) -> Self {
        let hash = Sha256::digest(detail);
        self.fingerprint = u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]]);
        self
    }

    /// Sets the public text, for a finding whose text, advice or command can contain paths, secrets or the
    /// names of applications.
    pub(super) fn in_public(mut self, text: impl Into<String>) -> Self {
        self.public_text = Some(sentence(text.into()));
        self
    }

    /// Keeps the advice and the command out of alerts, which leave the cluster.
    pub(super) fn with_path_in_advice(mut self) -> Self {
        self.has_path_in_advice = true;
        self
    }

    /// The subject for alerts and acknowledgements, on which all nodes must agree. Two nodes with different
    /// versions each name the other, so that finding has none.
    pub(crate) fn common_subject(&self) -> &str {
        match self.kind {
            FindingKind::VersionDiffers => "",
            _ => &self.subject,
        }
    }

    /// The text without paths and secrets.
    #[must_use]
    pub fn public_text(&self) -> &str {
        self.public_text.as_ref().unwrap_or(&self.text)
    }

    /// The advice and the command, without paths and secrets.
    #[must_use]
    pub fn public_advice(&self) -> (&str, &str) {
        match self.public_text {
            Some(_) => GENERAL_ADVICE,
            None => (&self.advice, &self.command),
        }
    }

    /// The advice and the command for an alert. Its reader has no status at hand, so it gets all that has no
    /// path.
    pub(crate) fn alert_advice(&self) -> (&str, &str) {
        if self.has_path_in_advice {
            GENERAL_ADVICE
        } else {
            (&self.advice, &self.command)
        }
    }
}

fn sentence(text: String) -> String {
    if text.ends_with(['.', '?', '!']) {
        text
    } else {
        text + "."
    }
}

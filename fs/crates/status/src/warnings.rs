//! The problems that a node reports about itself as free text. `findings/nodes.rs` makes a finding of each.
//!
//! Most warnings become findings of the general kind `node_warning`. A few have a kind, and so an alert, of
//! their own. The published JSON has warnings as lists of plain strings, which scripts and older nodes read,
//! so a list cannot carry the kinds. They travel beside it in [`WarningKinds`], a map from the text to the
//! name of the kind. A text must therefore not change between `WarningKinds::note` and `WarningKinds::of`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::FindingKind;

/// A warning with its kind, before the two are separated for the JSON.
#[derive(Debug, Clone)]
pub struct NodeWarning {
    pub kind: FindingKind,
    /// Can contain paths and the names of applications.
    pub text: String,
}

impl From<String> for NodeWarning {
    fn from(text: String) -> Self {
        Self {
            kind: FindingKind::NodeWarning,
            text,
        }
    }
}

/// The name of each warning's kind, by its text. General warnings have no entry. The names stay strings, so
/// that the report of a newer node with an unknown kind can still be read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarningKinds(BTreeMap<String, String>);

impl WarningKinds {
    /// Notes the kinds, and returns the texts.
    pub(crate) fn note(&mut self, warnings: Vec<NodeWarning>) -> Vec<String> {
        let special = warnings
            .iter()
            .filter(|warning| warning.kind != FindingKind::NodeWarning);
        self.0
            .extend(special.map(|warning| (warning.text.clone(), warning.kind.name().into())));
        warnings.into_iter().map(|warning| warning.text).collect()
    }

    /// The kind of the warning with this text. A kind that only a newer binary knows counts as a general
    /// warning.
    pub(crate) fn of(&self, text: &str) -> FindingKind {
        let kind = self.0.get(text).and_then(|name| FindingKind::named(name));
        kind.unwrap_or(FindingKind::NodeWarning)
    }
}

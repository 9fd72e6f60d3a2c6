//! The problems that a node reports about itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::FindingKind;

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

/// The name of the kind by the text of a warning. Scripts read the warnings as lists of texts, so the kinds lie beside them.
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

    /// A kind of a newer binary counts as a plain warning.
    pub(crate) fn of(&self, text: &str) -> FindingKind {
        let kind = self.0.get(text).and_then(|name| FindingKind::named(name));
        kind.unwrap_or(FindingKind::NodeWarning)
    }
}

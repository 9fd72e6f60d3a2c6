//! The commit from which this binary was built.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

/// The binary calls this at its start. A constant would compile this crate again after each commit.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

pub(crate) fn commit() -> String {
    COMMIT.get().copied().unwrap_or_default().to_owned()
}

pub(crate) fn version_text(version: &str, commit: &str) -> String {
    format!("{version} ({commit})")
}

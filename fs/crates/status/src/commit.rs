//! The Git commit from which this binary was built. The status shows it beside the version.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

/// The binary calls this at its start. With a constant in this crate, each commit would compile the crate
/// again.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Empty if `set_commit` has not been called.
pub(crate) fn commit() -> String {
    COMMIT.get().copied().unwrap_or_default().to_owned()
}

pub(crate) fn version_text(version: &str, commit: &str) -> String {
    format!("{version} ({commit})")
}

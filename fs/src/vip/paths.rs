//! Checks the paths that `bramble vip` writes into keepalived's configuration, as words of the command line
//! of the health check.

use std::path::Path;

use anyhow::{Result, anyhow};

/// Converts a path for keepalived's configuration. Refuses paths with spaces or quotes, because keepalived
/// would misread them.
pub(super) fn keepalived_path(path: &Path) -> Result<String> {
    let usable = |text: &&str| {
        text.chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '/' | '.' | '-' | '_' | '+' | '@' | ':' | ','))
    };
    path.to_str().filter(usable).map(str::to_owned).ok_or_else(|| {
        anyhow!(
            "{} cannot be used in keepalived's configuration: use a path of letters, digits and '/.-_+@:,'",
            path.display()
        )
    })
}

//! The option `--store`, which most commands have. It names the directory in which a node keeps everything,
//! and so selects the daemon that a command talks to.

use std::ops::Deref;
use std::path::{Path, PathBuf};

use clap::Args;

/// The store that `bramble.service` uses.
pub(crate) const DEFAULT_STORE: &str = "/var/lib/bramble/store";

/// The `--store` option to print in suggested commands: empty for the default store.
pub(crate) fn store_option(store: &Path) -> String {
    if store == Path::new(DEFAULT_STORE) {
        String::new()
    } else {
        format!(" --store {}", store.display())
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct StoreArg {
    /// The node's store: the directory with all its data.
    #[arg(long, value_name = "DIR", env = "BRAMBLE_STORE", default_value = DEFAULT_STORE)]
    store: PathBuf,
}

impl Deref for StoreArg {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.store
    }
}

impl From<&Path> for StoreArg {
    fn from(store: &Path) -> Self {
        Self {
            store: store.to_owned(),
        }
    }
}

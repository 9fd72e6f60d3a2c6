//! Lets another node make this daemon switch to a newly installed binary, for an upgrade.
//!
//! The cluster service (`cluster.rs`) gets that request, but cannot end the process. The crate `daemon`
//! implements this trait for it.

use crate::client::wire::WireError;

/// The binary that this daemon runs.
pub trait RunningBinary: Send + Sync + 'static {
    /// If the file of the running binary has been replaced, makes this daemon end, so that the new binary
    /// continues its mount. Returns false if the installed binary runs already.
    ///
    /// # Errors
    /// If applications on this node would lose their files.
    fn start_new(&self) -> Result<bool, WireError>;
}

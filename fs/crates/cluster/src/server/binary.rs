//! Starts a newly installed binary when another node asks for it.

use crate::client::wire::WireError;

/// The binary that this daemon runs.
pub trait RunningBinary: Send + Sync + 'static {
    /// Ends this daemon if another binary is installed, so that one takes its place. Returns whether it does.
    ///
    /// # Errors
    /// If applications on this node would lose their files.
    fn start_new(&self) -> Result<bool, WireError>;
}

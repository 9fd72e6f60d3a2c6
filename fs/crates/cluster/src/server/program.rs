//! Starts a newly installed program when another node asks for it.

use crate::client::wire::WireError;

/// The program that this daemon runs.
pub trait RunningProgram: Send + Sync + 'static {
    /// Ends this daemon if another program is installed, so that one takes its place. Returns whether it does.
    ///
    /// # Errors
    /// If programs on this node would lose their files.
    fn start_new(&self) -> Result<bool, WireError>;
}

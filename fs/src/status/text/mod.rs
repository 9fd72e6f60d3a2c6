//! The status as text, for the command line.

mod details;
mod scrubbing;
pub(super) mod summary;

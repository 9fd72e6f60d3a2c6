//! The status as text, for the command line.

mod backups;
mod details;
mod scrubbing;
mod summary;

pub(super) use self::summary::node_row;

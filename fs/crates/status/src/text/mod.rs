//! The status as text, for the command line: `summary.rs` for `status`, `details.rs` for `status --verbose`,
//! and `scrubbing.rs` for `scrub`. Both forms of `status` have the lines of `backups.rs`.

mod backups;
mod details;
mod scrubbing;
mod summary;

pub(super) use self::summary::node_row;

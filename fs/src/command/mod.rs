//! What all commands share. Nothing here knows a particular command.

pub(crate) mod admin;
pub(crate) mod all_nodes;
pub(crate) mod daemon_error;
pub(crate) mod new_node;
pub(crate) mod own_address;
pub(crate) mod runtime;
pub(crate) mod store_arg;
pub(crate) mod terminal;
pub(crate) mod token;
pub(crate) mod tree;

use std::io;
use std::path::Path;

/// The result of a command. The error is a message for the user.
pub(crate) type CommandResult = Result<(), String>;

/// For `map_err` after a system call, whose own error names no file. `doing` is a verb, such as `open`.
pub(crate) fn path_error<E: Into<io::Error>>(
    doing: &str,
    path: impl AsRef<Path>,
) -> impl FnOnce(E) -> String {
    move |error| format!("cannot {doing} {}: {}", path.as_ref().display(), error.into())
}

/// For an error that names its subject itself.
pub(crate) fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

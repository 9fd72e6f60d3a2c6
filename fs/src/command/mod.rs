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

/// The result of a command. The error is a message for the user.
pub(crate) type CommandResult = Result<(), String>;

pub(crate) fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

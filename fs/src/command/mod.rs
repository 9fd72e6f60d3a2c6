//! What the commands share: requests to the daemons, common options, questions on the terminal, and the way
//! to report an error. Nothing here depends on a particular command.

pub(crate) mod admin;
pub(crate) mod all_nodes;
pub(crate) mod daemon_error;
pub(crate) mod day;
pub(crate) mod new_node;
pub(crate) mod own_address;
pub(crate) mod runtime;
pub(crate) mod store_arg;
pub(crate) mod terminal;
pub(crate) mod token;
pub(crate) mod tree;

use std::fmt::Display;
use std::path::Path;

use anyhow::{Error, Result};

/// The result of a command. The error's own text is the whole message for the user, with its causes.
pub(crate) type CommandResult = Result<()>;

/// Adds context to the text of an error.
///
/// `main` prints only the outermost text of an error, and not its chain of causes: most typed errors quote
/// their cause already, so the chain would repeat it. Plain `anyhow::Context` would therefore hide the cause.
/// These methods put the context and the cause into one text, and keep the typed error for `downcast_ref`.
pub(crate) trait Explain<T>: Sized {
    /// Puts `what` and a colon before the text.
    fn explain(self, what: impl Display) -> Result<T>;

    /// Gives `cannot DOING PATH: ERROR`, for a system call, whose own error names no file. `doing` is a verb,
    /// such as `open`.
    fn cannot(self, doing: &str, path: impl AsRef<Path>) -> Result<T> {
        self.explain(format_args!("cannot {doing} {}", path.as_ref().display()))
    }
}

impl<T, E: Into<Error>> Explain<T> for Result<T, E> {
    fn explain(self, what: impl Display) -> Result<T> {
        self.map_err(|error| {
            let error = error.into();
            let text = format!("{what}: {error}");
            error.context(text)
        })
    }
}

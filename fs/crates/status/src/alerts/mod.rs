//! Sends one message when a finding has lasted for its delay, and one when it is over.
//!
//! On each node, `watch` feeds the status to the `tracker`, which times the findings. It records events in the `history`.
//! The `outbox` sends each address the events that it lacks.

mod acknowledge;
mod commands;
mod executable;
mod history;
mod majority;
mod message;
mod outbox;
mod rules;
mod sender;
mod settings;
mod state;
mod target;
#[cfg(test)]
mod tests;
mod tracker;
mod watch;

pub use self::commands::{AlertCommand, AlertCommands, AlertError};
pub use self::majority::MajorityReport;
pub use self::rules::NEVER_S;
pub use self::sender::ProcessSender;
pub use self::state::AlertState;
pub use self::target::{AlertTarget, MailAccount, WebAddress, unquoted};
pub use self::watch::AlertWatch;

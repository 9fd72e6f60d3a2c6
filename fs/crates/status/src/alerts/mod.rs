//! Sends one message when a finding has lasted for its delay, and one when it is over.
//!
//! An *alert* is open between these two *events*. A *target*, which commands call an address, receives them:
//! a topic of the push service ntfy, a webhook, a mailbox or an executable. All nodes see the same findings,
//! yet each target should get one message, also when the leader changes or the cluster has no majority.
//!
//! A late alert is better than a false one: an administrator who gets a needless message each week switches
//! all of them off.
//!
//! - `watch.rs` is the periodic check of a node, and says which node sends. Read it first.
//! - `tracker.rs` times the findings by the `rules.rs`, and `history.rs` records the events. `state.rs`
//!   stores the histories and the `settings.rs`.
//! - `outbox.rs` decides when a target gets the events that it lacks. `message.rs` words them, and
//!   `sender.rs` and `executable.rs` deliver them to a `target.rs`.
//! - `majority.rs` picks the node that reports a past loss of the majority.
//! - `commands.rs` and `acknowledge.rs` implement `bramble alert`.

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
pub(crate) use self::state::ListedAlerts;
pub use self::target::{AlertTarget, MailAccount, WebAddress, unquoted};
pub use self::watch::AlertWatch;

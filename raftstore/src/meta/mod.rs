//! The metadata state machine: applies the entries of Raft's log to the replicated metadata.
//!
//! [`MetaStore::apply`] runs [`Op`]s. Its result depends only on the state and the proposal. [`Reader`] reads
//! the state. [`Event`]s tell the node what changed.

mod accounts;
mod applied;
mod apply;
mod batch;
mod batch_items;
mod error;
mod event;
mod history;
mod join;
mod keys;
mod levels;
mod lock_index;
mod op;
mod op_summary;
mod overlay;
mod reader;
mod record;
mod rule_events;
mod store;
mod tables;
pub mod testing;
mod txn;
mod types;
mod unfit;
mod value;
mod volume;
mod volume_tables;

pub use applied::AppliedState;
pub use batch::*;
pub use error::{MetaError, Refusal};
pub use event::{Event, Observer};
pub use history::{Keeper, Keepers, SnapshotSpan, row_ino, snapshot_ino, snapshot_number};
pub use join::*;
pub use levels::*;
pub use lock_index::FileLocks;
pub use op::*;
pub use overlay::Overlay;
pub use reader::*;
pub use record::*;
pub use store::{DamagedStore, MetaStore, OpenedStore};
pub use txn::{Savepoint, Txn};
pub use types::*;
pub use unfit::UnfitChanges;
pub use volume::*;

//! The metadata state machine: applies the entries of Raft's log to the replicated metadata.
//!
//! Every node keeps all metadata (inodes, names, extents, locks, sessions, volumes) as *rows*: pairs of a key
//! and a value in a key-value engine. All rows together are *the state*. It changes only when
//! [`MetaStore::apply`] runs the [`Op`] of a committed log entry. The result depends only on the state and
//! the entry, so all nodes reach the same state. [`Reader`] reads the state, and [`Event`]s tell the node
//! what has changed. [`Overlay`] runs the same code ahead of the log, for changes that the node has
//! acknowledged and not yet committed.
//!
//! Read the files in this order:
//!
//! 1. `types.rs`, `op.rs` and `volume.rs`: what the state contains, and the operations that change it.
//! 2. `keys.rs`, `value.rs`, `tables.rs` and `reader.rs`: how rows are stored and read.
//! 3. `store.rs` and `txn.rs`: how a log entry reaches the engine.
//! 4. `apply/mod.rs` and `apply/step.rs`, and then the file of the operation that you are interested in.
//! 5. `overlay/`, `history/` (snapshots of volumes) and `lock_index/`, which build on these.
//!
//! Before you change what `apply` does, read `levels.rs`.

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

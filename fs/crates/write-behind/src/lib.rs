//! Changes files under leases in memory, and commits them later.
//!
//! [`LeasedBackend`] lies between the POSIX layer and the backend of `cluster`:
//! - Under a shared lease, this node answers reads from its own state.
//! - Under an exclusive lease, this node applies changes in memory and answers at once. It runs the state
//!   machine's own `apply` on a [`raftstore::meta::Overlay`] over the committed state, so its answers are
//!   those that the cluster will give.
//!
//! Changes of names and attributes wait in a queue, in their order. Written bytes wait in their file, and enter the
//! queue at its close, or when they must commit. The *flusher* commits the queue in batches: on fsync, when another node
//! needs the lease, when changes get old, or when there are many. It commits one batch at a time. Changes that arrive
//! meanwhile form the next one.
//!
//! Some changes only the cluster can decide: sharing bytes between files, or a lock for which another node
//! waits. These are *direct* changes. This node first commits all earlier changes, then proposes the direct
//! one. Until it has the answer, it makes no other change to the same inodes.

mod backend;
mod closed_files;
mod dirty;
mod dirty_file;
mod file_runs;
mod flush_requests;
mod flusher;
mod freed_space;
mod guards;
mod lock_waits;
mod log_entries;
mod memory_budget;
mod options;
mod pauses;
mod pending;
mod preallocation;
mod queue_limit;
mod quota;
mod recall;
mod refusals;
mod required_leases;
mod schedule;
mod state;
mod sync_series;
mod tree_walk;

pub use self::backend::LeasedBackend;
pub use self::options::WriteBehindOptions;
pub use self::recall::holder;

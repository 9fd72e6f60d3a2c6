//! Changes files under leases in memory, and commits them later.
//!
//! A commit through Raft costs a sync on a majority of the devices, which is too slow for each call. A
//! *lease* is the leader's permission to use an inode without asking. [`LeasedBackend`] lies between the
//! POSIX layer and the backend of `cluster`, and uses leases to answer calls without a commit:
//! - Under a shared lease, this node answers reads from its own state.
//! - Under an exclusive lease, this node applies changes in memory and answers at once. It runs the state
//!   machine's own `apply` on an *overlay*, a layer in memory over the committed state
//!   ([`raftstore::meta::Overlay`]), so its answers are those that the cluster will give.
//!
//! Changes of names and attributes wait in a *queue*, in their order. Written bytes wait in their file, and
//! enter the queue when they must commit, or at the close of a file that has few of them. A task, the
//! *flusher*, commits the queue in *batches*: on fsync, when another node needs a lease, when changes get
//! old, or when there are many. It commits one batch at a time. Changes that arrive meanwhile form the next
//! one.
//!
//! Other nodes see these changes all the same. Before the leader grants a conflicting lease, it *recalls*
//! this node's lease, and the node commits its changes and only then returns it. A node that cannot be
//! reached stops using its leases by its own clock, before the leader grants them to others. In that case,
//! and if the node dies, changes that no fsync has covered can be missed or lost.
//!
//! Some changes only the cluster can decide: sharing bytes between files, or a lock for which another node
//! waits. These are *direct* changes. This node first commits its queue, then proposes the direct change.
//! Until it has the answer, it makes no other change to the same inodes.
//!
//! The daemon creates one [`LeasedBackend`] with its [`WriteBehindOptions`], runs the flusher with
//! [`LeasedBackend::run`], and gives the leader's messages to the [`holder`].
//!
//! # Reading order
//! 1. The way of a call: `backend` repeats attempts until one succeeds, `state` decides each attempt, and
//!    `required_leases` says which leases a change needs.
//! 2. What is not committed yet: `pending` has the queue, `dirty_file` and `dirty` the written bytes.
//! 3. The way into the log: `schedule` chooses, `flusher` commits, `log_entries` builds the proposals, and
//!    `flush_requests` has the calls that wait.
//! 4. `closed_files`: the order in which changes survive the death of the node.
//! 5. `recall`: how a lease returns to the leader.
//!
//! The other modules each add one rule, and can be read alone. They cover limits (`options`, `memory_budget`,
//! `queue_limit`, `quota`, `freed_space`), fewer waits (`file_runs`, `tree_walk`, `sync_series`,
//! `preallocation`, `lock_waits`), and rare cases (`pauses`, `refusals`, `guards`).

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

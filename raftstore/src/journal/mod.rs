//! The journal is a node's write-ahead log. It stores Raft's entries and votes. An entry can have a
//! *payload*, the file data of small writes, so that one write to the journal makes both the bytes and their
//! metadata durable.
//!
//! An application's fsync waits for the journal, often on flash that makes only 30 to 250 durable writes a
//! second. So an append must cost the device one write and one flush, and concurrent appends must share them.
//!
//! # Method
//!
//! - **Group commit.** Callers queue *records*: entries, votes, truncations and purges. One thread writes the
//!   queued records as one *frame*, syncs once, and then completes their calls. There is no timer: records
//!   that arrive during a sync form the next frame.
//! - **Reused files.** Frames go into *segments*, files of a fixed size. On ext4, the sync of a growing file,
//!   or of blocks from `fallocate`, also commits ext4's own journal. The sync of overwritten blocks does not.
//!   So a second thread fills each segment with zeros in advance, and the journal overwrites it again and
//!   again. Each use of a file is a *generation*, with a new number. A segment ends with a *seal*, a frame
//!   that names the next generation. It costs a second sync, once for each segment.
//! - **Payload can outlive its entry.** Raft *purges* old entries from its log, but files may still refer to
//!   their payload. The journal keeps it until the daemon raises the *payload low watermark*, the log index
//!   below which no file uses any payload.
//!
//! # Invariants
//!
//! - A change is acknowledged only after the sync of its frame. ([`Journal::purge`] describes one exception.)
//! - A frame is written only after the previous one is durable, and frames are numbered without gaps. So only
//!   the last frame can be incomplete after a power cut. Recovery ([`Journal::open`]) ignores such a *torn
//!   tail*, and reports a bad frame before it as [`JournalError::Damaged`]. Later damage to the very last
//!   frame looks like a torn tail, and goes unnoticed.
//! - A segment is reused only after a durable frame says that it is no longer needed.
//! - A failed write or sync of a frame stops the journal for good. The kernel may have dropped the unwritten
//!   pages, so the success of a second sync would prove nothing.
//!
//! # Reading order
//!
//! 1. `format.rs` and `batch.rs`: the bytes, which docs/FORMAT.md draws.
//! 2. `journal.rs`: the interface. [`LogStore`] adapts it to openraft.
//! 3. `core.rs` and `log.rs`: the state in memory.
//! 4. `writer.rs` and `preparer.rs`: the two threads. `read.rs` has the reads.
//! 5. `recovery.rs` and `replay.rs`: the start after a crash.

mod batch;
mod bounds;
mod cache;
mod core;
mod error;
mod format;
#[expect(clippy::module_inception, reason = "the main type of the module")]
mod journal;
mod log;
mod log_store;
mod meter;
mod options;
mod preparer;
mod read;
mod recovery;
mod replay;
mod salvage;
mod scan;
mod segment;
mod stats;
mod writer;

pub use self::core::Completion;
pub use error::JournalError;
pub use journal::Journal;
pub use log_store::LogStore;
pub use options::{JournalOptions, StoreIdentity};
pub use recovery::{Recovery, TornTail};
pub use salvage::Salvage;
pub use stats::{JournalStats, SpaceCondition};

#[cfg(test)]
mod tests;

//! Records of the calls that programs make.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Something that programs on all nodes use. The checker treats each object separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Object {
    /// A file that is overwritten whole.
    Register(u8),
    /// A file that all append to.
    Log(u8),
    /// A name that programs rename new files to.
    Replaced(u8),
    /// A directory in which a few names are created, removed and renamed.
    Names(u8),
    /// A file with a fcntl lock.
    Lock(u8),
}

/// The operation that a program called.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Act {
    /// Overwrites a register, or renames a file with these contents over the name.
    Write(u64),
    /// Appends a record.
    Append(u64),
    /// Reads the whole file.
    Read,
    /// fsync of the file, or of the directory if the object consists of names.
    Sync,
    /// Creates a name with `O_EXCL`. The token becomes the file's mode.
    Create {
        /// Which name.
        slot: u8,
        /// Identifies the created file.
        token: u16,
    },
    /// Removes a name.
    Remove(u8),
    Move {
        /// Old name.
        from: u8,
        /// New name.
        to: u8,
        /// Flags of the call.
        how: RenameMode,
    },
    /// Reads the mode of a name.
    Lookup(u8),
    /// Checks whether a name is in a listing.
    List(u8),
    /// Takes the lock without waiting.
    Lock,
    Unlock,
    /// Writes to the file while holding its lock.
    Guarded,
    /// Prepares another call: opens a file, or creates one that will be renamed.
    Prepare,
}

/// Flags of a rename.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// No flags.
    Replace,
    /// `RENAME_NOREPLACE`.
    Keep,
    /// `RENAME_EXCHANGE`.
    Exchange,
}

/// The result of a call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Success.
    Done,
    /// Success, with what the call returned: records, a token, or 0 for a missing name.
    Saw(Vec<u64>),
    /// An error that changes of other programs explain: `EEXIST`, `ENOENT`, or `EAGAIN` for a lock.
    Refused,
    /// Contents that no program has written.
    Torn(String),
    /// Any other error.
    Failed(i32),
}

/// A program's call.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Call {
    pub object: Object,
    /// The node on which it was made.
    pub node: usize,
    /// When it began, by [`now_us`].
    pub start_us: u64,
    /// When it returned.
    pub end_us: u64,
    pub act: Act,
    pub outcome: Outcome,
    /// For an fsync: when its file was opened. This identifies the open file, because each one reports a loss
    /// separately.
    pub opened_us: u64,
}

/// The monotonic clock, the same for all processes.
#[must_use]
pub fn now_us() -> u64 {
    let now = nix::time::ClockId::CLOCK_MONOTONIC.now().unwrap();
    u64::try_from(std::time::Duration::from(now).as_micros()).unwrap()
}

impl Call {
    /// Describes the call, with times relative to `origin_us`.
    #[must_use]
    pub fn describe(&self, origin_us: u64) -> String {
        let outcome = match &self.outcome {
            Outcome::Saw(found) if found.len() > 6 => {
                format!(
                    "Saw({} records, the last are {:?})",
                    found.len(),
                    &found[found.len() - 6..]
                )
            }
            other => format!("{other:?}"),
        };
        format!(
            "{} to {}  node {}  {:?} {:?}: {outcome}",
            Seconds(self.start_us, origin_us),
            Seconds(self.end_us, origin_us),
            self.node,
            self.object,
            self.act,
        )
    }
}

/// Displays the first time in seconds after the second.
pub struct Seconds(pub u64, pub u64);

impl fmt::Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == u64::MAX {
            return write!(f, "the end");
        }
        write!(f, "{:8.4}", (self.0 as f64 - self.1 as f64) / 1e6)
    }
}

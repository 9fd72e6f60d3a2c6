//! Why a backup, a trial restore or a restore has failed. The texts are for the administrator: a command
//! prints them, and `status` shows those of a backup run. Several variants have restic's words and the same
//! text, because callers react to them differently.

use std::io;
use std::path::{Path, PathBuf};

use bramble_base::human::{human_bytes, human_time, printable};
use bramble_base::tree::SpaceShortage;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("restic is not installed: run `apt install restic` on each node")]
    NoRestic,
    #[error("cannot run restic: {0}")]
    Process(io::Error),
    /// restic's own words.
    #[error("restic: {0}")]
    Restic(String),
    /// restic finds no repository at the address.
    #[error("restic: {0}")]
    NoRepository(String),
    /// Another restic uses the repository, or has died within the last half hour.
    #[error("restic: {0}")]
    Locked(String),
    /// restic has written a snapshot, but could not read all files.
    #[error("restic: {0}")]
    Unread(String),
    /// `words` is empty, or has restic's last error in brackets.
    #[error("restic has moved no data for {}{words}", human_time(*timeout_s))]
    Stalled { timeout_s: u64, words: String },
    /// Has the limit in bytes.
    #[error("restic needs more than {} of memory: raise the limit with `bramble backup to --memory`", human_bytes(*.0))]
    Memory(u64),
    #[error("the restore has stopped before the cluster is full: {0}")]
    NoSpace(SpaceShortage),
    #[error(
        "its snapshot `bramble-backup` was removed during the run, by a command or because a write needed the room. The \
         earlier backups stay"
    )]
    /// Bramble's snapshot of the volume, from which restic reads, is gone.
    SnapshotRemoved,
    /// The worker has lost its claim to the run, or its daemon has ended.
    #[error("the run was stopped")]
    Stopped,
    #[error("cannot understand the output of restic: {0}")]
    Output(String),
    #[error("the repository exists, and has another key: give that key with --key-file")]
    WrongKey,
    /// A trial restore has found this difference.
    #[error("the backup differs from the snapshot: {0}")]
    Differs(String),
    #[error("{}: {}", printable(.0), .1)]
    File(PathBuf, io::Error),
    /// The text says what the administrator can do.
    #[error("{0}")]
    Refused(String),
    /// The daemon's own words.
    #[error("{0}")]
    Daemon(String),
}

impl BackupError {
    /// For `map_err`: names the file at which an I/O error has happened.
    pub(super) fn at<E: Into<io::Error>>(path: &Path) -> impl Fn(E) -> Self {
        |error| Self::File(path.to_owned(), error.into())
    }

    pub(super) fn output(error: impl std::fmt::Display) -> Self {
        Self::Output(error.to_string())
    }
}

/// A worker's reports carry errors as text.
impl From<BackupError> for String {
    fn from(error: BackupError) -> Self {
        error.to_string()
    }
}

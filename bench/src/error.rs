//! Errors of the benchmark and the lab.

use std::io;
use std::path::{Path, PathBuf};

use bramble_hosts::HostError;

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a benchmark failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A job file has an option or a value that this program does not support.
    #[error("{file}:{line}: {what}")]
    JobFile {
        /// The file's name as the user gave it.
        file: String,
        /// The line, counted from 1.
        line: usize,
        /// What is wrong, and what to write instead.
        what: String,
    },
    /// A system call failed, on the measured directory or on one of the benchmark's own files.
    #[error("{doing}: {source}")]
    Io {
        /// The failed action, with the file's name.
        doing: String,
        source: io::Error,
    },
    /// The filesystem returned different bytes than the job had written.
    #[error("WRONG DATA in {file} at offset {offset}: {what}")]
    Verify {
        /// The file's path in the measured directory.
        file: String,
        /// Offset of the block in bytes.
        offset: u64,
        /// How the block differs from what was written.
        what: String,
    },
    /// A report could not be read.
    #[error("{path} is not a report of bramble-bench or of fio --output-format=json: {source}")]
    Report {
        /// The report's file.
        path: PathBuf,
        source: serde_json::Error,
    },
    /// A program that the lab started has failed.
    #[error("`{command}` failed: {what}")]
    Command {
        /// The program with its arguments.
        command: String,
        /// Its exit status, and the last lines that it printed.
        what: String,
    },
    /// A row of the lab is invalid, because its writer may have had another role than the row requires.
    #[error("host 1 did not lead the cluster during the whole row")]
    LeaderChanged,
    /// The request is invalid, or the machine lacks something. The text says what to do.
    #[error("{0}")]
    Usage(String),
}

impl Error {
    /// The error number for fio's JSON: the system's errno, or 1 if there is none.
    #[must_use]
    pub fn number(&self) -> i32 {
        match self {
            Self::Io { source, .. } => source.raw_os_error().unwrap_or(1),
            _ => 1,
        }
    }

    /// For `map_err` after a system call on the file `path`. `doing` is a verb, such as `open`.
    pub fn io(doing: &str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Self {
        let doing = format!("cannot {doing} {}", path.as_ref().display());
        move |source| Self::Io { doing, source }
    }
}

impl From<HostError> for Error {
    fn from(error: HostError) -> Self {
        match error {
            HostError::Io { doing, source } => Self::Io { doing, source },
            HostError::Command { command, what } => Self::Command { command, what },
        }
    }
}

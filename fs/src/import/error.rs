//! Why `bramble import` fails. Each message is written for the administrator, and says what to do next.
//!
//! One variant is usually no failure: applications change the source during an import, so a file can vanish
//! at any moment. `ImportError::reading` recognises that as `Vanished`, and `unless_vanished` lets the caller
//! go on.

use std::io;
use std::path::{Path, PathBuf};

use bramble_base::human::human_bytes;
use bramble_base::tree::SpaceShortage;
use rustix::io::Errno;

use super::listing::NAMES_MAX;

pub(super) type ImportResult<T> = Result<T, ImportError>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportError {
    #[error("only root can copy owners and attributes: run the command with sudo")]
    NotRoot,
    #[error(
        "there is no terminal to ask on. Add --prepare while the stack runs, --stopped if it is stopped, or --stop \
         with a command that stops it"
    )]
    NoTerminal,
    #[error(
        "nobody has confirmed that the stack is stopped. Repeat the command: it keeps what it has copied"
    )]
    NotConfirmed,
    #[error("{0}")]
    Daemon(anyhow::Error),
    #[error("the source {0} does not exist. Give a directory, or SERVER:/VOLUME for a GlusterFS volume")]
    NoSource(PathBuf),
    #[error("the source {0} is not a directory")]
    SourceNotDirectory(PathBuf),
    #[error("the source {0} is empty. Is its filesystem mounted?")]
    EmptySource(PathBuf),
    #[error("{0} is in its directory, but cannot be read. Repair or remove it, and repeat the command")]
    Unreadable(PathBuf),
    #[error("the source {0} is in Bramble's filesystem already. For a GlusterFS volume, give SERVER:/VOLUME")]
    SourceInTree(PathBuf),
    #[error("the source {from} and the target {target} overlap: choose a target outside of the source")]
    Overlap { from: PathBuf, target: PathBuf },
    #[error("the source {0} contains this node's store: import its other directories one by one")]
    SourceHasStore(PathBuf),
    #[error(
        "{0} is a brick of GlusterFS, and may lack files or parts of them. Give SERVER:/VOLUME as the source"
    )]
    Brick(PathBuf),
    #[error("another filesystem is mounted at {0}: unmount it, or import the directories one by one")]
    OtherFilesystem(PathBuf),
    #[error("{0} has more than {NAMES_MAX} names: import its directories one by one")]
    TooManyNames(PathBuf),
    #[error(
        "cannot mount the GlusterFS volume {volume}: {why}. Is glusterfs-client installed, and does that server \
         run? SERVER:/VOLUME as the source names another server"
    )]
    GlusterMount { volume: String, why: String },
    #[error(
        "a brick of the distributed volume {0} is offline, so listings may lack files. `gluster volume status` \
         names the brick: start it"
    )]
    BrickOffline(String),
    #[error(
        "{path} is not in Bramble's filesystem, which is mounted at {mount}. Give a directory below that, or a \
         path relative to it, without .."
    )]
    OutsideTree { path: PathBuf, mount: PathBuf },
    #[error("Bramble itself uses {0}: an import cannot write there")]
    Reserved(PathBuf),
    #[error("another import into {0} runs, maybe on another node: wait until it has ended")]
    Busy(PathBuf),
    #[error("{target} has an import from {origin}. Give that source, or choose another target")]
    OtherOrigin { target: PathBuf, origin: String },
    #[error(
        "the import into {0} has finished, and its files may be newer than the source now. Nothing was changed. \
         Start the stack on them. To import again, delete them first"
    )]
    Finished(PathBuf),
    #[error("{0} has files that this import did not make. Move them away, or choose another target")]
    NotEmpty(PathBuf),
    #[error("{0} is in the way, and this import did not make it. Move it away, and repeat the command")]
    InTheWay(PathBuf),
    #[error(
        "another program has changed {0} since the import copied it. Does the stack use the new place already? To \
         copy the file again, move it away and repeat the command"
    )]
    Altered(PathBuf),
    #[error(
        "the copy needs {} more, and {target} has room for {}. Free some space, or raise the volume's limit",
        human_bytes(*needed_bytes),
        human_bytes(*free_bytes)
    )]
    NoSpace {
        target: PathBuf,
        needed_bytes: u64,
        free_bytes: u64,
    },
    #[error(
        "the import has stopped before the cluster is full: {shortage}.\nTo go on, delete files or snapshots, and repeat the \
         command. With --no-space-check, the import may fill the cluster, and cost snapshots that expire.\nTo give up, remove the copies in {target}"
    )]
    NearlyFull {
        shortage: SpaceShortage,
        target: PathBuf,
    },
    #[error("{0} differs from what the import has written. Repeat the command")]
    Mismatch(PathBuf),
    #[error("the stack has not stopped: {0}")]
    StillInUse(String),
    #[error("the command of {option} has failed: {why}")]
    Hook { option: &'static str, why: String },
    /// Wraps an error that comes while the applications are stopped, so that the administrator starts them
    /// again.
    #[error(
        "{0}\nThe import is not finished, and the source is unchanged. Start the stack there again, or repeat the command"
    )]
    AfterStop(Box<ImportError>),
    #[error(
        "{count} name(s) in the source have changed after the last pass, for example {example}. The copy lacks these \
         changes. Stop the program that still uses the source, and copy them by hand"
    )]
    LateChanges { count: usize, example: PathBuf },
    #[error("cannot {action} {path}: {cause}")]
    Io {
        action: &'static str,
        path: PathBuf,
        cause: io::Error,
    },
    /// A pass skips such a file, and the next pass sees what has become of it.
    #[error("{0} was removed or replaced while the import read it")]
    Vanished(PathBuf),
}

impl ImportError {
    /// An error that reads "cannot `action` `path`".
    pub(super) fn io(action: &'static str, path: &Path, cause: impl Into<io::Error>) -> Self {
        Self::Io {
            action,
            // Collecting the components drops a trailing slash.
            path: path.components().collect(),
            cause: cause.into(),
        }
    }

    /// Classifies an error from a tree that applications change meanwhile: `Vanished` if the file or a
    /// directory above it seems removed or replaced, and otherwise `Io`.
    pub(super) fn reading(path: &Path, cause: impl Into<io::Error>) -> Self {
        let cause = cause.into();
        match Errno::from_io_error(&cause) {
            // GlusterFS reports a file that another client has removed with ESTALE or EBADFD.
            Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::STALE | Errno::BADFD) => {
                Self::Vanished(path.to_owned())
            }
            _ => Self::io("read", path, cause),
        }
    }
}

/// Returns `None` for a file that has vanished.
pub(super) fn unless_vanished<T>(result: ImportResult<T>) -> ImportResult<Option<T>> {
    match result {
        Err(ImportError::Vanished(_)) => Ok(None),
        result => result.map(Some),
    }
}

//! Creates a directory in which root can write safely. `bramble demo` uses it.
//!
//! The demo runs as root, and by default works under a well-known name in the directory for temporary files.
//! If another user could put a symbolic link there, or replace a directory on the way, he could make root
//! write or delete anywhere.
//!
//! So the path is checked name by name from the root, including the targets of symbolic links. Each name is
//! checked before the next one is used, so no other user can change a part that has passed. The rules are:
//!
//! - Each directory and each link belongs to root, to the user of this process, or to the user who ran sudo.
//! - A directory on the way is writable only for its owner, or has the sticky bit, as /tmp has.
//! - The last directory is writable only for its owner.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// As many links as Linux follows in one path.
const LINKS_MAX: u32 = 40;
/// The write permissions of the group and of all other users.
const WRITABLE_BY_OTHERS: u32 = 0o022;

#[derive(Debug, thiserror::Error)]
pub(super) enum TrustedDirError {
    #[error(
        "another user can change {0}, and could redirect what root writes there: choose another directory"
    )]
    Shared(PathBuf),
    #[error("cannot use {0}: {1}")]
    Io(PathBuf, io::Error),
}

/// Creates the directory at the absolute path `dir`, or checks an existing one.
pub(super) fn create(dir: &Path) -> Result<(), TrustedDirError> {
    // The user who ran sudo has root's rights already.
    let caller = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    let owners = [0, rustix::process::geteuid().as_raw(), caller.unwrap_or(0)];

    // The sticky bit only protects names that exist. In the last directory, another user could still create a
    // name before root does, so the bit is not enough there.
    if walk(dir, &owners, &mut 0)? & WRITABLE_BY_OTHERS != 0 {
        return Err(TrustedDirError::Shared(dir.to_owned()));
    }
    Ok(())
}

/// Checks each part of `path` before it uses the next one, and creates those that are missing. Returns the
/// mode of the directory at which the path ends. `owners` are the trusted users, and `links` counts the
/// symbolic links followed so far.
fn walk(path: &Path, owners: &[u32], links: &mut u32) -> Result<u32, TrustedDirError> {
    let mut reached = PathBuf::new();
    let mut mode = 0;
    for part in path.components() {
        let next = reached.join(part);
        let failed = |error| TrustedDirError::Io(next.clone(), error);
        if next.symlink_metadata().is_err() {
            DirBuilder::new().mode(0o755).create(&next).map_err(failed)?;
        }

        let found = next.symlink_metadata().map_err(failed)?;
        mode = found.mode();
        // Whether others can replace the names in this directory. The mode of a link has no meaning.
        let is_open = !found.is_symlink() && mode & WRITABLE_BY_OTHERS != 0 && mode & libc::S_ISVTX == 0;
        if is_open || !owners.contains(&found.uid()) {
            return Err(TrustedDirError::Shared(next));
        }

        if found.is_symlink() {
            *links += 1;
            if *links > LINKS_MAX {
                return Err(failed(rustix::io::Errno::LOOP.into()));
            }
            mode = walk(
                &reached.join(fs::read_link(&next).map_err(failed)?),
                owners,
                links,
            )?;
        }
        reached = next;
    }
    Ok(mode)
}

//! Compares the archive of a backup with the snapshot from which it was made.

use std::fs::{self, File, FileType};
use std::io::Read;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::error::BackupError;
use super::tar::{self, TarEntry, TarKind};

const BUFFER_BYTES: usize = 256 << 10;

/// The archive must have the directory `top` of `directory`, with all that is below it.
pub(super) fn compare(archive: &mut impl Read, directory: &Path, top: &str) -> Result<(), BackupError> {
    let (mut entries, mut buffer) = (0_u64, vec![0; 2 * BUFFER_BYTES]);
    while let Some(entry) = tar::next_entry(archive).map_err(BackupError::output)? {
        if let Some(what) = difference(archive, &entry, &directory.join(&entry.path), &mut buffer)? {
            let name = entry.path.strip_prefix(top).unwrap_or(&entry.path);
            return Err(BackupError::Differs(format!("/{} {what}", name.display())));
        }
        tar::skip_padding(archive, entry.size).map_err(BackupError::output)?;
        entries += 1;
    }
    match count(&directory.join(top))? {
        expected if expected == entries => Ok(()),
        expected => Err(BackupError::Differs(format!(
            "the backup has {entries} of {expected} files and directories"
        ))),
    }
}

fn difference(
    archive: &mut impl Read,
    entry: &TarEntry,
    path: &Path,
    buffer: &mut [u8],
) -> Result<Option<&'static str>, BackupError> {
    let found = match path.symlink_metadata() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(Some("is only in the backup"));
        }
        found => found.map_err(BackupError::at(path))?,
    };
    let attributes = [found.mode() & 0o7777, found.uid(), found.gid()].map(u64::from);
    Ok(match entry.kind {
        kind if Some(kind) != kind_of(found.file_type()) => Some("has another type"),
        _ if attributes != [entry.mode & 0o7777, entry.uid, entry.gid] => Some("has another owner or mode"),
        TarKind::Directory => None,
        TarKind::Symlink => {
            let target = fs::read_link(path).map_err(BackupError::at(path))?;
            (target.as_os_str() != entry.target.as_os_str()).then_some("has another target")
        }
        TarKind::File if found.len() != entry.size => Some("has another size"),
        TarKind::File => (!has_same_bytes(archive, path, entry.size, buffer)?).then_some("has other bytes"),
    })
}

fn has_same_bytes(
    archive: &mut impl Read,
    path: &Path,
    size: u64,
    buffer: &mut [u8],
) -> Result<bool, BackupError> {
    #[expect(clippy::disallowed_methods, reason = "a file of the mount, not of the store")]
    let mut file = File::open(path).map_err(BackupError::at(path))?;
    let (saved, original) = buffer.split_at_mut(BUFFER_BYTES);
    let mut left_bytes = size;
    while left_bytes > 0 {
        let len = usize::try_from(left_bytes).map_or(BUFFER_BYTES, |left| left.min(BUFFER_BYTES));
        archive
            .read_exact(&mut saved[..len])
            .map_err(BackupError::output)?;
        file.read_exact(&mut original[..len])
            .map_err(BackupError::at(path))?;
        if saved[..len] != original[..len] {
            return Ok(false);
        }
        left_bytes -= len as u64;
    }
    Ok(true)
}

/// `None` for pipes, sockets and devices. They have no bytes, and restic leaves them out of an archive.
fn kind_of(kind: FileType) -> Option<TarKind> {
    let kinds = [
        (kind.is_file(), TarKind::File),
        (kind.is_dir(), TarKind::Directory),
        (kind.is_symlink(), TarKind::Symlink),
    ];
    kinds.into_iter().find_map(|(is_so, kind)| is_so.then_some(kind))
}

/// Counts `top` and the entries below it that an archive must have.
fn count(top: &Path) -> Result<u64, BackupError> {
    let (mut entries, mut directories) = (1, vec![top.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).map_err(BackupError::at(&directory))? {
            let entry = entry.map_err(BackupError::at(&directory))?;
            let kind = kind_of(entry.file_type().map_err(BackupError::at(&directory))?);
            entries += u64::from(kind.is_some());
            if kind == Some(TarKind::Directory) {
                directories.push(entry.path());
            }
        }
    }
    Ok(entries)
}

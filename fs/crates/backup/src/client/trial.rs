//! The *trial restore*: proves that a new backup comes back, by comparing it with the snapshot from which it
//! was made. The worker runs it for some volumes, right after their save.
//!
//! The trial takes the steps of a restore on a new cluster, without restic's cache: it lists the backups,
//! reads the description, and fetches all files. But a whole restore would need space for a second copy, wear
//! the devices, and fail in the daemon's sandbox, which forbids some kinds of files. So `restic dump` sends
//! the backup through a pipe, as a tar archive. Only a sample of small files is really restored, to test that
//! command too.
//!
//! The trial compares names, types, owners, modes, link targets and all bytes, and counts the entries to find
//! missing ones. It does not compare times, extended attributes and hard links.

use std::collections::BTreeSet;
use std::fs::{self, File, FileType};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use bramble_base::human::moment::WantedMoment;

use super::catalog::StoredBackup;
use super::error::BackupError;
use super::missing::PathSet;
use super::repository::{ResticRepository, SNAPSHOT_NAME};
use super::survey::unless_vanished;
use super::tar::{self, TarEntry, TarKind};

const BUFFER_BYTES: usize = 256 << 10;
const SAMPLE_FILES_MAX: usize = 16;
const SAMPLE_FILE_BYTES_MAX: u64 = 256 << 10;

/// Paths in restic's snapshot, with their bytes.
type TrialSample = Vec<(PathBuf, Vec<u8>)>;

/// Fails unless the backup `id` equals the snapshot in `directory`, without the `skipped` paths. `on_bytes`
/// gets the bytes that are done, and the total.
pub(super) fn prove(
    repository: &ResticRepository,
    volume: &str,
    id: &str,
    (directory, skipped): (&Path, &BTreeSet<PathBuf>),
    on_bytes: &dyn Fn(u64, u64),
) -> Result<(), BackupError> {
    let repository = repository.uncached();
    let catalog = repository.catalog()?;
    let backup = catalog
        .best(volume, &WantedMoment::Named(id.into()))
        .ok_or_else(|| BackupError::Refused("the repository does not list the new backup".into()))?;
    repository
        .description(backup)
        .map_err(|error| BackupError::Refused(format!("cannot read the description: {error}")))?;

    let sample = repository
        .0
        .run(repository.0.command(&["dump", id, "/"]), |archive| {
            let mut archive = CountedReader {
                inner: archive,
                bytes: 0,
                on_bytes: &|bytes| on_bytes(bytes, backup.bytes),
            };
            match backup.top() {
                "" => compare(&mut archive, &directory.join(SNAPSHOT_NAME), "", skipped),
                top => compare(&mut archive, directory, top, skipped),
            }
        })?;
    restore_sample(&repository, backup, &sample)
}

/// Reports how many bytes have been read so far.
struct CountedReader<'a> {
    inner: &'a mut dyn Read,
    bytes: u64,
    on_bytes: &'a dyn Fn(u64),
}

impl Read for CountedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(buffer)?;
        self.bytes += len as u64;
        (self.on_bytes)(self.bytes);
        Ok(len)
    }
}

/// Restores the sample with `restic restore`, into restic's cache directory on this node, and checks its
/// bytes.
fn restore_sample(
    repository: &ResticRepository,
    backup: &StoredBackup,
    sample: &TrialSample,
) -> Result<(), BackupError> {
    if sample.is_empty() {
        return Ok(());
    }
    let target = repository.0.cache.join("trial");
    // The files of an interrupted trial must not count for this one.
    unless_vanished(fs::remove_dir_all(&target), &target)?;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&target)
        .map_err(BackupError::at(&target))?;

    let paths = PathSet(sample.iter().map(|(path, _)| path.clone()).collect());
    let command = repository.restore_command(backup, &paths, &target, repository.version()?);
    let ended = repository.0.run(command, |_| Ok(()));
    // In the sandbox, restic cannot set all attributes, and so can fail. Only the bytes count: restic's error
    // is returned only to explain wrong ones.
    let wrong = first_wrong(sample, &target);
    fs::remove_dir_all(&target).map_err(BackupError::at(&target))?;

    let Some(path) = wrong? else {
        return Ok(());
    };
    ended?;
    Err(BackupError::Differs(format!(
        "{} is not restored",
        path.display()
    )))
}

/// The first file of the sample that is missing in `target`, or has other bytes.
fn first_wrong<'a>(sample: &'a TrialSample, target: &Path) -> Result<Option<&'a Path>, BackupError> {
    for (path, bytes) in sample {
        let restored = target.join(path);
        if unless_vanished(fs::read(&restored), &restored)?.as_ref() != Some(bytes) {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Fails unless the archive has exactly the directory `top` of `directory`, with all that is below it.
/// Returns the first few small files as the sample.
pub(super) fn compare(
    archive: &mut impl Read,
    directory: &Path,
    top: &str,
    skipped: &BTreeSet<PathBuf>,
) -> Result<TrialSample, BackupError> {
    let mut entries = 0_u64;
    let mut buffer = vec![0; 2 * BUFFER_BYTES];
    let mut sample = Vec::new();
    while let Some(entry) = tar::next_entry(archive).map_err(BackupError::output)? {
        // The entry's bytes are either `kept` for the sample, or still in the `rest` of the archive.
        let mut rest = archive.by_ref().take(entry.size);
        let mut kept = Vec::new();
        if sample.len() < SAMPLE_FILES_MAX && entry.size <= SAMPLE_FILE_BYTES_MAX {
            rest.read_to_end(&mut kept).map_err(BackupError::output)?;
        }

        let mut bytes = kept.as_slice().chain(rest);
        if let Some(what) = difference(&mut bytes, &entry, &directory.join(&entry.path), &mut buffer)? {
            let name = entry.path.strip_prefix(top).unwrap_or(&entry.path);
            return Err(BackupError::Differs(format!("/{} {what}", name.display())));
        }

        io::copy(&mut bytes, &mut io::sink()).map_err(BackupError::output)?;
        tar::skip_padding(archive, entry.size).map_err(BackupError::output)?;
        entries += 1;
        if !kept.is_empty() {
            sample.push((entry.path, kept));
        }
    }

    // Each entry of the archive matches a file. Equal counts then prove that none is missing. An archive has
    // no entry for its own root.
    let expected = count(&directory.join(top), skipped)? - u64::from(top.is_empty());
    if expected != entries {
        let what = format!("the backup has {entries} of {expected} files and directories");
        return Err(BackupError::Differs(what));
    }
    Ok(sample)
}

/// How the file at `path` differs from `entry`, as the end of a sentence. `archive` has the entry's bytes.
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
fn count(top: &Path, skipped: &BTreeSet<PathBuf>) -> Result<u64, BackupError> {
    let mut entries = 1;
    let mut directories = vec![top.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).map_err(BackupError::at(&directory))? {
            let entry = entry.map_err(BackupError::at(&directory))?;
            let kind = kind_of(entry.file_type().map_err(BackupError::at(&directory))?);
            if kind.is_none() || skipped.contains(&entry.path()) {
                continue;
            }

            entries += 1;
            if kind == Some(TarKind::Directory) {
                directories.push(entry.path());
            }
        }
    }
    Ok(entries)
}

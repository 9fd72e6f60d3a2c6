//! Fetches all files of a backup that can be read, in as many attempts as that takes. Each restore of a
//! volume or of a tree uses this.
//!
//! **Problem.** A download can take hours, the connection can break, and a repository can be damaged. restic
//! then leaves damaged files among the whole ones, and version 0.14 cannot continue a restore.
//!
//! **Method.** A download has a directory of its own in the mount, with these entries:
//!
//! - `attempt`: restic writes there.
//! - `files`: after each attempt, the whole files move there.
//! - `missing`: the list of the paths that have not come back. The next attempt asks only for these, also in
//!   a later command.
//! - `errors`: restic's error output, which names the damaged files.
//!
//! Attempts are repeated while they bring more files, or while the repository comes back after an outage. The
//! download stops before it fills the cluster, unless the administrator allows that.
//!
//! **Invariants.**
//! - A file counts as whole only if restic has reached its end without naming that file in an error.
//! - A path leaves the list only after its bytes are committed. So the list is right after a crash.
#![expect(clippy::disallowed_methods, reason = "files of the mount, not of the store")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write as _};
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_base::tree::FreeSpaceGuard;
use raftstore::clock::{Clock as _, SystemClock};
use raftstore::compression::DecodedSize;

use super::catalog::StoredBackup;
use super::description::SparseFile;
use super::error::BackupError;
use super::missing::PathSet;
use super::preallocation::refuse_fallocate;
use super::repository::ResticRepository;
use super::restic::{PausedRestic, ResticObserver, literal_pattern};
use super::restore::VolumeRestorer;
use super::survey::{TreeSurvey, leads_down, unless_vanished, visit_files};
use crate::results::ByteProgress;

/// From this version on, restic can write holes.
const SPARSE_VERSION: (u32, u32) = (0, 15);
/// From this version on, restic keeps the right parts of the files that it finds.
const RESUMING_VERSION: (u32, u32) = (0, 17);
const ATTEMPTS_MAX: u32 = 100;
const RECONNECT_PAUSE: Duration = Duration::from_secs(3);
/// In a sparse file, a block of this size becomes a hole if it has only zeros.
const BLOCK_BYTES: usize = 64 << 10;
/// The download of a sparse file reports its progress, and checks the free space, after each such amount.
const REPORTED_BYTES: u64 = 1 << 20;

/// What a restore tells the command that runs it.
pub enum DownloadEvent<'a> {
    Progress(ByteProgress),
    /// The repository cannot be reached, and the restore waits for it.
    Waiting(&'a BackupError),
    /// What the administrator must know at once, in whole sentences.
    Note(&'a str),
}

/// The download of one backup.
pub(super) struct BackupDownload<'a> {
    pub(super) restorer: &'a VolumeRestorer<'a>,
    pub(super) backup: &'a StoredBackup,
    /// The files with large holes, from the backup's description.
    pub(super) sparse_files: &'a [SparseFile],
    /// Paths in restic's snapshot.
    pub(super) wanted: PathSet,
    /// Paths below these that need no download.
    pub(super) unwanted: PathSet,
    /// The size of all that the backup has and that is not downloaded.
    pub(super) unwanted_bytes: u64,
    /// The shell command that removes this download.
    pub(super) cleanup: String,
    /// Has the entries `attempt`, `files`, `missing` and `errors`. It belongs to this download alone.
    pub(super) directory: PathBuf,
}

/// The paths that have not come back, and why.
pub(super) struct DownloadFailure {
    pub(super) missing: PathSet,
    pub(super) cause: BackupError,
}

impl ResticRepository {
    /// The `restic restore` that writes at least `paths` to `target`. `version` is restic's.
    pub(super) fn restore_command(
        &self,
        backup: &StoredBackup,
        paths: &PathSet,
        target: &Path,
        version: (u32, u32),
    ) -> Command {
        let mut command = self.0.command(&["restore", "--no-lock", "--quiet", &backup.id]);
        command
            .arg("--target")
            .arg(target)
            .args((version >= SPARSE_VERSION).then_some("--sparse"));
        if !paths.covers(Path::new("")) {
            for pattern in paths.patterns() {
                command.arg("--include").arg(pattern);
            }
        }

        refuse_fallocate(&mut command);
        command
    }
}

impl VolumeRestorer<'_> {
    /// Waits until the repository answers. Returns whether it was away. Fails if it stays away for the
    /// timeout.
    pub(super) fn await_repository(&self) -> Result<bool, BackupError> {
        let Err(error) = self.repository.snapshot_ids() else {
            return Ok(false);
        };
        (self.on_event)(DownloadEvent::Waiting(&error));
        let began = SystemClock.monotonic();
        loop {
            std::thread::sleep(RECONNECT_PAUSE);
            let listed = self.repository.snapshot_ids();
            if listed.is_ok()
                || SystemClock.monotonic().since(began).as_secs() >= self.repository.0.settings.timeout_s
            {
                return listed.map(|_| true);
            }
        }
    }
}

impl BackupDownload<'_> {
    /// The directory with the whole files.
    pub(super) fn top(&self) -> PathBuf {
        self.files().join(self.backup.top())
    }

    /// The file that lists the missing paths. While it exists, a later command can continue the download.
    pub(super) fn list(&self) -> PathBuf {
        self.directory.join("missing")
    }

    /// The paths that have not come back yet. `None` before the first attempt.
    pub(super) fn recorded_missing(&self) -> Result<Option<PathSet>, BackupError> {
        let recorded = unless_vanished(fs::read(self.list()), &self.list())?;
        Ok(recorded.map(|lines| PathSet::from_lines(&lines)))
    }

    fn files(&self) -> PathBuf {
        self.directory.join("files")
    }

    fn target(&self) -> PathBuf {
        self.directory.join("attempt")
    }

    /// Returns `None` if all wanted files are whole, and otherwise those that the attempts could not get.
    pub(super) fn run(&self) -> Result<Option<DownloadFailure>, BackupError> {
        let version = self.restorer.repository.version()?;
        self.restorer.tree.make_private(&self.directory)?;
        self.restorer.tree.make_directories(&self.top())?;
        for above in self.wanted.0.iter().filter_map(|path| path.parent()) {
            self.restorer.tree.make_directories(&self.files().join(above))?;
        }

        // Warn if the files may not fit.
        if let Some(warning) = self
            .free_space_guard()
            .and_then(|guard| guard.warning(self.missing_size().ok()?))
        {
            (self.restorer.on_event)(DownloadEvent::Note(&warning));
        }

        let mut missing = self.recorded_missing()?.unwrap_or_else(|| self.wanted.clone());
        self.record(&missing)?;
        let mut attempts = 0;
        while !missing.0.is_empty() {
            attempts += 1;
            let (failed, cause) = match self.attempt(&missing, version) {
                Err(error @ BackupError::NoSpace(_)) => return Err(self.stopped_for_space(&error, version)),
                attempt => attempt?,
            };
            self.keep_whole(Path::new(""), &missing, &failed)?;
            let left = missing.intersection(&failed);

            // Another attempt is worth it if this one has brought files. Even a useless first attempt gets a
            // second, because a connection can break and come back before anybody looks.
            let has_hope = attempts == 1 || left != missing;
            missing = left;
            self.record(&missing)?;

            if missing.0.is_empty() {
                break;
            }
            let Some(cause) = cause else { break };
            match self.restorer.await_repository() {
                Ok(was_away) if (was_away || has_hope) && attempts < ATTEMPTS_MAX => {}
                waited => {
                    return Ok(Some(DownloadFailure {
                        missing,
                        cause: waited.err().unwrap_or(cause),
                    }));
                }
            }
        }
        Ok(None)
    }

    fn free_space_guard(&self) -> Option<FreeSpaceGuard<'_>> {
        self.restorer
            .options
            .checks_space
            .then(|| self.restorer.tree.free_space_guard())
    }

    /// The error for a download that has stopped before the cluster is full, with advice.
    fn stopped_for_space(&self, error: &BackupError, version: (u32, u32)) -> BackupError {
        if version < RESUMING_VERSION {
            // This restic cannot continue its half-written files, and applications need their space.
            let _ = remove_tree(&self.target());
        }
        BackupError::Refused(format!(
            "{error}.\nTo go on, delete files or snapshots, and repeat the command. With --no-space-check, the restore may \
             fill the cluster, and cost snapshots that expire.\nTo give up, run `{}`",
            self.cleanup
        ))
    }

    /// Replaces the list of missing paths atomically.
    fn record(&self, missing: &PathSet) -> Result<(), BackupError> {
        let new = self.list().with_extension("new");
        fs::write(&new, missing.to_lines()).map_err(BackupError::at(&new))?;
        // After a crash, the list must not vouch for bytes that were only in memory.
        self.restorer.daemon.flush()?;
        fs::rename(&new, self.list()).map_err(BackupError::at(&new))
    }

    /// Fetches the `missing` paths once, into `attempt`. Returns the paths that are not whole, and the cause
    /// if there are any.
    fn attempt(
        &self,
        missing: &PathSet,
        version: (u32, u32),
    ) -> Result<(PathSet, Option<BackupError>), BackupError> {
        let target = self.target();
        if version < RESUMING_VERSION {
            remove_tree(&target)?;
        }
        self.restorer.tree.make_directories(&target)?;

        let mut failed = PathSet::default();
        let mut cause = None;
        let mut total = self.missing_size()?;
        let mut asked = missing.clone();
        let mut excluded = self.unwanted.clone();

        // An old restic would fill holes with zeros. Fetch such files one by one, and leave them out
        // afterwards.
        let sparse_files: &[SparseFile] = if version < SPARSE_VERSION {
            self.sparse_files
        } else {
            &[]
        };
        for file in sparse_files.iter().filter(|file| leads_down(&file.path)) {
            let path = Path::new(self.backup.top()).join(&file.path);
            if missing.covers(&path) && !self.unwanted.covers(&path) {
                match self.fetch_sparse(&path, file, total) {
                    Ok(written_bytes) => total.0 = total.0.saturating_sub(written_bytes),
                    Err(error @ BackupError::NoSpace(_)) => return Err(error),
                    Err(error) => {
                        failed.0.insert(path.clone());
                        cause = Some(error);
                    }
                }
                asked.0.remove(&path);
                excluded.0.insert(path);
            }
        }
        if asked.0.is_empty() {
            return Ok((failed, cause));
        }

        let mut command = self
            .restorer
            .repository
            .restore_command(self.backup, &asked, &target, version);
        // restic takes `--include` or `--exclude`, but not both. The command has no `--include` if it asks
        // for all.
        if asked.covers(Path::new("")) {
            for path in &excluded.0 {
                command
                    .arg("--exclude")
                    .arg(literal_pattern(Path::new("/").join(path).as_os_str().as_bytes()));
            }
        }
        if let Some(failure) = self.run_restic(command, total)? {
            failed.0.extend(failure.missing.0);
            cause = Some(failure.cause);
            self.add_hard_links(&mut failed)?;
        }

        // restic succeeds if a pattern matches nothing. If a path was misread from an earlier error, its file
        // would then count as whole. So each path that was asked for must exist.
        for path in asked.0 {
            if let Err(error) = target.join(&path).symlink_metadata() {
                cause.get_or_insert_with(|| BackupError::at(&path)(error));
                failed.0.insert(path);
            }
        }
        Ok((failed, cause))
    }

    /// Runs a `restic restore` that should write about `total`. If it fails, returns the paths that it names
    /// as damaged, or everything if its errors are incomplete.
    fn run_restic(
        &self,
        mut command: Command,
        total: DecodedSize,
    ) -> Result<Option<DownloadFailure>, BackupError> {
        // The administrator waits, so restic may use all processors.
        command.env_remove("GOMAXPROCS");

        // The errors go to a file. A broken connection causes two for each restored file, which is too much
        // for the memory.
        let path = self.directory.join("errors");
        let errors = File::create(&path).map_err(BackupError::at(&path))?;
        // Set if that file lacks a line.
        let is_cut = AtomicBool::new(false);
        let on_event = self.restorer.on_event;
        let guard = self.free_space_guard();
        let observer = ResticObserver {
            on_error: Some(&|line| {
                is_cut.fetch_or((&errors).write_all(line).is_err(), Ordering::Relaxed);
            }),
            on_written: Some(&|done_bytes, restic| {
                on_event(DownloadEvent::Progress(ByteProgress {
                    done_bytes,
                    total_bytes: total.0,
                }));
                check_free_space(guard, total, done_bytes, || PausedRestic::new(restic))
            }),
            ..ResticObserver::default()
        };

        let cause = match self
            .restorer
            .repository
            .0
            .run_observed(command, &observer, |_| Ok(()))
        {
            Ok(()) => return Ok(None),
            Err(error @ BackupError::NoSpace(_)) => return Err(error),
            Err(cause) => cause,
        };

        let named = File::open(&path)
            .and_then(|errors| PathSet::from_errors(&mut BufReader::new(errors), &self.target()));
        let missing = match named.map_err(BackupError::at(&path))? {
            Some(named) if !is_cut.load(Ordering::Relaxed) => named,
            _ => PathSet::everything(),
        };
        Ok(Some(DownloadFailure { missing, cause }))
    }

    /// The size of the wanted files that are not whole yet, without the known holes.
    fn missing_size(&self) -> Result<DecodedSize, BackupError> {
        let present_bytes = TreeSurvey::of(&self.files(), &BTreeSet::new())?.bytes;
        let holes = self.sparse_files.iter().map(|file| file.hole_bytes);
        let needless = holes.chain([present_bytes, self.unwanted_bytes]);
        Ok(DecodedSize(needless.fold(self.backup.bytes, u64::saturating_sub)))
    }

    /// Fetches one file through `restic dump`, and writes its zeros as holes. Returns the number of written
    /// bytes.
    fn fetch_sparse(&self, path: &Path, file: &SparseFile, total: DecodedSize) -> Result<u64, BackupError> {
        let binary = &self.restorer.repository.0;
        let target = self.target().join(path);
        if let Some(parent) = target.parent() {
            self.restorer.tree.make_directories(parent)?;
        }

        let mut command = binary.command(&["dump", "--no-lock", &self.backup.id]);
        command.arg(Path::new("/").join(path));
        let on_bytes = |done_bytes, written_bytes| {
            (self.restorer.on_event)(DownloadEvent::Progress(ByteProgress {
                done_bytes,
                total_bytes: 0,
            }));
            check_free_space(self.free_space_guard(), total, written_bytes, || ())
        };
        let written_bytes = binary.run(command, |bytes| write_with_holes(bytes, &target, on_bytes))?;
        self.restorer
            .tree
            .set_attributes(&target, &(&file.attributes).into())?;
        Ok(written_bytes)
    }

    /// Adds the other hard links of the `failed` files, because restic reports only the first name of a
    /// damaged file.
    fn add_hard_links(&self, failed: &mut PathSet) -> Result<(), BackupError> {
        let target = self.target();
        let mut inodes = BTreeSet::new();
        for path in failed.0.iter().map(|path| target.join(path)) {
            if let Some(found) = unless_vanished(path.symlink_metadata(), &path)?
                && found.is_file()
                && found.nlink() > 1
            {
                inodes.insert(found.ino());
            }
        }

        if !inodes.is_empty() {
            visit_files(&target, &BTreeSet::new(), |path, found| {
                if found.is_some_and(|found| inodes.contains(&found.ino())) {
                    failed.0.extend(path.strip_prefix(&target).map(Path::to_owned));
                }
                ControlFlow::Continue(())
            })?;
        }
        Ok(())
    }

    /// Moves the files at or below `path` from `attempt` to `files`, if they were `missing` and have not
    /// `failed`. A tree without failures moves in one rename. Other directories are entered.
    fn keep_whole(&self, path: &Path, missing: &PathSet, failed: &PathSet) -> Result<(), BackupError> {
        let from = self.target().join(path);
        let to = self.files().join(path);
        let is_wanted = missing.covers(path);
        if failed.0.contains(path) || !(is_wanted || missing.has_within(path)) {
            return Ok(());
        }

        if is_wanted && !failed.has_within(path) {
            // An interrupted command can have moved a part of it.
            if self.restorer.tree.is_directory(&to)? {
                remove_tree(&to)?;
            }
            return fs::rename(&from, &to).map_err(BackupError::at(&to));
        }

        // Moving entries changes a directory's times, so its attributes are set afterwards. They come from
        // this attempt if the directory itself was missing, or if it lies above the wanted paths, which a
        // restore can need too. Otherwise an earlier attempt has brought them.
        let is_fresh = is_wanted || !self.wanted.covers(path) && self.restorer.tree.is_directory(&from)?;
        let attributes = self
            .restorer
            .tree
            .attributes(if is_fresh { &from } else { &to })?;
        self.restorer.tree.make_directories(&to)?;
        for name in self.restorer.tree.names(&from)? {
            self.keep_whole(&path.join(name), missing, failed)?;
        }
        self.restorer.tree.set_attributes(&to, &attributes)
    }
}

/// Fails if the download must stop for lack of space, after `written_bytes` of `total` have arrived. The
/// guard can call `pause`, whose result holds up further bytes until it is dropped.
fn check_free_space<P>(
    guard: Option<FreeSpaceGuard<'_>>,
    total: DecodedSize,
    written_bytes: u64,
    pause: impl FnOnce() -> P,
) -> Result<(), BackupError> {
    let rest = DecodedSize(total.0.saturating_sub(written_bytes));
    guard.map_or(Ok(()), |guard| {
        guard.check(rest, pause).map_err(BackupError::NoSpace)
    })
}

/// Succeeds if `path` is gone already.
pub(super) fn remove_tree(path: &Path) -> Result<(), BackupError> {
    unless_vanished(fs::remove_dir_all(path), path).map(drop)
}

/// Writes `bytes` to a new file, and leaves a hole for each block of zeros. `on_bytes` gets the numbers of
/// read and of written bytes. Returns the latter.
fn write_with_holes(
    bytes: &mut impl Read,
    path: &Path,
    on_bytes: impl Fn(u64, u64) -> Result<(), BackupError>,
) -> Result<u64, BackupError> {
    let failed = &BackupError::at::<io::Error>(path);
    let file = File::create(path).map_err(failed)?;
    let zeros = vec![0; BLOCK_BYTES];
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut offset = 0;
    let mut written_bytes = 0;

    while bytes
        .by_ref()
        .take(BLOCK_BYTES as u64)
        .read_to_end(&mut block)
        .map_err(failed)?
        > 0
    {
        if !zeros.starts_with(&block) {
            file.write_all_at(&block, offset).map_err(failed)?;
            written_bytes += block.len() as u64;
        }
        offset += block.len() as u64;
        block.clear();
        if offset.is_multiple_of(REPORTED_BYTES) {
            on_bytes(offset, written_bytes)?;
        }
    }

    // The file can end with a hole.
    file.set_len(offset).map_err(failed)?;
    Ok(written_bytes)
}

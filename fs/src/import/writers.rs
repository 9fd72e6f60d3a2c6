//! Finds applications that can still change files of the source of `bramble import`.
//!
//! A command that stops the applications can return before they have ended. So the import waits for two signs
//! of a writer before its last passes:
//!
//! - On this machine, /proc shows which processes have a file open or mapped for writing (`find_local`).
//! - On other machines, only write locks are visible, through GlusterFS (`find_lock`).
//!
//! Both check only the files in the import's record (`copies`). A writer on another machine without a lock
//! shows only by its changes, in a further pass or in `late_check`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use bramble_base::process::{FileMapping, file_mappings, process_ids};
use bramble_base::tree::OpenTree;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::process::{Flock, FlockType};

use super::error::{ImportError, ImportResult, unless_vanished};
use super::listing::{device_of, find_listed, open_for_reading};
use super::parallel;
use super::record::CopyStates;
use super::source::ImportSource;

/// A file that a process of this machine can write.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WritableFile {
    pid: u32,
    device: u64,
    pub(super) ino: u64,
}

/// Files that a process of this machine can write through a shared mapping. Such a write often changes no
/// time of the file. Mappings on other machines need no such care, because their pages arrive as ordinary
/// writes.
pub(super) fn mapped_files() -> Vec<WritableFile> {
    let of_process = |pid| {
        let mappings = file_mappings(pid)
            .into_iter()
            .filter(|mapping| mapping.changes_file);
        mappings.map(move |FileMapping { device, ino, .. }| WritableFile { pid, device, ino })
    };
    process_ids().flat_map(of_process).collect()
}

/// The files that processes of this machine have open for writing. Skips what cannot be read, since processes
/// end meanwhile.
fn files_open_for_writing() -> Vec<WritableFile> {
    let mut found = Vec::new();
    for pid in process_ids() {
        for link in fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten()
        {
            // The link in /proc has the owner's write permission if the file is open for writing.
            if !link
                .metadata()
                .is_ok_and(|link| link.permissions().mode() & 0o200 != 0)
            {
                continue;
            }

            // Without DONT_SYNC, a file of a hanging network filesystem would stop the import.
            if let Ok(stat) = rustix::fs::statx(CWD, link.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO) {
                let device = device_of(&stat);
                let ino = stat.stx_ino;
                found.push(WritableFile { pid, device, ino });
            }
        }
    }
    found
}

/// Whether an application has a write lock on the file, which is what would conflict with a read lock.
/// GlusterFS also knows the locks of other machines.
pub(super) fn is_locked(file: &File) -> bool {
    rustix::process::fcntl_getlk(file, &Flock::from(FlockType::ReadLock)).is_ok_and(|lock| lock.is_some())
}

/// Describes a process of this machine that can write a copied file of `source`.
pub(super) fn find_local(source: &ImportSource, copies: &CopyStates) -> Option<String> {
    let writable = files_open_for_writing().into_iter().chain(mapped_files());
    let writers: BTreeMap<_, _> = writable
        .filter(|file| source.device().is_none_or(|device| device == file.device))
        .map(|file| (file.ino, file.pid))
        .collect();

    let mut files = copies.iter().filter(|(_, state)| state.source.is_file());
    let (path, pid) = files.find_map(|(path, state)| Some((path, writers.get(&state.source.ino)?)))?;

    let process_name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let process_name = process_name.trim();
    let path = source.name().join(path);
    Some(format!(
        "{process_name} (process {pid}) can still write {}",
        path.display()
    ))
}

/// Describes a lock that a pass has seen, and that is still there. A database holds such a lock until it has ended.
pub(super) fn find_lock(source: &OpenTree, copies: &CopyStates) -> ImportResult<Option<String>> {
    let locked: Vec<_> = copies.iter().filter(|(_, state)| state.was_locked).collect();
    let still_locked = parallel::map(&locked, |(path, state)| {
        let opened = find_listed(source, path, &state.source).and_then(|(file, _)| {
            open_for_reading(&file).map_err(|error| ImportError::reading(&source.show(path), error))
        });
        let is_still_locked = unless_vanished(opened)?.is_some_and(|file| is_locked(&file));
        Ok(is_still_locked.then_some(Path::new(*path)))
    })?;

    let path = still_locked.into_iter().flatten().next();
    Ok(path.map(|path| format!("a program still has a lock on {}", source.show(path).display())))
}

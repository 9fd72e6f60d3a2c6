//! Finds programs that can still change files of the source.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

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

fn processes() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Files with a shared mapping that can write. Such a write often changes no time of the file.
pub(super) fn mapped_files() -> Vec<WritableFile> {
    let mut found = Vec::new();
    for pid in processes() {
        let maps = fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
        found.extend(
            String::from_utf8_lossy(&maps)
                .lines()
                .filter_map(|line| parse_mapping(pid, line)),
        );
    }
    found
}

fn parse_mapping(pid: u32, line: &str) -> Option<WritableFile> {
    let mut fields = line.split(' ');
    fields
        .nth(1)
        .filter(|access| access.contains('w') && access.ends_with('s'))?;
    let (major, minor) = fields.nth(1)?.split_once(':')?;
    let number = |text| u32::from_str_radix(text, 16).ok();
    Some(WritableFile {
        pid,
        device: rustix::fs::makedev(number(major)?, number(minor)?),
        ino: fields.next()?.parse().ok()?,
    })
}

fn files_open_for_writing() -> Vec<WritableFile> {
    let mut found = Vec::new();
    for pid in processes() {
        for link in fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten()
        {
            // The mode of the link shows how the file was opened.
            if !link
                .metadata()
                .is_ok_and(|link| link.permissions().mode() & 0o200 != 0)
            {
                continue;
            }
            // Without DONT_SYNC, a file of a hanging network filesystem would stop the import.
            if let Ok(stat) = rustix::fs::statx(CWD, link.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO) {
                let (device, ino) = (device_of(&stat), stat.stx_ino);
                found.push(WritableFile { pid, device, ino });
            }
        }
    }
    found
}

/// Whether a program has a write lock on the file. GlusterFS also knows the locks of other machines.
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
    let program = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let (program, path) = (program.trim(), source.name().join(path));
    Some(format!(
        "{program} (process {pid}) can still write {}",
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
        Ok(unless_vanished(opened)?
            .filter(is_locked)
            .map(|_| Path::new(*path)))
    })?;
    let path = still_locked.into_iter().flatten().next();
    Ok(path.map(|path| format!("a program still has a lock on {}", source.show(path).display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_mappings_that_can_write_count() {
        let parse = |access| parse_mapping(7, &format!("7f00-7f10 {access} 00000000 fe:1a 42     /a b"));
        let (pid, device, ino) = (7, rustix::fs::makedev(254, 26), 42);
        assert_eq!(parse("rw-s"), Some(WritableFile { pid, device, ino }));
        assert_eq!((parse("rw-p"), parse("r--s")), (None, None));
    }
}

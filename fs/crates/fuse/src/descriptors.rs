//! Reads from /proc which files a process has open.
//!
//! A lock request does not tell what else its process has open. The daemon needs that to know whether a
//! lock's file is closed already (`kernel_locks.rs`), and whether a process that waits for a database only
//! reads it, and so should let a service go first (`filesystem/locks.rs`).
//!
//! This module reads only `/proc/PID/fdinfo`. A stat of `/proc/PID/fd/N` could send a request to the mount,
//! and the daemon must never wait for its own mount.

use std::fs;

use raftstore::meta::Ino;
use tokio::task::spawn_blocking;

/// Descriptors of one process that a search reads.
const DESCRIPTORS_MAX: usize = 4096;

pub(super) struct ProcessDescriptor {
    /// The file's inode number. The file can be on any filesystem, so an equal number alone proves nothing.
    pub(super) ino: Ino,
    mount_id: u64,
    writes: bool,
}

impl ProcessDescriptor {
    fn parse(info: &str) -> Option<Self> {
        let field = |name| Some(info.lines().find_map(|line| line.strip_prefix(name))?.trim());
        let flags = i64::from_str_radix(field("flags:")?, 8).ok()?;
        Some(Self {
            ino: field("ino:")?.parse().ok()?,
            mount_id: field("mnt_id:")?.parse().ok()?,
            writes: flags & i64::from(libc::O_ACCMODE) != i64::from(libc::O_RDONLY),
        })
    }
}

/// The first [`DESCRIPTORS_MAX`] descriptors of the process. Empty if /proc does not show it.
pub(super) fn descriptors_of(pid: u32) -> impl Iterator<Item = ProcessDescriptor> {
    let entries = fs::read_dir(format!("/proc/{pid}/fdinfo")).into_iter().flatten();
    entries
        .take(DESCRIPTORS_MAX)
        .filter_map(|entry| ProcessDescriptor::parse(&fs::read_to_string(entry.ok()?.path()).ok()?))
}

/// Whether the process of `thread` has `file` open, and certainly only for reading.
///
/// `neighbour` is another file of this filesystem that the process has open. Only a descriptor with the same
/// mount id proves that the number `file` means a file of this filesystem.
pub(super) async fn only_reads(thread: u32, file: Ino, neighbour: Ino) -> bool {
    let search = move || {
        let all: Vec<ProcessDescriptor> = descriptors_of(thread).collect();
        is_only_read(&all, file, neighbour)
    };
    spawn_blocking(search).await.unwrap_or(false)
}

fn is_only_read(all: &[ProcessDescriptor], file: Ino, neighbour: Ino) -> bool {
    let of = |ino| all.iter().filter(move |open| open.ino == ino);
    // A list that was cut off at the limit may lack a descriptor that writes.
    all.len() < DESCRIPTORS_MAX
        && of(file).all(|open| !open.writes)
        && of(file).any(|open| of(neighbour).any(|beside| beside.mount_id == open.mount_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_counts_as_a_reader_only_if_that_is_certain() {
        let open = |ino: Ino, mount_id: u64, flags: &str| {
            let info = format!("pos:\t0\nflags:\t{flags}\nmnt_id:\t{mount_id}\nino:\t{ino}\n");
            ProcessDescriptor::parse(&info).unwrap()
        };
        let (reader, writer) = (|| open(7, 1, "02100000"), || open(7, 1, "02100002"));
        let is_reader = |mut all: Vec<_>| {
            all.push(open(8, 1, "02100002"));
            is_only_read(&all, 7, 8)
        };
        let readers = |count| Vec::from_iter(std::iter::repeat_with(reader).take(count));
        assert!(is_reader(readers(1)) && is_reader(readers(DESCRIPTORS_MAX - 2)));
        assert!(
            !is_reader(readers(DESCRIPTORS_MAX - 1)),
            "the search may have missed a writer"
        );
        assert!(!is_reader(vec![reader(), writer()]));
        assert!(
            !is_reader(Vec::new()),
            "a writer of LMDB opens its data after the lock"
        );
        assert!(!is_reader(vec![open(7, 2, "0")]), "a file of another mount");
    }
}

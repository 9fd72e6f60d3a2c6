//! Reads from /proc which files a process has open. Never with stat of `fd/N`: the daemon must not wait for its own mount.

use std::fs;

use raftstore::meta::Ino;
use tokio::task::spawn_blocking;

/// Descriptors of one process that a search reads.
const DESCRIPTORS_MAX: usize = 4096;

pub(super) struct ProcessDescriptor {
    /// It can belong to any filesystem.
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

/// Empty if /proc does not show the process.
pub(super) fn descriptors_of(pid: u32) -> impl Iterator<Item = ProcessDescriptor> {
    let entries = fs::read_dir(format!("/proc/{pid}/fdinfo")).into_iter().flatten();
    entries
        .take(DESCRIPTORS_MAX)
        .filter_map(|entry| ProcessDescriptor::parse(&fs::read_to_string(entry.ok()?.path()).ok()?))
}

/// Whether the process of `thread` has `file` open, and certainly only for reading. It must also have `neighbour` open, which
/// tells the mount.
pub(super) async fn only_reads(thread: u32, file: Ino, neighbour: Ino) -> bool {
    let search = move || is_only_read(&Vec::from_iter(descriptors_of(thread)), file, neighbour);
    spawn_blocking(search).await.unwrap_or(false)
}

fn is_only_read(all: &[ProcessDescriptor], file: Ino, neighbour: Ino) -> bool {
    let of = |ino| all.iter().filter(move |open| open.ino == ino);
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

//! A program on each node that checks what the model of the consistency test cannot see: the devices at the moment
//! when fsync returns, and the order of names across directories.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_tests::consistency::history::{Act, Call, Object, Outcome, now_us};
use bramble_tests::consistency::mount::{OpenFile, ProgramHost};
use rand::Rng as _;
use rustix::fs::OFlags;

use crate::cluster::Cluster;
use crate::os;

/// Begins each record in the bytes on a device. The number of the record follows.
const RECORD_MARK: &[u8; 8] = b"auditor:";
const ZSTD_MAGIC: &[u8] = &zstd_safe::MAGICNUMBER.to_le_bytes();
/// Random bytes can look like the header of a larger frame.
const DECODED_BYTES_MAX: u64 = 8 << 20;
const NAMES_MAX: usize = 200;
/// Stands for the auditor's files in the model. No other program uses it.
const OBJECT: Object = Object::Register(u8::MAX);

/// A large record is stored as a chunk, and a small one in the journal.
pub fn record_bytes(record: u64, is_large: bool) -> Vec<u8> {
    // The border of two frames can split one of them.
    let mut bytes = [*RECORD_MARK, record.to_le_bytes()].concat().repeat(2);
    bytes.resize(if is_large { 600 << 10 } else { 100 }, 1);
    bytes
}

/// The records in bytes that a daemon writes, also in compressed ones.
pub fn records_in(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let decode = |at: usize| {
        let stored = &bytes[at..][..zstd_safe::find_frame_compressed_size(&bytes[at..]).ok()?];
        let len = zstd_safe::get_frame_content_size(stored).ok()??;
        let mut decoded = vec![0; len.min(DECODED_BYTES_MAX) as usize];
        raftstore::compression::expand(stored, &mut decoded).ok()?;
        Some(Vec::from_iter(raw_records_in(&decoded)))
    };
    let compressed = memchr::memmem::find_iter(bytes, ZSTD_MAGIC).filter_map(decode);
    raw_records_in(bytes).chain(compressed.flatten())
}

fn raw_records_in(bytes: &[u8]) -> impl Iterator<Item = u64> {
    memchr::memmem::find_iter(bytes, RECORD_MARK).filter_map(|at| {
        Some(u64::from_le_bytes(
            *bytes[at + RECORD_MARK.len()..].first_chunk()?,
        ))
    })
}

/// The names that one node has created, in two directories in turn.
#[derive(Debug, Default)]
pub struct Testimony {
    created: usize,
    synced: usize,
}

fn open_dirs(
    host: &dyn ProgramHost,
    round: &str,
    node: usize,
    creates: bool,
) -> io::Result<Vec<Box<dyn OpenFile>>> {
    let round = host.open(round, OFlags::RDONLY | OFlags::DIRECTORY)?;
    let open = |side| {
        let name = format!("auditor-{node}-{side}");
        if creates {
            round.make_dir(&name)?;
        }
        round.open_dir(&name)
    };
    (0..2).map(open).collect()
}

/// Syncs a file that the model does not know.
pub fn sync(host: &dyn ProgramHost, node: usize, file: &dyn OpenFile, opened_us: u64) -> io::Result<()> {
    let start_us = now_us();
    file.sync().inspect_err(|error| {
        // This fsync may have reported a loss. Files that are opened later then do not, so the model must know.
        if error.raw_os_error() == Some(libc::EIO) {
            host.note(&Call {
                object: OBJECT,
                node,
                start_us,
                end_us: now_us(),
                act: Act::Sync,
                outcome: Outcome::Failed(libc::EIO),
                opened_us,
            });
        }
    })
}

impl Testimony {
    /// Works until `stop` is set, or until the first error.
    pub fn collect(
        cluster: &Cluster,
        host: &dyn ProgramHost,
        round: &str,
        node: usize,
        stop: &AtomicBool,
    ) -> Self {
        let mut testimony = Self::default();
        let mut work = || {
            let dirs = open_dirs(host, round, node, true)?;
            while !stop.load(Ordering::Relaxed) && testimony.created < NAMES_MAX {
                testimony.step(cluster, host, node, &*dirs[testimony.created % 2])?;
                host.pause(Duration::from_millis(os::random(|rng| rng.random_range(10..200))));
            }
            io::Result::Ok(())
        };
        // The other programs show whether a fault explains errors on this node.
        let _ = work();
        testimony
    }

    fn step(
        &mut self,
        cluster: &Cluster,
        host: &dyn ProgramHost,
        node: usize,
        dir: &dyn OpenFile,
    ) -> io::Result<()> {
        let opened_us = now_us();
        let file = dir.open(
            &self.created.to_string(),
            OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY,
            0o644,
        )?;
        self.created += 1;
        let (record, syncs, is_large) =
            os::random(|rng| (rng.random::<u64>(), rng.random_bool(0.2), rng.random_bool(0.1)));
        if !syncs {
            return Ok(());
        }
        file.write_all(&record_bytes(record, is_large))?;
        sync(host, node, &*file, opened_us)?;
        self.synced = self.created;
        cluster.check_synced_copies(record);
        Ok(())
    }

    /// Looks at the names through `host`. After the end of a session, later names may follow lost ones.
    pub fn verify(&self, host: &dyn ProgramHost, round: &str, node: usize, has_kept_session: bool) {
        let dirs = match open_dirs(host, round, node, false) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.synced == 0 => return,
            dirs => dirs.unwrap(),
        };
        let names = dirs.iter().flat_map(|dir| dir.list().unwrap());
        let mut found: Vec<usize> = names.filter_map(|name| name.parse().ok()).collect();
        found.sort_unstable();
        let without_gap = found
            .iter()
            .enumerate()
            .take_while(|(at, name)| at == *name)
            .count();
        assert!(
            !has_kept_session || (without_gap == found.len() && without_gap >= self.synced),
            "invariant 3: of the names of node{node} ({self:?}), these are left: {found:?}"
        );
    }
}

//! Files that a program has open for writing: the node answers from memory, and `stat` is never stale.

use std::fs::{self, File};
use std::io::{Seek as _, SeekFrom};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_tests::devices::with_devices;
use bramble_tests::{Cluster, Seed, brief_or_full, wait_for};
use io_uring::{IoUring, opcode, types};
use rand::Rng as _;
use rustix::fs::{AtFlags, FallocateFlags, StatxFlags};

/// More than the kernel sends at a time, so a `stat` overtakes some of them.
const QUEUED_WRITES: usize = 64;
const BLOCK_BYTES: usize = 4096;
const PATIENCE: Duration = Duration::from_secs(30);

#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES]);

static BLOCK: Block = Block([7; BLOCK_BYTES]);

/// Writes [`QUEUED_WRITES`] blocks from an offset on. Calls the function while they are on their way.
type QueuedWriter = fn(&File, u64, &dyn Fn());

fn write_with_libaio(file: &File, offset: u64, meanwhile: &dyn Fn()) {
    const IOCB_CMD_PWRITE: u64 = 1;

    // These are `struct iocb` and `struct io_event` on a little-endian machine.
    let requests: [[u64; 8]; QUEUED_WRITES] = std::array::from_fn(|number| {
        let command = IOCB_CMD_PWRITE | (file.as_raw_fd() as u64) << 32;
        let position = offset + (number * BLOCK_BYTES) as u64;
        [
            0,
            0,
            command,
            BLOCK.0.as_ptr() as u64,
            BLOCK_BYTES as u64,
            position,
            0,
            0,
        ]
    });
    let pointers = requests.each_ref().map(std::ptr::from_ref);
    let mut events = [[0_u64; 4]; QUEUED_WRITES];
    let mut context = 0_u64;
    let count = QUEUED_WRITES as libc::c_long;

    #[expect(unsafe_code, reason = "Linux AIO has no safe wrapper")]
    // SAFETY: each array has `count` elements, and outlives the call that gets it. The written bytes are static.
    unsafe {
        assert_eq!(libc::syscall(libc::SYS_io_setup, count, &raw mut context), 0);
        assert_eq!(
            libc::syscall(libc::SYS_io_submit, context, count, pointers.as_ptr()),
            count
        );
        meanwhile();
        let ended = libc::syscall(
            libc::SYS_io_getevents,
            context,
            count,
            count,
            events.as_mut_ptr(),
            0_usize,
        );
        assert_eq!(ended, count);
        libc::syscall(libc::SYS_io_destroy, context);
    }
    assert!(events.iter().all(|event| event[2] == BLOCK_BYTES as u64));
}

fn write_with_io_uring(file: &File, offset: u64, meanwhile: &dyn Fn()) {
    let mut ring = IoUring::new(QUEUED_WRITES as u32).unwrap();
    for number in 0..QUEUED_WRITES {
        let write = opcode::Write::new(types::Fd(file.as_raw_fd()), BLOCK.0.as_ptr(), BLOCK_BYTES as u32);
        let entry = write.offset(offset + (number * BLOCK_BYTES) as u64).build();
        #[expect(unsafe_code, reason = "the kernel reads the bytes after the call")]
        // SAFETY: the bytes are static, and the file stays open until all writes have ended.
        let pushed = unsafe { ring.submission().push(&entry) };
        pushed.unwrap();
    }

    ring.submit().unwrap();
    meanwhile();
    ring.submit_and_wait(QUEUED_WRITES).unwrap();
    let results: Vec<_> = ring.completion().map(|entry| entry.result()).collect();
    assert_eq!(results, [BLOCK_BYTES as i32; QUEUED_WRITES]);
}

/// Size and mtime. The count of blocks is an estimate until the commit, which can come between two calls.
fn attributes(file: &File, flags: AtFlags) -> (u64, i64, u32) {
    let found = rustix::fs::statx(file, "", flags | AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS).unwrap();
    let mtime = found.stx_mtime;
    (found.stx_size, mtime.tv_sec, mtime.tv_nsec)
}

#[track_caller]
fn assert_current(file: &File, after: &str) {
    let cached = attributes(file, AtFlags::empty());
    let current = attributes(file, AtFlags::STATX_FORCE_SYNC);
    assert_eq!(cached, current, "after {after}");
}

/// Returns once the kernel answers for the size of `file`, which PostgreSQL asks for in each query.
fn wait_for_cached_size(cluster: &Cluster, mut file: &File) {
    const CALLS: u64 = 1000;
    wait_for("the kernel to cache the size", PATIENCE, || {
        let before = cluster.node(0).io().read_calls;
        for _ in 0..CALLS {
            file.seek(SeekFrom::End(0)).unwrap();
        }
        let requests = cluster.node(0).io().read_calls - before;
        (requests < CALLS / 10).then_some(())
    });
}

#[test]
fn the_kernel_caches_the_attributes_and_none_is_stale() {
    let cluster = Cluster::shared("written_attributes");
    let path = cluster.dir(0).join("table");
    fs::write(&path, vec![1; QUEUED_WRITES * BLOCK_BYTES]).unwrap();
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_DIRECT);
    let file = options.open(&path).unwrap();
    wait_for_cached_size(&cluster, &file);

    let change_file = || {
        let stat = || _ = file.metadata().unwrap();
        let writers: [(&str, QueuedWriter); 2] =
            [("libaio", write_with_libaio), ("io_uring", write_with_io_uring)];
        for round in 0..brief_or_full(20, 2000) {
            for (name, write) in writers {
                let size = file.metadata().unwrap().len();
                write(&file, if round % 4 == 0 { size } else { 0 }, &stat);
                assert_current(&file, name);
            }

            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(&file, punch, 0, BLOCK_BYTES as u64).unwrap();
            assert_current(&file, "fallocate");
            rustix::fs::copy_file_range(&file, Some(&mut 8192), &file, Some(&mut 0), BLOCK_BYTES).unwrap();
            assert_current(&file, "a copy");
        }
    };
    let reader = File::open(&path).unwrap();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                reader.metadata().unwrap();
                std::thread::yield_now();
            }
        });
        let changed = scope.spawn(change_file).join();
        is_over.store(true, Ordering::Relaxed);
        changed.unwrap();
    });

    wait_for_cached_size(&cluster, &file);
    let other = File::options().write(true).open(cluster.dir(1).join("table"));
    other.unwrap().set_len(5).unwrap();
    assert_eq!(file.metadata().unwrap().len(), 5);
}

#[test]
fn a_node_reads_from_memory_what_it_has_written() {
    const FILE_BYTES: usize = 64 << 20;
    let cluster = Cluster::own("own_bytes", with_devices(3, 512));
    let mut written = vec![0; FILE_BYTES];
    Seed::new().fill_bytes(&mut written);
    let file = cluster.node(1).open("video");
    file.write_all_at(&written, 0).unwrap();
    file.sync_all().unwrap();

    let device_bytes = || -> u64 { cluster.nodes().iter().map(|node| node.io().read_bytes).sum() };
    let before = device_bytes();
    assert!(fs::read(cluster.node(1).path("video")).unwrap() == written);
    let own_bytes = device_bytes() - before;
    assert!(fs::read(cluster.node(2).path("video")).unwrap() == written);
    let other_bytes = device_bytes() - before - own_bytes;

    assert!(own_bytes < 1 << 20, "{own_bytes} bytes came from devices");
    assert!(
        other_bytes > 0,
        "a large file has filled the cache of another node"
    );
}

//! Load delays a write, and never changes its result.

use std::fs::{self, File};
use std::io::IoSlice;
use std::os::unix::fs::FileExt as _;
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use bramble_tests::sys::MappedFile;
use bramble_tests::{Cluster, Options, assert_in_time};

const MIB: usize = 1 << 20;

#[test]
fn many_writers_wait_in_bounded_memory_and_a_small_write_passes_them() {
    const WRITERS: u8 = 100;
    let cluster = Cluster::own("many_writers", Options::default());
    let node = cluster.node(0);
    let files = Vec::from_iter((0..WRITERS).map(|number| node.open(&number.to_string())));
    let database = node.open("database");
    database.write_all_at(b"old", 0).unwrap();
    database.sync_all().unwrap();
    let others = |signal| (1..3).for_each(|index| cluster.node(index).signal(signal));
    node.reset_rss_peak();
    let before_bytes = node.rss_bytes();
    others("STOP");
    let (has_passed, counts, peak_bytes) = thread::scope(|scope| {
        let write = |(file, byte): (&File, u8)| file.write_at(&vec![byte; MIB / 2], 0).unwrap();
        let writers = files.iter().zip(1..).map(|job| scope.spawn(move || write(job)));
        let writers = Vec::from_iter(writers);
        thread::sleep(Duration::from_millis(800));
        let small = scope.spawn(|| database.write_all_at(&[1; 4096], 0).unwrap());
        thread::sleep(Duration::from_millis(1000));
        let (has_passed, peak_bytes) = (small.is_finished(), node.rss_peak_bytes());
        let waiting = writers.iter().filter(|writer| !writer.is_finished()).count();
        others("CONT");
        assert!(waiting > 60, "only {waiting} writers had to wait");
        let counts = writers.into_iter().map(|writer| writer.join().unwrap());
        (has_passed, Vec::from_iter(counts), peak_bytes)
    });
    assert_eq!(counts, [MIB / 2; WRITERS as usize]);
    for number in 0..WRITERS {
        let found = fs::read(cluster.node(1).path(number.to_string())).unwrap();
        assert!(found == vec![number + 1; MIB / 2], "file {number}");
    }
    let grown_mib = (peak_bytes - before_bytes) >> 20;
    assert!(grown_mib < 48, "the daemon grew by {grown_mib} MiB");
    assert_in_time!(has_passed, "the small write has waited for the large ones");
}

/// The kernel sends at most 256 pages of a program's memory in one request.
#[test]
fn appends_within_the_limit_of_pages_are_whole() {
    let cluster = Cluster::shared("large_appends");
    for (buffers, buffer_bytes) in [(1, MIB - 4096), (128, 100)] {
        let name = buffers.to_string();
        thread::scope(|scope| {
            for node in 0..3 {
                let path = cluster.dir(node).join(&name);
                scope.spawn(move || {
                    let log = File::options().create(true).append(true).open(path).unwrap();
                    let buffer = vec![node as u8; buffer_bytes];
                    for _ in 0..5 {
                        let written = rustix::io::writev(&log, &vec![IoSlice::new(&buffer); buffers]);
                        assert_eq!(written, Ok(buffers * buffer_bytes));
                    }
                });
            }
        });
        let log = fs::read(cluster.dir(0).join(&name)).unwrap();
        let records = log.chunks(buffers * buffer_bytes);
        let whole = records.filter(|record| record.iter().all(|byte| *byte == record[0]));
        assert_eq!(whole.count(), 15);
    }
}

#[test]
fn a_time_that_is_set_before_munmap_stays() {
    let cluster = Cluster::shared("mapped_time");
    let (file, time) = (
        cluster.node(0).open("mapped_time/file"),
        UNIX_EPOCH + Duration::from_secs(5),
    );
    file.set_len(8192).unwrap();
    let mut pages = MappedFile::new(&file, 8192, true).unwrap();
    pages.write(5000, b"bytes");
    file.set_modified(time).unwrap();
    drop((pages, file));
    let path = cluster.dir(1).join("file");
    assert_eq!(fs::read(&path).unwrap()[5000..5005], *b"bytes");
    assert_eq!(fs::metadata(path).unwrap().modified().unwrap(), time);
}

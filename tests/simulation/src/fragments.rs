//! A program that overwrites more extents than one log entry can change. The cluster takes its batch in parts.

use std::io;

use bramble_tests::consistency::history::now_us;
use bramble_tests::consistency::mount::ProgramHost;
use rustix::fs::{AtFlags, OFlags};

use crate::records;

/// One operation changes at most 4,096 extents.
const EXTENTS: usize = 4200;

/// Calls `before_sync` once the node has acknowledged the large write.
pub fn overwrite(host: &dyn ProgramHost, node: usize, before_sync: impl FnOnce()) -> io::Result<()> {
    let opened_us = now_us();
    let (root, name) = (
        host.open("", OFlags::RDONLY | OFlags::DIRECTORY)?,
        format!("fragments-{node}-{opened_us}"),
    );
    let file = root.open(&name, OFlags::CREATE | OFlags::RDWR, 0o644)?;
    for extent in 0..EXTENTS as u64 {
        file.write_at(&[1], 2 * extent)?;
    }
    records::sync(host, node, &*file, opened_us)?;
    let bytes = vec![2; 2 * EXTENTS];
    file.write_all(&bytes)?;
    before_sync();
    records::sync(host, node, &*file, opened_us)?;
    assert!(
        file.read_all()? == bytes,
        "invariant 2: fsync has returned, and {name} lacks a part of the last write"
    );
    root.remove(&name, AtFlags::empty())
}

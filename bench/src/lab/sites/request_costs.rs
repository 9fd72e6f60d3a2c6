//! The cost of one request that the daemon answers from its memory, beside that of an empty FUSE filesystem.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, fgetxattr, mkdirat, openat, statx};
use rustix::io::Errno;

use super::empty_fuse::{self, SERVED_NAME};
use super::{SingleRow, random_bytes, synced_file, timed_ms};
use crate::{Error, Result};

pub(super) const REQUEST_ROW: (&str, SingleRow) = ("requests", |lab, paths: &[PathBuf], add| {
    let path = paths[0].join(SERVED_NAME);
    synced_file(&path, &random_bytes(1 << 20))?;
    lab.settle()?;
    time_requests(&path, &mut |name, time_us| add(&format!("{name}, µs"), time_us))?;
    empty_fuse::serve(lab, &path, |path| {
        time_requests(path, &mut |name, time_us| {
            add(&format!("{name} on an empty FUSE filesystem, µs"), time_us)
        })
    })
});

const TIMED_CALLS: u32 = 30_000;

fn time_requests(path: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let open = |path: &Path| File::open(path).map_err(Error::io("open", path));
    let (directory, file) = (open(path.parent().unwrap_or(path))?, open(path)?);
    let expect = |errno, outcome: rustix::io::Result<()>| match outcome {
        Err(error) if error == errno => Ok(()),
        outcome => Err(io::Error::other(format!("expected {errno}, but got {outcome:?}"))),
    };
    let calls: [(&str, &dyn Fn() -> io::Result<()>); 4] = [
        // For a creation, the kernel trusts no cached name.
        ("lookup", &|| {
            expect(Errno::EXIST, mkdirat(&directory, SERVED_NAME, Mode::empty()))
        }),
        ("getattr", &|| {
            let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
            Ok(statx(&file, "", flags, StatxFlags::BASIC_STATS).map(drop)?)
        }),
        ("open and release", &|| {
            Ok(openat(&directory, SERVED_NAME, OFlags::RDONLY, Mode::empty()).map(drop)?)
        }),
        ("getxattr", &|| {
            expect(
                Errno::NODATA,
                fgetxattr(&file, "user.none", &mut [0_u8; 0]).map(drop),
            )
        }),
    ];
    for (name, call) in calls {
        add(name, mean_us(call)?);
    }
    // Only a writable descriptor bypasses the page cache. It comes last, because the kernel then caches no attributes.
    let writable = File::options().read(true).write(true).open(path);
    let writable = writable.map_err(Error::io("open", path))?;
    add(
        "read of 4 KiB",
        mean_us(&|| writable.read_exact_at(&mut [0; 4096], 0))?,
    );
    Ok(())
}

fn mean_us(call: &dyn Fn() -> io::Result<()>) -> Result<f64> {
    Ok(timed_ms(|| (0..TIMED_CALLS).try_for_each(|_| call()))? * 1000.0 / f64::from(TIMED_CALLS))
}

//! A database, the open log of a web server and PHP's sessions share host 1. Only the database syncs.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{SingleRow, SiteLab, random_bytes, synced_file};
use crate::clock::{Clock as _, SystemClock};
use crate::{Error, Result};

pub(super) const WEAR_ROW: (&str, SingleRow) = ("site_wear", measure);

const TRANSACTIONS_PER_S: u64 = 5;
const PAGE_BYTES: usize = 16 << 10;
const TABLE_PAGES: usize = 16;

pub(super) fn measure(lab: &SiteLab, paths: &[PathBuf], add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let (dir, bytes) = (&paths[0], random_bytes(TABLE_PAGES * PAGE_BYTES));
    let (redo, table) = (
        synced_file(&dir.join("redo"), &bytes)?,
        synced_file(&dir.join("table"), &bytes)?,
    );
    let mut log = File::create(dir.join("access.log")).map_err(Error::io("make", "access.log"))?;
    let mut rng = StdRng::seed_from_u64(0);
    let mut request = |number: u64| {
        let page = rng.random_range(0..TABLE_PAGES) * PAGE_BYTES;
        table.write_all_at(&bytes[page..][..PAGE_BYTES], page as u64)?;
        fs::write(dir.join(format!("session{number}")), &bytes[..500])?;
        log.write_all(&bytes[..150])?;
        redo.write_all_at(&bytes[..512], number % 500 * 512)?;
        redo.sync_data()
    };
    lab.settle()?;
    let (before, start) = (lab.hosts.first()?.device_counters()?, SystemClock.now());
    let requests = lab.options.seconds * TRANSACTIONS_PER_S;
    for number in 0..requests {
        request(number).map_err(Error::io("use", "the measured filesystem"))?;
        let next = start + Duration::from_millis((number + 1) * 1000 / TRANSACTIONS_PER_S);
        SystemClock.sleep(next.saturating_sub(SystemClock.now()));
    }
    // ext4 and GlusterFS would write the other files only half a minute later.
    rustix::fs::sync();
    lab.settle()?;
    let after = lab.hosts.first()?.device_counters()?;
    add(
        "KiB for a page",
        (after.written_bytes - before.written_bytes) as f64 / 1024.0 / requests as f64,
    );
    add(
        "write requests for a page",
        (after.write_requests - before.write_requests) as f64 / requests as f64,
    );
    Ok(())
}

//! Programs that mostly read one database.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

use super::{SingleRow, SiteLab, empty_fuse, random_bytes, synced_file, timed_ms};
use crate::clock::{Clock as _, SystemClock};
use crate::lab::aged::{in_parallel, join};
use crate::lab::command::run;
use crate::lab::figures::percentile;
use crate::lab::host::Host;
use crate::{Result, files};

pub(super) const READER_ROWS: [(&str, SingleRow); 5] = [
    ("read_beside_writer", read_beside_writer),
    ("sqlite_readers", sqlite_readers),
    ("warm_sqlite", warm_sqlite),
    ("flock_writer", |lab, paths, add| {
        writer_among_readers(lab, paths, flock, add)
    }),
    ("fcntl_writer", |lab, paths, add| {
        writer_among_readers(lab, paths, lock_open_file, add)
    }),
];

/// Makes a database of 20 MB with a rollback journal.
const FILL: &str = "sqlite3 db 'create table t(x);
    with recursive n(i) as (select 1 union all select i + 1 from n where i < 100000)
    insert into t select hex(randomblob(96)) from n'";
const QUERIES: u32 = 200;
const READERS_PER_HOST: usize = 4;

/// Runs a script in the row's directory on one of three hosts. Returns its duration in milliseconds.
fn script_ms(lab: &SiteLab, paths: &[PathBuf], host: usize, script: &str) -> Result<f64> {
    let (host, directory) = lab.on_host(host, paths);
    let start = SystemClock.now();
    host.sh(&format!("cd '{}' && {script}", directory.display()))?;
    Ok((SystemClock.now() - start).as_secs_f64() * 1000.0)
}

fn repeated(statement: &str, count: u32, database: &str) -> String {
    format!("yes \"{statement}\" | head -n {count} | sqlite3 -bail '{database}' >/dev/null")
}

fn sqlite_readers(lab: &SiteLab, paths: &[PathBuf], add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    script_ms(lab, paths, 0, FILL)?;
    lab.settle()?;
    let (first_index, queries) = (
        lab.log_index(),
        repeated("select x from t where rowid = 7;", QUERIES, "db"),
    );
    let times_ms = in_parallel(0..3, |host| script_ms(lab, paths, host, &queries))?;
    add("time, ms", percentile(times_ms, 100));
    lab.settle()?;
    if let (Some(first), Some(last)) = (first_index, lab.log_index()) {
        add("log entries", (last - first) as f64);
    }
    Ok(())
}

fn warm_sqlite(lab: &SiteLab, paths: &[PathBuf], add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    const SEARCHES: u32 = 30;
    const SEARCH: &str = "select count(*) from t where x like '%XYZ%';";
    script_ms(lab, paths, 0, FILL)?;
    lab.settle()?;
    for (name, database) in [
        ("search with mode=ro, ms", "file:db?mode=ro"),
        ("search, ms", "db"),
    ] {
        script_ms(lab, paths, 0, &repeated(SEARCH, 2, database))?;
        let time_ms = script_ms(lab, paths, 0, &repeated(SEARCH, SEARCHES, database))?;
        add(name, time_ms / f64::from(SEARCHES));
    }
    let empty_ms = empty_fuse::serve(lab, &paths[0].join("db"), |path| {
        let (script, start) = (
            repeated(SEARCH, SEARCHES, &path.to_string_lossy()),
            SystemClock.now(),
        );
        run(Command::new("sh").args(["-c", &script]))?;
        Ok((SystemClock.now() - start).as_secs_f64() * 1000.0)
    })?;
    add(
        "search on an empty FUSE filesystem, ms",
        empty_ms / f64::from(SEARCHES),
    );
    let update = "update t set x = hex(randomblob(96)) where rowid = (select abs(random()) % 100000);";
    let time_ms = script_ms(lab, paths, 0, &repeated(update, QUERIES, "db"))?;
    add("updates/s", f64::from(QUERIES) * 1000.0 / time_ms);
    Ok(())
}

/// Host 2 reads 32 MiB. The second time, host 1 changes a page of that file 100 times a second.
fn read_beside_writer(lab: &SiteLab, paths: &[PathBuf], add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let bytes = random_bytes(32 << 20);
    synced_file(&paths[0].join("quiet"), &bytes)?;
    let busy = synced_file(&paths[0].join("busy"), &bytes)?;
    lab.settle()?;
    lab.hosts.all().iter().try_for_each(Host::drop_cache)?;
    let (quiet_ms, mut waits_ms) = (script_ms(lab, paths, 1, "md5sum quiet")?, Vec::new());
    let busy_ms = std::thread::scope(|scope| {
        let reader = scope.spawn(|| script_ms(lab, paths, 1, "md5sum busy"));
        while !reader.is_finished() {
            waits_ms.push(timed_ms(|| busy.write_all_at(&bytes[..4096], 0))?);
            SystemClock.sleep(Duration::from_millis(10));
        }
        join(reader)
    })?;
    add("quiet file, ms", quiet_ms);
    add("busy file against the quiet one", busy_ms / quiet_ms);
    add("longest write, ms", percentile(waits_ms, 100));
    Ok(())
}

/// Waits for a lock of the whole file, of the type `F_RDLCK` or `F_WRLCK`, or releases it with `F_UNLCK`.
type LockCall = fn(&File, i32) -> io::Result<()>;

fn flock(file: &File, kind: i32) -> io::Result<()> {
    match kind {
        libc::F_RDLCK => file.lock_shared(),
        libc::F_WRLCK => file.lock(),
        _ => file.unlock(),
    }
}

/// Threads share the fcntl locks of their process, so each uses those of its open file.
fn lock_open_file(file: &File, kind: i32) -> io::Result<()> {
    let lock = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: 0,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    Ok(fcntl(file, FcntlArg::F_OFD_SETLKW(&lock)).map(drop)?)
}

fn writer_among_readers(
    lab: &SiteLab,
    paths: &[PathBuf],
    lock: LockCall,
    add: &mut dyn FnMut(&str, f64),
) -> Result<()> {
    files::write(&paths[0].join("file"), "contents")?;
    lab.settle()?;
    let (first_index, end) = (lab.log_index(), lab.end_of_row());
    let programs = paths.iter().cycle().take(1 + READERS_PER_HOST * paths.len());
    let waits_ms = in_parallel(programs.enumerate(), |(program, directory)| {
        let (kind, rest_ms) = if program == 0 {
            (libc::F_WRLCK, 1000)
        } else {
            (libc::F_RDLCK, 20)
        };
        let path = directory.join("file");
        let file = File::options().read(true).write(true).open(&path);
        let (file, mut waits_ms) = (file.map_err(crate::Error::io("open", &path))?, Vec::new());
        while SystemClock.now() + Duration::from_millis(rest_ms) < end {
            SystemClock.sleep(Duration::from_millis(rest_ms));
            waits_ms.push(timed_ms(|| lock(&file, kind))?);
            SystemClock.sleep(Duration::from_millis(1));
            timed_ms(|| lock(&file, libc::F_UNLCK))?;
        }
        Ok(waits_ms)
    })?;
    add("longest wait, ms", percentile(waits_ms[0].iter().copied(), 100));
    if let (Some(first), Some(last)) = (first_index, lab.log_index()) {
        add("log entries", (last - first) as f64);
    }
    Ok(())
}

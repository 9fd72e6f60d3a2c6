//! Only a signal that ends a program ends its calls, however long they wait.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::os::unix::thread::JoinHandleExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bramble_tests::node::signal_process;
use bramble_tests::sys::{MappedFile, RangeLock, lock_range};
use bramble_tests::{Cluster, HANG_TIME, Options, assert_in_time, wait_for_value};
use rustix::fs::{
    self as sys, CWD, FallocateFlags, FileType, FlockOperation, Mode, OFlags, SeekFrom, XattrFlags,
};

const TICK: Duration = Duration::from_millis(10);
/// Leases stay valid for 4 s without a majority. Then all calls wait.
const LEASE_TIME: Duration = Duration::from_secs(5);
const KILL_TIME_MAX: Duration = Duration::from_secs(3);

/// A file, its path, and a free name beside it. No call may use a function that repeats after EINTR.
type Call = fn(&File, &Path, &Path) -> io::Result<()>;

fn done<T>(result: rustix::io::Result<T>) -> io::Result<()> {
    Ok(result.map(drop)?)
}

const CALLS: &[(&str, Call)] = &[
    ("open", |_, path, _| {
        done(sys::open(path, OFlags::RDWR | OFlags::TRUNC, Mode::empty()))
    }),
    ("create", |_, _, free| {
        done(sys::open(free, OFlags::CREATE, Mode::RUSR).and_then(|_| sys::unlink(free)))
    }),
    ("read", |file, _, _| file.read_at(&mut [0], 0).map(drop)),
    ("write", |file, _, _| file.write_at(b"x", 0).map(drop)),
    ("fsync", |file, _, _| {
        file.write_at(b"x", 0).and_then(|_| done(sys::fsync(file)))
    }),
    ("fdatasync", |file, _, _| {
        file.write_at(b"x", 0).and_then(|_| done(sys::fdatasync(file)))
    }),
    ("msync", |file, _, _| {
        let mut mapped = MappedFile::new(file, 1, true)?;
        mapped.write(0, b"y");
        mapped.sync()
    }),
    ("stat", |_, path, _| done(sys::stat(path))),
    ("fstat", |file, _, _| done(sys::fstat(file))),
    ("statfs", |_, path, _| done(sys::statfs(path))),
    ("ftruncate", |file, _, _| done(sys::ftruncate(file, 5))),
    ("fchmod", |file, _, _| done(sys::fchmod(file, Mode::RWXU))),
    ("fchown", |file, _, _| {
        done(sys::fchown(file, Some(sys::Uid::ROOT), None))
    }),
    ("futimens", |file, _, _| file.set_modified(std::time::UNIX_EPOCH)),
    ("fallocate", |file, _, _| {
        done(sys::fallocate(file, FallocateFlags::empty(), 0, 4096))
    }),
    ("lseek", |file, _, _| done(sys::seek(file, SeekFrom::Hole(0)))),
    ("copy_file_range", |file, _, _| {
        done(sys::copy_file_range(file, Some(&mut 0), file, Some(&mut 9), 1))
    }),
    ("rename", |_, path, free| {
        done(sys::rename(path, free).and_then(|()| sys::rename(free, path)))
    }),
    ("link", |_, path, free| {
        done(sys::link(path, free).and_then(|()| sys::unlink(free)))
    }),
    ("symlink", |_, _, free| {
        sys::symlink("file", free)?;
        done(sys::readlink(free, []).and_then(|_| sys::unlink(free)))
    }),
    ("mkdir", |_, _, free| {
        done(sys::mkdir(free, Mode::RWXU).and_then(|()| sys::rmdir(free)))
    }),
    ("mknod", |_, _, free| {
        done(sys::mknodat(CWD, free, FileType::Fifo, Mode::RUSR, 0).and_then(|()| sys::unlink(free)))
    }),
    ("readdir", |_, path, _| {
        fs::read_dir(path.parent().unwrap())?.try_for_each(|entry| entry.map(drop))
    }),
    ("xattr", |file, _, _| {
        sys::fsetxattr(file, "user.a", b"1", XattrFlags::empty())?;
        sys::fgetxattr(file, "user.a", &mut [0_u8; 8])?;
        sys::flistxattr(file, &mut [0_u8; 64])?;
        done(sys::fremovexattr(file, "user.a"))
    }),
    ("flock", |file, _, _| {
        sys::flock(file, FlockOperation::LockExclusive)?;
        done(sys::flock(file, FlockOperation::Unlock))
    }),
    ("fcntl", |file, _, _| {
        lock_range(file, RangeLock::Write, 0, 0, true)?;
        lock_range(file, RangeLock::Unlock, 0, 0, false)
    }),
];

static HANDLED: AtomicU64 = AtomicU64::new(0);

/// Handles SIGALRM without SA_RESTART.
#[expect(unsafe_code, reason = "signal handlers are what is tested")]
fn handle_alarms() {
    extern "C" fn count(_: i32) {
        HANDLED.fetch_add(1, Ordering::Relaxed);
    }
    // SAFETY: zeros are a valid sigaction, and the handler only adds to an atomic counter.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = count as extern "C" fn(i32) as usize;
        assert_eq!(
            libc::sigaction(libc::SIGALRM, &raw const action, std::ptr::null_mut()),
            0
        );
    }
}

/// Sends SIGALRM to each thread at each tick, for `time` or until all have ended.
#[expect(unsafe_code, reason = "signal handlers are what is tested")]
fn send_alarms<T>(threads: &[JoinHandle<T>], time: Duration) {
    let began = Instant::now();
    while began.elapsed() < time && !threads.iter().all(JoinHandle::is_finished) {
        for thread in threads {
            // SAFETY: the thread is not joined yet, so its id is valid.
            unsafe { libc::pthread_kill(thread.as_pthread_t(), libc::SIGALRM) };
        }
        thread::sleep(TICK);
    }
}

/// Repeats a call until `stop`. The thread returns its longest wait.
fn repeat(dir: PathBuf, call: Call, stop: Arc<AtomicBool>) -> JoinHandle<io::Result<Duration>> {
    fs::create_dir(&dir).unwrap();
    let file = File::create_new(dir.join("file")).unwrap();
    file.write_all_at(b"contents", 0).unwrap();
    thread::spawn(move || {
        let mut longest = Duration::ZERO;
        while !stop.load(Ordering::Relaxed) {
            let began = Instant::now();
            call(&file, &dir.join("file"), &dir.join("free"))?;
            longest = longest.max(began.elapsed());
            thread::sleep(5 * TICK);
        }
        Ok(longest)
    })
}

/// A shell that handles SIGUSR1, and opens a file again and again until that fails.
fn shell(path: &Path) -> Child {
    let script = r#"ulimit -c 0; trap : USR1; while : >"$0"; do sleep 0.1; done"#;
    // A test in the background inherits an ignored SIGQUIT.
    Command::new("env")
        .args(["--default-signal", "sh", "-c", script])
        .arg(path)
        .spawn()
        .unwrap()
}

#[test]
fn calls_outlast_handled_signals_and_end_with_their_program() {
    let cluster = Cluster::own("signals", Options::default());
    let leader = cluster.leader();
    let (node, paused) = (
        cluster.node((leader + 1) % 3),
        cluster.node((leader + 2) % 3).pid(),
    );
    let mut shells = ["KILL", "TERM", "QUIT"].map(|signal| {
        let dir = node.path(signal);
        fs::create_dir(&dir).unwrap();
        (signal, shell(&dir.join("file")))
    });
    handle_alarms();
    let stop = Arc::<AtomicBool>::default();
    let threads: Vec<_> = CALLS
        .iter()
        .map(|(name, call)| repeat(node.path(name), *call, stop.clone()))
        .collect();
    send_alarms(&threads, 50 * TICK);
    // The pause of the third node delays the election.
    signal_process(paused, "STOP");
    cluster.node(leader).kill9();
    send_alarms(&threads, LEASE_TIME);
    // The kernel tells the daemon only of this first signal.
    shells
        .iter()
        .for_each(|(_, shell)| signal_process(shell.id(), "USR1"));
    send_alarms(&threads, 50 * TICK);
    shells
        .iter()
        .for_each(|(signal, shell)| signal_process(shell.id(), signal));
    send_alarms(&threads, KILL_TIME_MAX);
    let mut have_ended = || {
        shells
            .each_mut()
            .map(|(_, shell)| shell.try_wait().unwrap().is_some())
    };
    let ended_in_time = have_ended();
    wait_for_value(
        "killed programs to end without a majority",
        HANG_TIME,
        [true; 3],
        have_ended,
    );
    stop.store(true, Ordering::Relaxed);
    signal_process(paused, "CONT");
    send_alarms(&threads, Duration::from_secs(60));

    let outcomes = CALLS
        .iter()
        .zip(threads)
        .map(|((name, _), thread)| (name, thread.join().unwrap()));
    let wrong: Vec<_> = outcomes
        .filter(|(_, longest)| !longest.as_ref().is_ok_and(|time| *time > KILL_TIME_MAX))
        .collect();
    assert!(wrong.is_empty(), "these calls failed or did not wait: {wrong:?}");
    assert!(HANDLED.load(Ordering::Relaxed) > CALLS.len() as u64);
    assert_in_time!(
        ended_in_time == [true; 3],
        "killed programs have ended late: {ended_in_time:?}"
    );
}

#[test]
fn a_handled_signal_ends_the_wait_for_a_lock_of_another_program() {
    let cluster = Cluster::shared("lock_alarm");
    let [held, wanted] = [0, 1].map(|node| cluster.node(node).open("lock_alarm/file"));
    lock_range(&held, RangeLock::Write, 0, 0, false).unwrap();
    handle_alarms();
    let waiter = thread::spawn(move || lock_range(&wanted, RangeLock::Write, 0, 0, true));
    let began = Instant::now();
    send_alarms(std::slice::from_ref(&waiter), HANG_TIME);
    let took = began.elapsed();
    assert!(waiter.is_finished(), "the signals have not ended the wait");
    drop(held);
    assert_eq!(
        waiter.join().unwrap().unwrap_err().raw_os_error(),
        Some(libc::EINTR)
    );
    assert_in_time!(
        took < Duration::from_secs(10),
        "the signals ended the wait after {took:?}"
    );
}

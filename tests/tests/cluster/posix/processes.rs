//! What belongs to a process ends with it: its locks, and the protection of its program's file.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::time::Duration;

use bramble_tests::sys::{RangeLock, try_lock_range};
use bramble_tests::{Cluster, Options, wait_for_ok, wait_for_progress};

const PATIENCE: Duration = Duration::from_secs(20);

/// A process that is killed when this is dropped.
struct Sleeper(Child);

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a process that shares `file` with this one, and takes a read lock on one byte with this fcntl command.
#[expect(unsafe_code, reason = "the child itself must take the lock")]
fn reader(file: &File, command: i32, byte: i64) -> Sleeper {
    let lock = libc::flock {
        l_type: libc::F_RDLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: byte,
        l_len: 1,
        l_pid: 0,
    };
    let mut sleep = Command::new("sleep");
    // SAFETY: fcntl may be called between fork and exec, and `lock` is valid during the call.
    unsafe {
        sleep.pre_exec(move || match libc::fcntl(0, command, &raw const lock) {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        });
    }
    Sleeper(sleep.arg("120").stdin(file.try_clone().unwrap()).spawn().unwrap())
}

fn with_parents() -> Options {
    Options {
        parents: true,
        ..Options::default()
    }
}

#[test]
fn a_read_lock_ends_with_its_process_unless_it_belongs_to_the_open_file() {
    let cluster = Cluster::own("dead_readers", with_parents());
    let (here, there) = (cluster.node(cluster.follower()), cluster.node(cluster.leader()));
    let writer = there.open("file");
    let is_free = |byte| try_lock_range(&writer, RangeLock::Write, byte, 1);
    let file = File::open(here.path("file")).unwrap();
    let [first, second] = [0, 1].map(|byte| reader(&file, libc::F_SETLK, byte));
    drop(reader(&file, libc::F_OFD_SETLK, 2));
    assert!(!is_free(0));
    drop(first);
    wait_for_progress("the lock of a dead process", PATIENCE, || {
        is_free(0).then_some(())
    });
    here.crash();
    assert!(!is_free(1));
    drop(second);
    wait_for_progress("the next daemon to free a lock", PATIENCE, || {
        is_free(1).then_some(())
    });
    assert!(!is_free(2), "this process still has the open file");
    drop(file);
    wait_for_progress("the lock of the open file", PATIENCE, || is_free(2).then_some(()));
}

#[test]
fn no_node_overwrites_a_running_program() {
    let cluster = Cluster::own("running", with_parents());
    let (here, there) = (cluster.node(cluster.follower()), cluster.node(cluster.leader()));
    let path = there.path("sleep");
    let start = || Sleeper(Command::new(here.path("sleep")).arg("120").spawn().unwrap());
    let overwrite = || {
        fs::copy("/bin/sleep", &path)
            .map(drop)
            .map_err(|error| error.raw_os_error())
    };
    overwrite().unwrap();
    let [first, second] = [start(), start()];
    assert_eq!(overwrite(), Err(Some(libc::ETXTBSY)));
    File::open(&path)
        .unwrap()
        .try_lock()
        .expect("programs can lock a file that runs");
    drop(first);
    here.crash();
    assert_eq!(overwrite(), Err(Some(libc::ETXTBSY)));
    drop(second);
    wait_for_ok("the file of an ended program", 3 * PATIENCE, overwrite);

    let mut running = start();
    fs::write(there.path("new"), "").unwrap();
    fs::rename(there.path("new"), &path).expect("a rename replaces a running program");
    assert_eq!(running.0.try_wait().unwrap(), None);
}

use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use bramble_base::task;
use futures::FutureExt as _;
use tokio::runtime::Runtime;

use super::set_up;

/// Set in the process that runs [`work_on_after_shutdown`].
const CHILD_VARIABLE: &str = "BRAMBLE_TEST_PANICS";
const SURVIVED: &str = "the daemon has survived";

fn use_timer() {
    tokio::time::sleep(Duration::from_secs(1)).now_or_never();
}

/// Starts a task that waits for the device until the sender is dropped. The receiver gets a message if its timer works.
fn start_slow_task(runtime: &Runtime) -> (mpsc::SyncSender<()>, mpsc::Receiver<()>) {
    let ((device, waiting), (done, is_done)) = (mpsc::sync_channel(0), mpsc::channel());
    runtime.spawn(async move {
        raftstore::blocking::in_place(move || waiting.iter().count());
        use_timer();
        done.send(()).unwrap();
    });
    device.send(()).unwrap();
    (device, is_done)
}

fn work_on_after_shutdown() {
    set_up();
    let runtime = task::one_thread("test").unwrap();
    let (handle, (device, is_done)) = (runtime.handle().clone(), start_slow_task(&runtime));
    runtime.shutdown_timeout(Duration::from_millis(100));
    // As a thread that reads the kernel's requests.
    let request = std::thread::spawn(move || {
        let _context = handle.enter();
        loop {
            use_timer();
        }
    });
    assert!(request.join().is_err());
    drop(device);
    assert!(is_done.recv().is_err());
    eprintln!("{SURVIVED}");
    panic!("a defect");
}

/// A hook holds for its whole process, so this test starts itself again.
#[test]
fn work_that_outlives_its_runtime_does_not_abort_the_daemon() {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        return work_on_after_shutdown();
    }
    let (dir, thread) = (tempfile::tempdir().unwrap(), std::thread::current());
    let output = Command::new("env")
        // Without an emulator, the kernel cannot start a program of another architecture.
        .args(std::env::var_os("BRAMBLE_TEST_EMULATOR"))
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", thread.name().unwrap(), "--nocapture"])
        .env(CHILD_VARIABLE, "1")
        // The abort may write a core file.
        .current_dir(&dir)
        .output()
        .unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.starts_with(SURVIVED) && log.contains("a defect"), "{log}");
    assert_eq!(output.status.signal(), Some(libc::SIGABRT));
}

//! Kernels differ in how they cache pages and report closes, so the comparison with ext4 also runs on that of Debian.

use bramble_tests::guest::{AMD64, Guest};
use bramble_tests::run::try_sh;
use bramble_tests::{Seed, package};

use crate::posix::twins::GUEST_COMMAND;

#[test]
#[ignore = "needs QEMU"]
fn bramble_answers_as_ext4_does_on_linux_6_12() {
    let end_daemon = "systemctl start bramble; kill -9 $(systemctl show -P MainPID bramble)";
    let out = tempfile::tempdir().unwrap();
    let guest = Guest::join("guest_twins", &AMD64, &package::build(out.path()));
    assert!(guest.run("uname -r").starts_with("6.12."));
    guest.copy_in(&std::env::current_exe().unwrap(), "/root/tests");
    let seed = Seed::new().value;
    let command = format!(
        "export tests=/root/tests end_daemon='{end_daemon}' BRAMBLE_TEST_SEED={seed}; {GUEST_COMMAND} 2>&1"
    );
    let printed = std::thread::scope(|scope| {
        let (comparison, other) = (scope.spawn(|| guest.run(&command)), guest.cluster.node(0));
        // Another node takes the leases of the raced files, as soon as they exist.
        while !comparison.is_finished() {
            let _ = try_sh(&other.mount, "sleep 1; head -c 8 race-4096 race-104");
        }
        comparison.join().unwrap()
    });
    eprintln!("{printed}");
    assert!(printed.contains("1 passed"), "{printed}");
}

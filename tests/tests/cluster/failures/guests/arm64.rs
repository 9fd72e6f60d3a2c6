//! The arm64 package on arm64 kernels, in a cluster with two nodes of this machine's architecture.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use bramble_tests::guest::{ARM64_4K, ARM64_16K, Guest, GuestModel, prepared};
use bramble_tests::{Seed, brief_or_full, sh, wait_for};
use rand::Rng as _;

use super::plug_and_wait;
use bramble_tests::machine::START_TENANT;

#[test]
#[ignore = "boots a virtual machine"]
fn linux_6_12_with_pages_of_4_kib() {
    check_restarts(&check_package(&ARM64_4K, "4096"));
}

#[test]
#[ignore = "boots a virtual machine"]
fn linux_6_12_with_pages_of_16_kib() {
    check_restarts(&check_package(&ARM64_16K, "16384"));
}

fn check_restarts(guest: &Guest) {
    for how in ["restart", "kill --signal=KILL --kill-whom=main"] {
        guest.run(&format!("systemctl {how} bramble"));
        check_tenant_goes_on(guest);
    }
    check_reset(guest);
    check_tenant_goes_on(guest);
    guest.run("systemctl stop tenant");
    check_tenant_file(guest);
}

/// Returns a guest in which a program has locked the file `tenant`, and appends to it.
fn check_package(model: &'static GuestModel, page_bytes: &str) -> Guest {
    let guest = Guest::join("guest_arm64", model, &prepared("BRAMBLE_TEST_ARM64_PACKAGE"));
    assert!(guest.run("uname -r").starts_with("6.12."));
    assert_eq!(guest.run("getconf PAGESIZE"), page_bytes);
    check_scrub(&guest);
    check_compression(&guest);
    check_fsx(&guest);
    check_mappings(&guest);
    check_sqlite(&guest);
    check_locks(&guest);
    eprintln!("the daemon uses {} MiB", guest.status().memory_bytes() >> 20);
    guest
}

/// Damages the last block of some chunks on the disk, while the page cache has the right bytes.
fn check_scrub(guest: &Guest) {
    const FILES: usize = 8;
    const MARK: &str = "the end of a chunk";
    let (mut seed, node) = (Seed::new(), guest.cluster.node(0));
    for file in 0..FILES {
        // Too large for the journal. The chunks end at different blocks of a page.
        let mut bytes = vec![0; (150 + file) * 4096];
        seed.fill_bytes(&mut bytes);
        bytes.extend(MARK.as_bytes());
        let name = format!("chunk{file}");
        fs::write(node.path(&name), bytes).unwrap();
        node.open(&name).sync_all().unwrap();
    }
    let cached_marks = format!("grep -rao '{MARK}' /var/lib/bramble/store/chunks | wc -l");
    guest.wait_until(&format!(
        "[ $({cached_marks}) = {FILES} ] && sync -f /var/lib/bramble"
    ));
    let disk = File::options()
        .read(true)
        .write(true)
        .open(guest.disk_image())
        .unwrap();
    let mut start = [0; MARK.len()];
    for offset in (0..disk.metadata().unwrap().len()).step_by(4096) {
        disk.read_exact_at(&mut start, offset).unwrap();
        if start == MARK.as_bytes() {
            disk.write_all_at(b"?", offset).unwrap();
        }
    }
    assert_eq!(guest.run(&cached_marks), FILES.to_string());
    guest.run("bramble scrub --now");
    guest.wait_until(&format!("bramble scrub | grep 'last one *{FILES} chunks'"));
    let said = guest.run("bramble scrub");
    assert!(
        said.contains(&format!("{FILES} damaged, {FILES} of them repaired")),
        "{said}"
    );
    check_same(guest, "chunk*");
}

fn check_fsx(guest: &Guest) {
    guest.copy_in(&prepared("BRAMBLE_TEST_GUESTS").join("bin/fsx"), "/usr/bin/fsx");
    guest.copy_in(Path::new("fsx.toml"), "/root/fsx.toml");
    let mut seed = Seed::new();
    for _ in 0..brief_or_full(1, 5) {
        let number = seed.next_u32();
        guest.run(&format!(
            "fsx -N 1000 -S {number} -f /root/fsx.toml -P /root /mnt/cluster/fsx"
        ));
        check_same(guest, "fsx");
    }
}

/// The data of fsx cannot show this, because its small writes stay in the journal.
fn check_compression(guest: &Guest) {
    let saved_bytes = || guest.status().number("/chunks/saved_bytes");
    assert_eq!(saved_bytes(), 0);
    sh(&guest.cluster.node(0).mount, "seq 1000000 >text; sync text");
    wait_for("the text to shrink", Duration::from_secs(120), || {
        (saved_bytes() > 3 << 20).then_some(())
    });
    check_same(guest, "text");
}

/// Two nodes write different blocks of what is one page of 16 KiB. The file ends within a page.
fn check_mappings(guest: &Guest) {
    let node = guest.cluster.node(0);
    let mut expected = vec![b'.'; 21_000];
    fs::write(node.path("mapped"), &expected).unwrap();
    guest.run(
        r#"systemd-run -q -u mapper python3 -c '
import mmap, os, time
mapping = mmap.mmap(os.open("/mnt/cluster/mapped", os.O_RDWR), 0)
mapping[0] = 1
mapping.flush()
os.mkdir("/run/first")
while mapping[5000] != 2: time.sleep(0.1)
mapping[9000] = mapping[20999] = 3
mapping.flush()
os.mkdir("/run/second")
time.sleep(3600)'"#,
    );
    guest.wait_until("[ -e /run/first ]");
    node.open("mapped").write_all_at(&[2], 5000).unwrap();
    guest.wait_until("[ -e /run/second ]");
    (expected[0], expected[5000], expected[9000], expected[20_999]) = (1, 2, 3, 3);
    assert!(fs::read(node.path("mapped")).unwrap() == expected);
    guest.run("systemctl stop mapper");
}

/// Two nodes raise one counter at the same time.
fn check_sqlite(guest: &Guest) {
    let mount = &guest.cluster.node(0).mount;
    for mode in ["delete", "wal"] {
        let sqlite = format!("sqlite3 -bail -cmd '.timeout 200000' {mode}.db");
        sh(
            mount,
            &format!("{sqlite} 'PRAGMA journal_mode={mode}; CREATE TABLE t AS SELECT 0 AS n'"),
        );
        let raise = format!("for _ in $(seq 20); do {sqlite} 'UPDATE t SET n = n + 1'; sleep 0.2; done");
        std::thread::scope(|scope| {
            scope.spawn(|| sh(mount, &raise));
            guest.run(&format!("cd /mnt/cluster; {raise}"));
        });
        let found = guest.run(&format!(
            "cd /mnt/cluster; {sqlite} 'PRAGMA integrity_check; SELECT n FROM t'"
        ));
        assert_eq!(found, "ok\n40", "{mode}");
    }
}

fn check_locks(guest: &Guest) {
    let file = guest.cluster.node(0).open("tenant");
    file.lock().unwrap();
    assert_eq!(
        guest
            .try_run("flock -n -E 9 /mnt/cluster/tenant true")
            .status
            .code(),
        Some(9)
    );
    file.unlock().unwrap();
    guest.run(&format!("mkdir -p /srv; {START_TENANT}"));
    check_tenant_goes_on(guest);
}

fn check_tenant_goes_on(guest: &Guest) {
    guest.run(
        "cd /mnt/cluster; goal=$(($(wc -l <tenant) + 20))
         until [ $(wc -l <tenant) -gt $goal ]; do systemctl is-active tenant; sleep 1; done",
    );
    let locked = guest.cluster.node(0).open("tenant").try_lock();
    assert!(matches!(locked, Err(TryLockError::WouldBlock)), "{locked:?}");
}

fn check_tenant_file(guest: &Guest) {
    sh(
        &guest.cluster.node(0).mount,
        "[ -s tenant ]; seq $(wc -l <tenant) | cmp - tenant; flock -w 60 tenant true",
    );
    check_same(guest, "tenant text fsx mapped *.db");
}

fn check_reset(guest: &Guest) {
    guest.wait_until("systemctl is-active bramble");
    let node_id = guest.status().node_id();
    guest.pull_disk();
    eprintln!(
        "the node stores data {:.1?} after a reset of its disk",
        plug_and_wait(guest, node_id)
    );
    guest.wait_until("systemctl is-active bramble");
}

fn check_same(guest: &Guest, files: &str) {
    let native = sh(&guest.cluster.node(1).mount, &format!("cksum {files}"));
    assert_eq!(
        guest.run(&format!("cd /mnt/cluster; cksum {files}")),
        native.trim()
    );
}

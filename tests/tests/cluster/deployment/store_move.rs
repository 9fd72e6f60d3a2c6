//! `bramble move` on a machine with a real systemd.

use std::time::Duration;

use bramble_tests::devices::plug_blank;
use bramble_tests::janitor::Janitor;
use bramble_tests::machine::BootedMachine;
use bramble_tests::wait_for;

use bramble_tests::installation::machine_with_units;
use bramble_tests::machine::START_TENANT;

const PATIENCE: Duration = Duration::from_secs(60);
pub(crate) const START: &str = "mkdir -p /var/lib/bramble
    bramble init --listen 127.0.0.1 --mount /mnt/cluster; systemctl start bramble";
pub(crate) const STORE_DEVICE: &str = "findmnt --noheadings --output SOURCE /var/lib/bramble || true";

pub(crate) fn move_to(device: &str) -> String {
    format!("bramble move --disk {device} --yes-erase {device}")
}

fn refusal(machine: &BootedMachine<'_>, command: &str, words: &str) {
    let said = machine.run(&format!("! {command} 2>&1"));
    assert!(said.contains(words), "{command}: {said}");
}

#[test]
fn a_program_keeps_its_file_and_its_lock_from_the_card_to_a_stick_to_an_ssd() {
    let janitor = Janitor::new(Duration::from_secs(900));
    let hardware = machine_with_units(&janitor, "pi-1");
    let [tiny, stick, ssd] = [("tiny", 4), ("stick", 1024), ("ssd", 2048)]
        .map(|(name, mib)| plug_blank(&janitor, &hardware, name, mib));
    let machine = hardware.boot();
    machine.run(START);
    machine.run("head -c 20M /dev/urandom >/srv/file; cp /srv/file /mnt/cluster; sync /mnt/cluster");
    machine.run(START_TENANT);
    refusal(
        &machine,
        &format!("bramble bootstrap --disk {stick}"),
        "bramble move --disk",
    );
    refusal(&machine, &move_to(&tiny), "the store needs");
    refusal(&machine, &format!("bramble move --disk {stick}"), "--yes-erase");
    for device in [&stick, &ssd, &ssd] {
        eprintln!("{}", machine.run(&move_to(device)));
        assert_eq!(machine.run(STORE_DEVICE), *device);
        assert!(
            !machine.try_run("flock -n /mnt/cluster/tenant true"),
            "{}",
            machine.log()
        );
    }
    // The stick has a whole store, and systemd does not miss it.
    machine.run(&format!("mkdir /srv/stick; mount -o ro {stick} /srv/stick
         bramble export --store /srv/stick/store.moved --to /srv/out
         cmp /srv/file /srv/out/file; umount /srv/stick; udevadm trigger --action=remove {stick}; sleep 1
         test -e /var/lib/bramble.moved/identity; systemctl is-active bramble-vip.path; systemctl stop tenant"));
    assert_eq!(machine.run(STORE_DEVICE), ssd);
    let lines = machine.run("sync /mnt/cluster; wc -l </mnt/cluster/tenant");
    machine.cut_power();
    hardware.unplug(&stick);
    let machine = hardware.boot();
    machine.wait_state("bramble.service", "active");
    machine.run(&format!(
        "cmp /srv/file /mnt/cluster/file; seq {lines} | cmp - /mnt/cluster/tenant"
    ));
}

#[test]
fn a_kill_and_a_power_cut_at_each_step_lose_nothing() {
    // The system call before which the command dies, its number, and whether the next boot takes the new disk.
    let steps = [
        ("/^rename", 3, true),
        ("/^rename", 2, false),
        ("pwrite64", 9, false),
        ("syncfs", 2, false),
        ("/^rename", 1, false),
        ("/^rename", 3, true),
        ("umount2", 2, true),
        ("umount2", 3, true),
        ("umount2", 4, true),
    ];
    let janitor = Janitor::new(Duration::from_secs(900));
    let hardware = machine_with_units(&janitor, "pi-1");
    let disks = ["a", "b"].map(|name| plug_blank(&janitor, &hardware, name, 1024));
    let mut machine = hardware.boot();
    machine.run(START);
    let append = "head -c 1M /dev/urandom | tee -a /srv/file >>/mnt/cluster/file; sync /mnt/cluster/file";
    for ((call, number, has_moved), device) in steps.into_iter().zip(disks.iter().cycle()) {
        machine.run(append);
        let said = machine.run(&format!(
            "strace -e trace={call} -e inject={call}:signal=KILL:when={number} {} 2>&1 || true",
            move_to(device)
        ));
        eprintln!("{said}");
        assert!(said.contains("killed by SIGKILL"));
        // A daemon that runs now must write to the device of the next boot.
        let runs = wait_for("a daemon or its refusal", PATIENCE, || {
            let said = machine.run("bramble health 2>&1 || true");
            (said == "healthy" || said.contains("reboot this machine")).then_some(said == "healthy")
        });
        if runs {
            machine.run(append);
        } else {
            refusal(
                &machine,
                "bramble bootstrap --listen 127.0.0.1",
                "reboot this machine",
            );
        }
        machine.cut_power();
        machine = hardware.boot();
        machine.wait_state("bramble.service", "active");
        assert_eq!(machine.run(STORE_DEVICE) == *device, has_moved, "{call} {number}");
        machine.run(append);
        eprintln!("{}", machine.run(&move_to(device)));
        assert_eq!(machine.run(STORE_DEVICE), *device);
        machine.run("cmp /srv/file /mnt/cluster/file; test -e /var/lib/bramble.moved/identity");
    }
}

#[test]
fn a_boot_during_the_copy_takes_the_old_disk_although_fstab_named_its_label() {
    let janitor = Janitor::new(Duration::from_secs(900));
    let hardware = machine_with_units(&janitor, "pi-1");
    let [old, new] = ["old", "new"].map(|name| plug_blank(&janitor, &hardware, name, 1024));
    let machine = hardware.boot();
    machine.run(&format!(
        "mkfs.ext4 -q -L bramble {old}; mkdir -p /var/lib/bramble; mount {old} /var/lib/bramble
         echo 'LABEL=bramble /var/lib/bramble ext4 noatime,nofail 0 2' >>/etc/fstab; {START}
         echo page >/mnt/cluster/file; sync /mnt/cluster/file"
    ));
    let said = machine.run(&format!(
        "strace -e trace=syncfs -e inject=syncfs:signal=KILL {} 2>&1 || true; blkid -p {new}",
        move_to(&new)
    ));
    assert!(
        said.contains("killed by SIGKILL") && said.contains("LABEL=\"bramble\""),
        "{said}"
    );
    machine.run(&format!(
        "grep \"^UUID=$(blkid -p -s UUID -o value {old}) /var/lib/bramble ext4 noatime,nofail\" /etc/fstab"
    ));
    machine.cut_power();
    let machine = hardware.boot();
    machine.wait_state("bramble.service", "active");
    assert_eq!(machine.run(STORE_DEVICE), old);
    machine.run(&move_to(&new));
    assert_eq!(machine.run(STORE_DEVICE), new);
    assert_eq!(machine.run("cat /mnt/cluster/file"), "page");
}

//! A machine with a real systemd, in its own namespaces. Tests can switch it on and off, and plug its disks
//! in and out.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::janitor::Janitor;
use crate::run::{describe, run, try_run};
use crate::{HANG_TIME, assert_in_time, assert_success, wait_for};

const PATIENCE: Duration = Duration::from_secs(60);
/// Halts the filesystem of `$disk`, which is mounted at `$at`. The ioctl is EXT4_IOC_SHUTDOWN, without a flush of the log.
const HALT_DISK: &str = "if at=$(findmnt --noheadings --first-only --output TARGET --source $disk); then
    perl -e 'open my $dir, q(<), shift; ioctl $dir, 0x8004587D, my $how = pack q(L), 2 or die $!' $at
fi";
const JOURNAL: &str = "disk/files/var/log/journal";

/// A machine that is switched off. Its root directory keeps changes from one boot to the next.
pub struct Machine<'a> {
    janitor: &'a Janitor,
    dir: PathBuf,
}

impl<'a> Machine<'a> {
    /// Creates a machine that has never booted. `name` is its host name.
    ///
    /// # Panics
    /// If its disk cannot be made.
    #[must_use]
    pub fn new(janitor: &'a Janitor, name: &str) -> Self {
        let dir = janitor.dir().join(name);
        let disk = dir.join("disk");
        fs::create_dir_all(&disk).unwrap();
        fs::create_dir(dir.join("seed")).unwrap();
        File::create(dir.join("loops")).unwrap();
        // An overlay cannot write to a directory that is part of what it shows, so the disk is a separate
        // filesystem.
        janitor.add_mount(&disk);
        janitor.add_log(&dir.join(JOURNAL));
        run("mount", ["-t", "tmpfs", "tmpfs", disk.to_str().unwrap()]);
        Self { janitor, dir }
    }

    /// Returns where to create a file that should be at `path` when the machine first boots.
    ///
    /// # Panics
    /// If its directory cannot be made.
    #[must_use]
    pub fn initial_file(&self, path: &str) -> PathBuf {
        let at = self.dir.join("seed").join(path);
        fs::create_dir_all(at.parent().unwrap()).unwrap();
        at
    }

    /// Gives the machine the programs below `root` in place of those of the real machine.
    ///
    /// # Panics
    /// If that does not work.
    pub fn use_system(&self, root: &Path) {
        std::os::unix::fs::symlink(root, self.dir.join("system")).unwrap();
    }

    /// As on a Pi. The controllers that the real machine has given to older hierarchies are missing then.
    ///
    /// # Panics
    /// If that does not work.
    pub fn use_only_cgroup_v2(&self) {
        File::create(self.dir.join("only-cgroup-v2")).unwrap();
    }

    /// Puts a directory of the real machine's disk at `/var/lib/bramble`.
    ///
    /// # Panics
    /// If it cannot be made.
    pub fn provide_store_dir(&self) {
        fs::create_dir(self.dir.join("device")).unwrap();
        fs::create_dir_all(self.initial_file("var/lib/bramble")).unwrap();
    }

    /// Plugs a disk in before the machine boots. Returns its device.
    ///
    /// # Panics
    /// If that does not work.
    pub fn plug(&self, image: &Path) -> String {
        let device = attach(self.janitor, image, |_| ());
        let mut loops = File::options().append(true).open(self.dir.join("loops")).unwrap();
        writeln!(loops, "{device}").unwrap();
        device
    }

    /// Removes a disk while the machine is off.
    ///
    /// # Panics
    /// If that does not work.
    pub fn unplug(&self, device: &str) {
        let loops = self.dir.join("loops");
        let others = fs::read_to_string(&loops)
            .unwrap()
            .replace(&format!("{device}\n"), "");
        fs::write(&loops, others).unwrap();
        // The disk stays in use until the machine's last process has ended. After that, another test may take
        // the device at once.
        let file = format!(
            "/sys/block/{}/loop/backing_file",
            device.trim_start_matches("/dev/")
        );
        let is_ours = || {
            fs::read_to_string(&file).is_ok_and(|file| Path::new(file.trim()).starts_with(self.janitor.dir()))
        };
        wait_for("the disk to be free", PATIENCE, || {
            if is_ours() {
                let _ = try_run("losetup", ["-d", device]);
            }
            (!is_ours()).then_some(())
        });
    }

    /// Switches the machine on.
    ///
    /// # Panics
    /// If systemd does not answer, or if it detects a container. It would then behave differently.
    #[must_use]
    pub fn boot(&'a self) -> BootedMachine<'a> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/machine.sh");
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.join("log"))
            .unwrap();
        let process = Command::new("/bin/sh")
            .arg(script)
            .arg(&self.dir)
            .arg(self.group())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .process_group(0)
            .spawn()
            .unwrap();
        // The command line contains the state directory, so the janitor can kill this process, and with it
        // the whole machine.
        self.janitor.add_pid(process.id());
        let mut booted = BootedMachine {
            machine: self,
            process,
            init: 0,
        };

        booted.init = wait_for("systemd to run", PATIENCE, || {
            let ended = booted.process.try_wait().unwrap();
            assert!(ended.is_none(), "{ended:?}\n{}", booted.log());
            bramble_hosts::programs::systemd_below(booted.process.id())
        });
        wait_for("systemd to answer", PATIENCE, || {
            booted.try_run("systemctl list-jobs").then_some(())
        });
        // From version 257 on, systemd takes each namespace of processes for a container, but mounts the disks.
        booted.run("! systemd-detect-virt --container || test $(systemctl --version | awk 'NR == 1 { print $2 }') -ge 257");
        booted
    }

    /// The name of the machine's control groups. The janitor removes them, too.
    #[must_use]
    pub fn group(&self) -> String {
        self.janitor
            .process
            .unique_name(self.dir.file_name().unwrap().to_str().unwrap())
    }
}

/// Attaches a file to a free loop device. Calls `before` with the device before anything is attached.
fn attach(janitor: &Janitor, image: &Path, before: impl Fn(&str)) -> String {
    let image = image.to_str().unwrap();
    for _ in 0..20 {
        let device = run("losetup", ["--find"]).trim().to_owned();
        before(&device);
        // Another test may take the device first.
        janitor.add_loop(&device);
        if try_run("losetup", [&device, image]).status.success() {
            return device;
        }
    }
    panic!("there is no free loop device for {image}");
}

/// A machine that systemd has booted. Dropping it cuts the machine's power.
pub struct BootedMachine<'a> {
    machine: &'a Machine<'a>,
    process: Child,
    /// systemd's process id outside the machine's namespaces.
    init: u32,
}

impl BootedMachine<'_> {
    /// Returns a command that runs a script in the machine.
    #[must_use]
    pub fn command(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--all", "--target", &self.init.to_string()])
            .args(["/bin/sh", "-euc", script])
            .stdin(Stdio::null());
        command
    }

    /// Runs a script in the machine. Returns whether it succeeded.
    ///
    /// # Panics
    /// If it cannot be run.
    #[must_use]
    pub fn try_run(&self, script: &str) -> bool {
        self.command(script).output().unwrap().status.success()
    }

    /// Runs a script in the machine that must succeed. Returns its output.
    ///
    /// # Panics
    /// If it fails, with the machine's log.
    pub fn run(&self, script: &str) -> String {
        let output = self.command(script).output().unwrap();
        assert_success(&output, || format!("{}\n`{script}`", self.log()));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Returns a property of a unit.
    ///
    /// # Panics
    /// If systemd does not answer.
    #[must_use]
    pub fn property(&self, unit: &str, name: &str) -> String {
        self.run(&format!("systemctl show --value --property {name} '{unit}'"))
    }

    /// Waits until a unit has this state, such as `active` or `failed`.
    ///
    /// # Panics
    /// If that takes too long.
    pub fn wait_state(&self, unit: &str, state: &str) {
        let deadline = Instant::now() + PATIENCE;
        while self.property(unit, "ActiveState") != state {
            assert_in_time!(
                Instant::now() < deadline,
                "{unit} is not {state}\n{}\n{}",
                self.run(&format!(
                    "systemctl --no-pager status '{unit}' || true; systemctl list-jobs"
                )),
                self.log()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until the service in Docker's place has written exactly `expected` to the cluster's filesystem.
    ///
    /// # Panics
    /// If that takes too long.
    pub fn wait_docker(&self, expected: &str) {
        let said = || self.run("cat /mnt/cluster/docker || true");
        let deadline = Instant::now() + PATIENCE;
        while said() != expected {
            let is_over = Instant::now() >= deadline;
            // Only missing lines can still arrive.
            assert!(
                !is_over || expected.starts_with(&said()),
                "Docker has said {:?} and not {expected:?}",
                said()
            );
            assert_in_time!(
                !is_over,
                "Docker has said {:?} and not {expected:?}\n{}\n{}",
                said(),
                self.run("systemctl --no-pager status bramble.service docker.service || true"),
                self.log()
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        self.wait_state("docker.service", "active");
    }

    /// Plugs a disk in. Returns its device.
    ///
    /// # Panics
    /// If that does not work.
    pub fn plug(&self, image: &Path) -> String {
        attach(self.machine.janitor, image, |device| {
            // udev reads the disk as soon as the kernel reports it, so the device file must exist before.
            let minor = device.trim_start_matches("/dev/loop");
            self.run(&format!("[ -e {device} ] || mknod {device} b 7 {minor}"));
        })
    }

    /// Connects the machine to the bridge in the network namespace `switch`, as 10.77.0.`host`.
    ///
    /// # Panics
    /// If that does not work.
    pub fn connect(&self, switch: &str, host: usize) {
        self.plug_cable(switch, host);
        self.give_address(host);
    }

    /// The first part of [`BootedMachine::connect`].
    pub fn plug_cable(&self, switch: &str, host: usize) {
        let init = self.init;
        // udev would derive the same hardware address on all machines, because they share a machine id.
        let add = format!(
            "-n {switch} link add port{init} up master bridge type veth peer name eth0 address 02:00:00:00:00:{host:02x} netns {init}"
        );
        run("ip", add.split(' '));
        self.run("ip link set eth0 up");
    }

    /// Pulls the cable at the switch, or plugs it in again.
    pub fn set_cable(&self, switch: &str, is_plugged: bool) {
        let place = if is_plugged { "master bridge" } else { "nomaster" };
        run(
            "ip",
            format!("-n {switch} link set port{} {place}", self.init).split(' '),
        );
    }

    /// The TCP ports of the machine on which a server listens.
    #[must_use]
    pub fn listening_ports(&self) -> Vec<u16> {
        let tables =
            ["tcp", "tcp6"].map(|table| fs::read_to_string(format!("/proc/{}/net/{table}", self.init)));
        let port_of = |socket: &str| {
            let mut fields = socket.split_whitespace();
            let port = u16::from_str_radix(fields.nth(1)?.split_once(':')?.1, 16).ok();
            port.filter(|_| fields.nth(1) == Some("0A"))
        };
        let sockets = tables.iter().flatten().flat_map(|table| table.lines());
        sockets.filter_map(port_of).collect()
    }

    /// The second part of [`BootedMachine::connect`].
    pub fn give_address(&self, host: usize) {
        self.run(&format!("ip address add 10.77.0.{host}/24 dev eth0"));
    }

    /// The end of the logs of the machine and its services.
    #[must_use]
    pub fn log(&self) -> String {
        let dir = &self.machine.dir;
        let journal = dir.join(JOURNAL);
        let output = Command::new("journalctl")
            .args([
                "--no-pager",
                "--lines=100",
                "--output=short-monotonic",
                "--directory",
            ])
            .arg(journal)
            .output();
        let journal = output.map_or_else(|error| error.to_string(), |output| describe(&output));
        fs::read_to_string(dir.join("log")).unwrap_or_default() + &journal
    }

    /// Cuts the power, so that the plugged disks lose all that was not synced.
    ///
    /// # Panics
    /// If a filesystem cannot be halted.
    pub fn cut_power(self) {
        // The daemon must not see the errors of a halted filesystem.
        self.run(&format!(
            "pkill -STOP -x bramble || true; for disk in /dev/loop*; do {HALT_DISK}; done"
        ));
    }

    /// A loop device cannot be pulled. So this halts and unmounts its filesystem, and removes its device file.
    ///
    /// # Panics
    /// If that does not work.
    pub fn pull_disk(&self, device: &str) {
        self.run(&format!(
            "disk={device}; {HALT_DISK}; rm $disk; umount --lazy $at"
        ));
    }

    /// Shuts the machine down cleanly.
    ///
    /// # Panics
    /// If that takes too long.
    pub fn shut_down(mut self) {
        let _ = self.try_run("systemctl --no-block poweroff");
        let deadline = Instant::now() + PATIENCE * 2;
        while self.process.try_wait().unwrap().is_none() {
            assert!(
                Instant::now() < deadline + HANG_TIME,
                "systemd does not end\n{}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(50));
        }

        assert_in_time!(
            Instant::now() < deadline,
            "systemd has ended late\n{}",
            self.log()
        );
    }
}

impl Drop for BootedMachine<'_> {
    fn drop(&mut self) {
        if self.init > 0 && self.process.try_wait().is_ok_and(|ended| ended.is_none()) {
            let _ = try_run("kill", ["-9", &self.init.to_string()]);
        }
        let _ = self.process.kill();
        let _ = self.process.wait();
        // Control groups become empty a moment after the last process has ended.
        let group = self.machine.group();
        let script = format!(
            "for g in /sys/fs/cgroup/{group} /sys/fs/cgroup/*/{group}; do [ ! -d $g ] || find $g -depth -type d -exec rmdir {{}} +; done"
        );
        for _ in 0..50 {
            if try_run("/bin/sh", ["-euc", &script]).status.success() {
                return;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        eprintln!("control groups named {group} are left");
    }
}

/// Starts a program that locks a file, and appends numbers to it. The first error ends the program.
pub const START_TENANT: &str = "cat >/srv/tenant <<'END'
set -eu
cd /mnt/cluster
exec 9>>tenant
flock -n 9
n=0
while :; do n=$((n + 1)); echo $n >&9; sleep 0.02; done
END
systemd-run --quiet --unit=tenant /bin/sh /srv/tenant
until [ -s /mnt/cluster/tenant ]; do systemctl is-active --quiet tenant; sleep 0.05; done";

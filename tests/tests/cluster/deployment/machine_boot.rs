//! A machine with a real systemd. One command makes it a node. It then comes back by itself at each boot,
//! even if its disk appears late.

use std::fs::{self, File};
use std::time::{Duration, Instant};

use bramble_tests::janitor::Janitor;
use bramble_tests::machine::{BootedMachine, Machine, START_TENANT};
use bramble_tests::{package, run, wait_for_progress};

/// Where the store's disk is mounted.
const STORE_PARENT: &str = "/var/lib/bramble";
/// The systemd unit of this mount.
const MOUNT: &str = "var-lib-bramble.mount";

/// Creates a machine that is not a node yet. It has the package, and a service that has nothing
/// to do with Bramble.
fn machine(janitor: &Janitor) -> Machine<'_> {
    let machine = Machine::new(janitor, "pi-1");
    let built = package::build(&janitor.dir().join("package"));
    fs::rename(built, machine.initial_file("srv/bramble.deb")).unwrap();
    fs::write(
        machine.initial_file("etc/systemd/system/other.service"),
        "[Service]\nExecStart=/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n",
    )
    .unwrap();
    machine
}

/// Returns when a unit reached a state, in microseconds of the kernel's monotonic clock.
fn reached_us(machine: &BootedMachine<'_>, unit: &str, what: &str) -> u64 {
    let time = machine
        .property(unit, &format!("{what}TimestampMonotonic"))
        .parse()
        .unwrap();
    assert!(time > 0, "{unit} has no {what}\n{}", machine.log());
    time
}

/// Checks that the disk is mounted as fstab says, that the daemon started after that, and that the service in
/// Docker's place started once the daemon was ready.
fn check_order(machine: &BootedMachine<'_>, device: &str, uuid: &str) {
    let disk = machine.run(&format!(
        "findmnt --noheadings --output SOURCE,FSTYPE,OPTIONS {STORE_PARENT}"
    ));
    let fields: Vec<&str> = disk.split_whitespace().collect();
    assert_eq!(fields[..2], [device, "ext4"], "{disk}");
    assert!(fields[2].contains("noatime"), "{disk}");
    assert_eq!(
        machine.property(MOUNT, "FragmentPath"),
        format!("/run/systemd/generator/{MOUNT}")
    );
    let mounted = reached_us(machine, MOUNT, "ActiveEnter");
    let started = reached_us(machine, "bramble.service", "ExecMainStart");
    let ready = reached_us(machine, "bramble.service", "ActiveEnter");
    let docker = reached_us(machine, "docker.service", "ExecMainStart");
    assert!(
        mounted <= started && started < ready && ready <= docker,
        "disk {mounted}, daemon {started}, ready {ready}, Docker {docker}"
    );
    let fsck = format!(
        "systemd-fsck@dev-disk-by\\x2duuid-{}.service",
        uuid.replace('-', "\\x2d")
    );
    assert_eq!(machine.property(&fsck, "ActiveState"), "active", "{fsck}");
    assert!(reached_us(machine, &fsck, "ExecMainExit") <= mounted);
}

/// An administrator stops Docker, and systemd still listens on Docker's socket. The check for the virtual address must
/// not start Docker again.
fn check_stopped_docker(machine: &BootedMachine<'_>) {
    machine.run(
        "cat >/run/systemd/system/docker.socket <<'END'
[Socket]
ListenStream=/run/docker.sock
END
systemctl daemon-reload
systemctl stop docker.service
systemctl start docker.socket",
    );
    let is_active = || machine.property("docker.service", "ActiveState") == "active";
    for _ in 0..3 {
        let said = machine.run(
            "bramble health --vip --store /var/lib/bramble/store --docker-socket /run/docker.sock 2>&1 || true",
        );
        assert!(said.contains("Docker is stopped"), "{said}");
    }
    std::thread::sleep(Duration::from_secs(1));
    assert!(!is_active(), "the check has started Docker\n{}", machine.log());
    // Any other connection does start it.
    machine.run("perl -MIO::Socket::UNIX -e 'IO::Socket::UNIX->new(\"/run/docker.sock\") or die $!'");
    machine.wait_state("docker.service", "active");
}

/// Restarts and kills the daemon while a program holds an open file with a lock. The program must notice nothing.
fn check_successors(machine: &BootedMachine<'_>) {
    machine.run(START_TENANT);
    let lines = || -> u64 { machine.run("wc -l </mnt/cluster/tenant").parse().unwrap() };
    let daemon = || machine.property("bramble.service", "MainPID");
    for how in [
        "systemctl restart bramble.service",
        "systemctl kill --signal=KILL --kill-who=main bramble.service",
        "systemctl restart bramble.service",
        "systemctl kill --signal=KILL --kill-who=main bramble.service",
    ] {
        let (before, written) = (daemon(), lines());
        machine.run(how);
        wait_for_progress(
            &format!("the tenant after `{how}`"),
            Duration::from_secs(30),
            || {
                assert_eq!(
                    machine.property("tenant.service", "ActiveState"),
                    "active",
                    "{how}"
                );
                (daemon() != before && daemon() != "0" && lines() >= written + 20).then_some(())
            },
        );
        machine.wait_state("bramble.service", "active");
        assert_eq!(
            machine.property("tenant.service", "ActiveState"),
            "active",
            "{how}"
        );
        assert!(
            !machine.try_run("flock -n /mnt/cluster/tenant true"),
            "{how}: the lock is lost"
        );
    }
    machine.run("systemctl stop tenant.service");
    wait_for_progress("the tenant's lock", Duration::from_secs(10), || {
        machine.try_run("flock -n /mnt/cluster/tenant true").then_some(())
    });
    let written = lines();
    assert_eq!(
        machine.run(&format!("seq {written} | cmp - /mnt/cluster/tenant")),
        ""
    );
    // A daemon that is stopped for good unmounts the filesystem.
    machine.run("systemctl stop bramble.service");
    assert!(!machine.try_run("mountpoint -q /mnt/cluster"));
    machine.run("systemctl start bramble.service");
}

#[test]
fn a_bootstrapped_machine_comes_back_by_itself_also_if_its_disk_comes_late() {
    let janitor = Janitor::new(Duration::from_secs(900));
    let begun = Instant::now();
    let lap = |what: &str| eprintln!("machine_boot: {what}: {:.1} s", begun.elapsed().as_secs_f64());
    let hardware = machine(&janitor);
    let image = janitor.dir().join("usb-stick");
    File::create(&image).unwrap().set_len(1 << 30).unwrap();
    let device = hardware.plug(&image);

    lap("package");
    // A machine with Debian, Docker and a blank disk.
    let machine = hardware.boot();
    machine.run("systemctl enable --now other.service");
    // There is no network, but everything that the package depends on is installed.
    machine.run("rm -rf /etc/apt/sources.list /etc/apt/sources.list.d");
    assert!(!machine.try_run("command -v bramble"));
    let command = format!(
        "apt-get -q install -y /srv/bramble.deb >/dev/null </dev/null; bramble bootstrap --disk {device} --yes-erase {device} --listen 127.0.0.1 --no-swarm"
    );
    let said = machine.run(&command);
    lap("bootstrap");
    for words in [
        &format!("making a filesystem (ext4) on {device}"),
        &format!("{device} is mounted at {STORE_PARENT}, now and at each boot"),
        "pi-1 is the first node of a new cluster",
        "bramble.service is enabled and started",
        "the filesystem is mounted at /mnt/cluster",
        "done: this node is ready. Add two more",
    ] {
        assert!(said.contains(words), "it does not say {words:?}:\n{said}");
    }
    let uuid = machine.run(&format!("blkid -p -s UUID -o value {device}"));
    let fstab = machine.run("grep -v '^#' /etc/fstab");
    assert_eq!(
        fstab,
        format!("UUID={uuid}  {STORE_PARENT}  ext4  noatime,nofail,x-systemd.device-timeout=infinity  0  2")
    );
    for (unit, property, value) in [
        ("bramble.service", "ActiveState", "active"),
        ("bramble.service", "UnitFileState", "enabled"),
        ("bramble.service", "StatusText", "the filesystem is mounted"),
        (MOUNT, "ActiveState", "active"),
    ] {
        assert_eq!(machine.property(unit, property), value, "{unit} {property}");
    }
    machine.run("systemctl enable --now docker.service");
    machine.wait_docker("started");
    machine.run("echo kept >/mnt/cluster/file; sync /mnt/cluster/file");
    // Repeating it does nothing.
    let daemon = machine.property("bramble.service", "MainPID");
    let said = machine.run(&command);
    for words in [
        "is already mounted at",
        "is already node 1",
        "is already enabled and running",
    ] {
        assert!(said.contains(words), "it does not say {words:?}:\n{said}");
    }
    assert_eq!(machine.property("bramble.service", "MainPID"), daemon);
    assert_eq!(machine.run("grep -v '^#' /etc/fstab"), fstab);
    check_successors(&machine);
    machine.shut_down();
    let clean = || {
        let state = run("dumpe2fs", ["-h", image.to_str().unwrap()]);
        assert!(
            state.contains("Filesystem state:         clean") && !state.contains("needs_recovery"),
            "the disk was not unmounted at shutdown: {state}"
        );
    };
    clean();

    lap("off");
    // The machine boots without an administrator.
    let machine = hardware.boot();
    machine.wait_docker("started\nstopped\nstarted");
    check_order(&machine, &device, &uuid);
    assert_eq!(machine.run("cat /mnt/cluster/file"), "kept");

    // A loop device cannot be pulled, so the test tells systemd that the disk disappears for a moment. systemd must
    // leave the daemon and Docker alone.
    let tell = |what: &str| machine.run(&format!("udevadm trigger --action={what} {device}"));
    let disk = format!("dev-{}.device", device.trim_start_matches("/dev/"));
    let processes =
        || ["bramble", "docker"].map(|name| machine.property(&format!("{name}.service"), "MainPID"));
    let before = processes();
    tell("remove");
    machine.wait_state(&disk, "inactive");
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(
        machine.run("echo kept >/mnt/cluster/file; cat /mnt/cluster/file"),
        "kept"
    );
    tell("add");
    machine.wait_state(&disk, "active");
    machine.wait_state(MOUNT, "active");
    assert_eq!(processes(), before, "{}", machine.log());
    // While the disk is away, Docker does not start, even if nobody starts the daemon. The machine only seems
    // to have no store.
    machine.run("systemctl stop docker.service bramble.service");
    tell("remove");
    machine.run(&format!("while mountpoint -q {STORE_PARENT}; do sleep 0.1; done"));
    machine.run("systemctl start --no-block docker.service");
    machine.wait_state("docker.service", "activating");
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(machine.property("docker.service", "ActiveState"), "activating");
    assert_eq!(machine.run("ls -A /mnt/cluster"), "");
    tell("add");
    machine.wait_docker("started\nstopped\nstarted\nstopped\nstarted");
    lap("away and back");
    machine.shut_down();
    clean();
    hardware.unplug(&device);

    lap("booted and off");
    // Without the disk, the machine boots. Everything that needs the filesystem waits, without a time limit.
    let machine = hardware.boot();
    machine.wait_state("other.service", "active");
    machine.wait_state("local-fs.target", "active");
    let at = format!("/dev/disk/by-uuid/{uuid}");
    let disk = machine.run(&format!("systemd-escape --path --suffix=device {at}"));
    let waits = || {
        machine.run(&format!("[ ! -e {at} ]"));
        assert_eq!(machine.property(&disk, "ActiveState"), "inactive");
        let jobs = machine.run("systemctl list-jobs --no-legend | awk '{ print $2, $3, $4 }'");
        for job in [
            &format!("{disk} start running"),
            &format!("{MOUNT} start waiting"),
            "bramble.service start waiting",
            "docker.service start waiting",
        ] {
            assert!(jobs.contains(job), "no job {job:?} in\n{jobs}\n{}", machine.log());
        }
        assert_eq!(
            machine.run(&format!(
                "ls -A {STORE_PARENT} /mnt/cluster; pgrep -x bramble || true"
            )),
            format!("/mnt/cluster:\n\n{STORE_PARENT}:")
        );
    };
    lap("late");
    waits();
    assert_eq!(machine.property(&disk, "JobRunningTimeoutUSec"), "infinity");
    std::thread::sleep(Duration::from_secs(3));
    waits();
    // The disk appears, possibly under another name.
    let device = machine.plug(&image);
    machine.wait_docker("started\nstopped\nstarted\nstopped\nstarted\nstopped\nstarted");
    check_order(&machine, &device, &uuid);
    assert_eq!(machine.run("cat /mnt/cluster/file"), "kept");
    machine.wait_state("multi-user.target", "active");
    assert_eq!(machine.run("systemctl list-jobs --no-legend"), "");
    check_stopped_docker(&machine);
    machine.shut_down();
    clean();
    lap("end");
}
